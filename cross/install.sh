#!/bin/sh
# Installs or upgrades lictor from a release. Needs only BusyBox or the usual POSIX tools, and curl or wget for a URL.
#
# All files are verified and written beside their destinations first, and only then renamed into place. A failure
# before that point removes them again.
set -eu

usage() {
  cat <<'END'
Usage: sh install.sh [OPTION...] [DIRECTORY_OR_URL]

Installs lictor, its bundled plugins and its service from a release, by default the one in this script's directory.
An upgrade keeps the configuration and the data, and restarts a running agent if any file has changed.

  --flavor=full|edge       The edge binary is smaller, and cannot compile plugins. The default is the installed flavor,
                           or else edge on a host with up to 512 MiB of memory.
  --plugins=NAME,...       The bundled plugins to install, or all, or none. Removes the others. The default is the
                           previous selection, or else all.
  --root=DIRECTORY         Install into the root file system of a disk image, and start nothing.
  --arch=x86_64|aarch64    The architecture of that image. The default is this host's.
  --uninstall              Stop and remove lictor. Keeps the configuration, the data and the user.
END
}

SMALL_HOST_KIB=524288
# Paths are relative to the root directory, and contain no spaces.
CONFIG=etc/lictor.d
FLAVOR_RECORD=usr/lib/lictor/flavor
PLUGINS=usr/lib/lictor/plugins
PLUGIN_RECORD=usr/lib/lictor/selected-plugins
FILE_RECORD=usr/lib/lictor/files
# Exists from a change of the files until the agent has been restarted.
RESTART_MARKER=usr/lib/lictor/restart-needed
PENDING=.lictor-new

fail() {
  printf 'install.sh: %s\n' "$*" >&2
  exit 1
}

has() { command -v "$1" >/dev/null 2>&1; }

# In a disk image, the target of an absolute link does not exist.
exists() { [ -e "$1" ] || [ -L "$1" ]; }

# Runs a command quietly, and turns its failure into one error.
attempt() { # ACTION COMMAND...
  action=$1
  shift
  output=$("$@" 2>&1) && return
  cause=$(printf '%s\n' "$output" | sed '/^ *$/d' | tail -n 1)
  # curl and tar do not name a full disk.
  if [ -n "$work" ] && df -Pk "$work" 2>/dev/null | awk 'NR == 2 { full = $4 < 64 } END { exit !full }'; then
    cause="No space left on device"
  fi
  fail "could not $action: ${cause:-$1 failed}"
}

clean_up() {
  for path in $pending; do rm -f "$path$PENDING"; done
  [ -z "$work" ] || rm -rf "$work"
  for path in $new_directories; do rmdir "$path" 2>/dev/null || true; done
}

# The files that a power cut has left would take the space that this run needs. A failure shows at the first write.
remove_interrupted_run() {
  rm -rf usr/.lictor-install.* usr/bin/lictor$PENDING usr/lib/lictor/*"$PENDING" "${PLUGINS:?}"/*"$PENDING" \
    usr/share/doc/lictor/*"$PENDING" 2>/dev/null || true
}

parse_arguments() {
  release='' root='' architecture='' flavor='' plugins='' uninstalls=''
  for argument; do
    case $argument in
    --flavor=full | --flavor=edge) flavor=${argument#*=} ;;
    --plugins=*)
      plugins=${plugins:+$plugins,}${argument#*=}
      case ,$plugins, in
      *,,* | *[!0-9A-Za-z_,-]*) fail "--plugins must be all, none, or a list of names such as script,ping" ;;
      esac
      ;;
    --root=?*) root=${argument#*=} ;;
    --arch=?*) architecture=${argument#*=} ;;
    --uninstall) uninstalls=1 ;;
    -h | --help) usage && exit ;;
    -* | '') fail "invalid argument '$argument': see sh install.sh --help" ;;
    *)
      [ -z "$release" ] || fail "expected one directory or URL: see sh install.sh --help"
      release=$argument
      ;;
    esac
  done
  [ -z "$architecture" ] || [ -n "$root" ] || fail "--arch requires --root"
}

locate_release() {
  if [ -z "$release" ]; then
    [ -f "$0" ] || fail "the script was read from a pipe, so name the release: sh -s DIRECTORY_OR_URL"
    release=$(dirname "$0")
  fi
  case $release in
  http://* | https://*)
    has curl || has wget || fail "downloading a release requires curl or wget"
    release=${release%/}
    ;;
  *)
    [ -d "$release" ] || fail "$release is not a directory, or an HTTP or HTTPS URL"
    release=$(cd "$release" && pwd)
    ;;
  esac
  # A URL may contain a password.
  origin=$(printf '%s\n' "$release" | sed 's|://[^/]*@|://|')
}

choose_architecture() {
  [ -n "$root" ] || [ "$(uname -s)" = Linux ] || fail "lictor runs only on Linux, not on $(uname -s)"
  architecture=${architecture:-$(uname -m)}
  case $architecture in
  x86_64 | amd64) architecture=x86_64 ;;
  aarch64 | arm64) architecture=aarch64 ;;
  arm*) fail "lictor does not run on 32-bit ARM ($architecture): install a 64-bit system if the CPU supports one" ;;
  *) fail "lictor runs only on x86_64 and aarch64, not on $architecture" ;;
  esac
}

enter_root() {
  [ "$(id -u)" = 0 ] || fail "installing requires root: run this script with sudo"
  if [ ! -f "$root/etc/passwd" ] || [ ! -d "$root/usr" ]; then
    fail "${root:-/} is not a root file system: it has no etc/passwd or no usr"
  fi
  cd "$root/"
  root=$(pwd -P)
  root=${root%/}
}

reject_package() {
  if [ -e var/lib/dpkg/info/lictor.md5sums ]; then
    fail "lictor is installed as a Debian package: upgrade that package, or first run: apt remove lictor"
  fi
  if { [ -d var/lib/rpm ] || [ -d usr/lib/sysimage/rpm ]; } && rpm --root "$root/" -q lictor >/dev/null 2>&1; then
    fail "lictor is installed as an RPM package: upgrade that package, or first run: dnf remove lictor"
  fi
}

detect_init_system() {
  if [ -d run/systemd/system ]; then
    init=systemd
  elif exists sbin/procd; then
    init=procd
  elif exists sbin/openrc-run; then
    init=openrc
  elif exists usr/lib/systemd/systemd || exists lib/systemd/systemd; then
    init=systemd
  else
    init=none
  fi
}

fetch() { # NAME
  case $release in
  /*)
    [ -f "$release/$1" ] || fail "the release in $origin is incomplete: $1 is missing"
    attempt "copy $1 to $root/usr" cp "$release/$1" "$work/$1"
    ;;
  *)
    if has curl; then
      attempt "download $origin/$1" curl -fsSL --proto-redir "=https,${release%%:*}" --connect-timeout 60 \
        --speed-limit 1 --speed-time 60 -o "$work/$1" "$release/$1"
    else
      # Some builds of BusyBox crash on -T, so this keeps wget's own timeout.
      attempt "download $origin/$1" wget -O "$work/$1" "$release/$1"
    fi
    ;;
  esac
}

listed_checksum() { awk -v name="$1" '$2 == name { print $1 }' "$work/SHA256SUMS"; }

fetch_verified() { # NAME
  expected=$(listed_checksum "$1")
  [ -n "$expected" ] || fail "the release in $origin is incomplete: SHA256SUMS does not list $1"
  fetch "$1"
  actual=$(sha256sum <"$work/$1")
  [ "${actual%% *}" = "$expected" ] || fail "$origin/$1 does not match its checksum: copy or download the release again"
}

# Prints the version in which the release has a binary of this flavor.
version_of() { # FLAVOR
  sed -n "s/^[0-9a-f]*  lictor-\([0-9A-Za-z.+-]*\)-$architecture-unknown-linux-musl-$1\$/\1/p" "$work/SHA256SUMS"
}

choose_flavor() {
  if [ -z "$flavor" ] && [ -f $FLAVOR_RECORD ]; then flavor=$(cat $FLAVOR_RECORD); fi
  candidates=${flavor:-full edge}
  if [ -z "$flavor$root" ]; then
    memory_kib=$(awk '$1 == "MemTotal:" { print $2 }' /proc/meminfo 2>/dev/null) || true
    if [ -n "$memory_kib" ] && [ "$memory_kib" -le $SMALL_HOST_KIB ]; then candidates="edge full"; fi
  fi
  for candidate in $candidates; do
    version=$(version_of "$candidate")
    case $version in
    '') continue ;;
    *[!0-9A-Za-z.+-]*) fail "$origin/SHA256SUMS lists several versions: use a directory with one release" ;;
    esac
    flavor=$candidate
    return
  done
  fail "$origin/SHA256SUMS lists no ${flavor:+$flavor }binary for $architecture${flavor:+: choose another with --flavor}"
}

# Sets `selected` to the files of the support archive that this host needs.
select_files() { # ARCHIVE_LISTING
  if [ -z "$plugins" ] && [ -f $PLUGIN_RECORD ]; then plugins=$(cat $PLUGIN_RECORD); fi
  plugins=${plugins:-all} selected='' available=,
  for path in $1; do
    case $flavor:$path in
    */ | edge:*.wasm) ;;
    *:common/"$PLUGINS"/*)
      name=${path##*/}
      name=${name%%.*}
      case $available in *,"$name",*) ;; *) available=$available$name, ;; esac
      case ,$plugins, in ,all, | *,"$name",*) selected="$selected $path" ;; esac
      ;;
    *:common/* | *:"$init"/* | *:lictor.hcl) selected="$selected $path" ;;
    esac
  done
  case $plugins in all | none) return ;; esac
  for name in $(echo "$plugins" | tr , ' '); do
    case $available in *,"$name",*) continue ;; esac
    available=${available#,}
    fail "the release has no plugin '$name' for $flavor: set --plugins to all, none, or some of: ${available%,}"
  done
}

# A change of the plugins needs neither the download nor the space for a second binary.
fetch_binary_if_changed() {
  if [ -f usr/bin/lictor ] && [ -x usr/bin/lictor ] && [ ! -L usr/bin/lictor ]; then
    actual=$(sha256sum <usr/bin/lictor) || actual=unreadable
    [ "${actual%% *}" != "$(listed_checksum "$binary")" ] || return 0
  fi
  fetch_verified "$binary"
  chmod 755 "$work/$binary"
  [ -n "$root" ] || attempt "run $binary on this host" "$work/$binary" version
  attempt "write to $root/usr" mv "$work/$binary" "$work/common/usr/bin/lictor"
}

# Assembles the files to install in $work/common and $work/$init.
unpack_release() {
  binary=lictor-$version-$architecture-unknown-linux-musl-$flavor
  support=lictor-$version-$architecture-support.tar.gz
  fetch_verified "$support"
  attempt "read $support" tar -tzf "$work/$support"
  listing=$output
  select_files "$listing"
  # shellcheck disable=SC2086 # Each word is a path.
  attempt "unpack $support in $root/usr" tar -xzf "$work/$support" -C "$work" $selected
  # The binary takes the archive's space, so the installation needs no more space than its result.
  rm "$work/$support"
  attempt "write to $root/usr" mkdir -p "$work/common/usr/bin" "$work/common/$PLUGINS" "$work/$init"
  fetch_binary_if_changed
  attempt "write to $root/usr" append_line "$flavor" "$work/common/$FLAVOR_RECORD"
  attempt "write to $root/usr" append_line "$plugins" "$work/common/$PLUGIN_RECORD"
  files=$(for tree in common "$init"; do (cd "$work/$tree" && find . ! -type d); done)
  files=$(printf '%s\n' "$files" ./usr/bin/lictor | sort -u)
  attempt "write to $root/usr" append_line "$files" "$work/common/$FILE_RECORD"
}

append_line() { # LINE FILE
  if [ -s "$2" ] && [ -n "$(tail -c 1 "$2")" ]; then echo >>"$2"; fi
  echo "$1" >>"$2"
}

create_directory() { # PATH
  parent=.
  for name in $(echo "$1" | tr / ' '); do
    parent=$parent/$name
    if [ ! -d "$parent" ]; then
      attempt "create $root/${parent#./}" mkdir "$parent"
      new_directories="$parent $new_directories"
    fi
    [ -L "$parent" ] || continue
    case $(cd "$parent" && pwd -P)/ in
    "$root"/*) ;;
    *) fail "$root/${parent#./} is a link that leaves $root" ;;
    esac
  done
}

stage() { # FILE PATH
  [ "${2%/*}" = "${staging_directory:-}" ] || create_directory "${2%/*}"
  staging_directory=${2%/*}
  [ ! -d "$2" ] || fail "could not write $root/$2: it is a directory"
  pending="$pending $2"
  attempt "write $root/$2" mv -f "$1" "$2$PENDING"
  [ -L "$2$PENDING" ] || attempt "write $root/$2" sync "$2$PENDING"
}

is_installed() { # FILE PATH
  if [ -L "$1" ]; then
    [ "$(readlink "$1")" = "$(readlink "$2")" ]
  else
    cmp -s "$1" "$2" 2>/dev/null && { [ ! -x "$1" ] || [ -x "$2" ]; }
  fi
}

stage_tree() { # DIRECTORY
  for path in $(cd "$1" && find . ! -type d | sort -r); do
    is_installed "$1/$path" "$path" || stage "$1/$path" "${path#./}"
  done
}

# A host that has any configuration keeps it, and its data directory, as they are.
stage_first_configuration() {
  data=''
  for path in "$CONFIG"/*.hcl "$CONFIG"/*.json; do
    if exists "$path"; then return; fi
  done
  # OpenWrt keeps /var in memory.
  if [ $init = procd ]; then data=srv/lictor; else data=var/lib/lictor; fi
  attempt "write to $root/usr" sed -i "s|/var/lib/lictor|/$data|" "$work/lictor.hcl"
  chmod 640 "$work/lictor.hcl"
  stage "$work/lictor.hcl" $CONFIG/lictor.hcl
  create_directory $data
}

# Prints the ID of the user or group lictor. A host's accounts can also come from a directory service.
id_in() { # passwd|group
  { cat "etc/$1" && if [ -z "$root" ] && has getent; then getent "$1" lictor; fi; } 2>/dev/null |
    awk -F: '$1 == "lictor" && !found++ { print $3 }'
}

stage_account() { # passwd|group LINE
  attempt "write to $root/usr" cp -p "etc/$1" "$work/$1"
  attempt "write to $root/usr" append_line "$2" "$work/$1"
  stage "$work/$1" "etc/$1"
}

# For hosts without useradd, such as Alpine.
stage_user() {
  user=$(awk -F: '{ used[$3] = 1 } END { for (id = 100; id in used; id++); print id }' etc/passwd etc/group)
  if [ -z "$group" ]; then
    group=$user
    stage_account group "lictor:x:$group:"
  fi
  stage_account passwd "lictor:*:$user:$group::/var/lib/lictor:$shell"
}

# Sets `user` and `group` to the IDs of lictor.
find_or_create_user() {
  user=$(id_in passwd) group=$(id_in group) shell=/bin/false
  for path in sbin/nologin usr/sbin/nologin; do
    if exists $path; then shell=/$path; fi
  done
  if [ -n "$user" ]; then
    [ -n "$group" ] || fail "the user lictor exists, but the group lictor does not: create that group"
  elif has useradd; then
    if [ -n "$group" ]; then set -- --gid "$group"; else set -- --user-group; fi
    [ -z "$root" ] || set -- "$@" --prefix "$root"
    attempt "create the user lictor" useradd --system --no-create-home --home-dir /var/lib/lictor --shell "$shell" "$@" lictor
    user=$(id_in passwd) group=$(id_in group)
  else
    stage_user
  fi
}

set_owners() {
  # OpenWrt runs its services as root.
  if [ $init = procd ]; then user=0 group=0; else find_or_create_user; fi
  [ -n "$data" ] || return 0
  attempt "set the owner of $root/$CONFIG" chown "0:$group" $CONFIG "$CONFIG/lictor.hcl$PENDING"
  attempt "set the owner of $root/$data" chown "$user:$group" $data
  # The set-group-ID bit keeps new files readable under a umask of 027.
  chmod 2750 $CONFIG
  chmod 700 $data
}

# Removes only bundled plugins. Runs before their record is replaced, so that it can be repeated.
remove_unselected_plugins() {
  [ -f $FLAVOR_RECORD ] || return 0
  # The script of 0.8 kept no record, and installed every plugin.
  previous=$(cat $FILE_RECORD 2>/dev/null || true; echo "$listing" | sed 's|^common/|./|')
  for path in $previous; do
    case $path in
    ./"$PLUGINS"/?*) echo "$files" | grep -qxF "$path" || attempt "remove $root/${path#./}" rm -f "$path" ;;
    esac
  done
}

commit() {
  trap '' HUP INT TERM
  [ -z "$pending" ] || attempt "write $root/$RESTART_MARKER" touch $RESTART_MARKER
  remove_unselected_plugins
  for path in $pending; do attempt "replace $root/$path" mv -f "$path$PENDING" "$path"; done
  # A renamed file keeps the SELinux label of the directory in which it was created.
  # shellcheck disable=SC2086
  if [ -z "$root" ] && has restorecon; then restorecon $pending 2>/dev/null || true; fi
  for directory in $(for path in $pending; do echo "${path%/*}"; done | sort -u); do
    attempt "write $root/$directory" sync "$directory"
  done
  pending='' new_directories=''
  trap 'exit 1' HUP INT TERM
}

# Sets `restart` to the command that restarts the agent, if the agent runs as a service.
find_running_service() {
  restart=''
  [ -z "$root" ] || return 0
  case $init in
  systemd)
    [ -d run/systemd/system ] || return 0
    attempt "reload systemd's units" systemctl daemon-reload
    if systemctl --quiet is-active lictor; then restart="systemctl restart lictor"; fi
    ;;
  openrc) if rc-service lictor status >/dev/null 2>&1; then restart="rc-service lictor restart"; fi ;;
  procd) if /etc/init.d/lictor running >/dev/null 2>&1; then restart="/etc/init.d/lictor restart"; fi ;;
  esac
}

uninstall() {
  if [ ! -f $FILE_RECORD ]; then
    ! exists usr/bin/lictor || fail "$root/$FILE_RECORD is missing: install this release first, and then uninstall it"
    echo "lictor is not installed."
    return
  fi
  for service in lictor-init lictor; do
    if [ -z "$root" ] && [ -d run/systemd/system ] && [ -e usr/lib/systemd/system/$service.service ]; then
      attempt "stop $service" systemctl stop $service
    elif [ -z "$root" ] && [ -e etc/init.d/$service ]; then
      # procd reports an error for a service that does not run, so the agent's state is checked below.
      /etc/init.d/$service stop >/dev/null 2>&1 || true
    fi
  done
  find_running_service
  [ -z "$restart" ] || fail "the agent is still running: stop it, and run this command again"
  if [ -z "$root" ] && [ -e etc/systemd/system/lictor.service.d/grants.json ]; then
    usr/bin/lictor grant -revoke >/dev/null || echo "Some of the service's grants remain: see /etc/systemd/system/lictor.service.d."
  fi
  # shellcheck disable=SC2046 # Each word is a path.
  attempt "remove lictor" rm -f $(cat $FILE_RECORD) $RESTART_MARKER etc/runlevels/*/lictor etc/rc.d/[SK]??lictor \
    etc/systemd/system/*.wants/lictor.service
  rm $FILE_RECORD
  rmdir $PLUGINS usr/lib/lictor usr/share/lictor/systemd usr/share/lictor usr/share/doc/lictor 2>/dev/null || true
  [ -n "$root" ] || [ ! -d run/systemd/system ] || attempt "reload systemd's units" systemctl daemon-reload
  echo "Uninstalled lictor. The configuration in $root/$CONFIG, the data and the user remain."
  [ $init != none ] || echo "If an agent is running, stop it."
}

finish() {
  if [ ! -e $RESTART_MARKER ]; then
    echo "lictor $version ($flavor, $architecture) is already installed. Nothing was changed."
    return
  fi
  echo "Installed lictor $version ($flavor, $architecture) as $root/usr/bin/lictor."
  [ "$flavor" = full ] || echo "The edge binary runs only bundled and precompiled plugins. To change that, use --flavor=full."
  [ "$plugins" = all ] || echo "Bundled plugins: $plugins. To change that, use --plugins."
  [ $init != none ] || echo "No service was installed, because there is no systemd, OpenRC or procd."
  find_running_service
  if [ -n "$restart" ]; then
    # A new version may need other grants. Without them the agent still starts, and says what it lacks.
    [ "$init" != systemd ] || usr/bin/lictor grant -no-restart || true
    $restart || fail "lictor is upgraded, but the agent did not restart: read its log, and then run: $restart"
    echo "Restarted the agent."
  elif [ -n "$root" ]; then
    echo "To join at the first boot, write an invitation to $root/$CONFIG/invitation, with mode 0600."
  elif [ -z "$data" ] && [ "$(cd $CONFIG && echo ./*.hcl ./*.json)" != "./lictor.hcl ./*.json" ]; then
    echo "The configuration in /$CONFIG is unchanged. If an agent is running, restart it."
  else
    echo "Next, run one of these commands as root:"
    echo "  lictor init -start                     # the first server, or a hub"
    echo "  lictor init -start -join=INVITATION    # any other host; \`lictor invite\` prints an invitation"
  fi
  rm $RESTART_MARKER
}

main() {
  unset CDPATH
  PATH=$PATH:/usr/sbin:/sbin
  umask 022
  work='' pending='' new_directories=''
  parse_arguments "$@"
  choose_architecture
  [ -n "$uninstalls" ] || locate_release
  enter_root
  for tool in awk gzip sha256sum tar; do has $tool || fail "installing requires $tool"; done
  reject_package
  detect_init_system
  remove_interrupted_run
  if [ -n "$uninstalls" ]; then
    uninstall
    return
  fi

  trap clean_up EXIT
  trap 'exit 1' HUP INT TERM
  # Small hosts keep /tmp in memory.
  create_directory usr
  attempt "write to $root/usr" mktemp -d usr/.lictor-install.XXXXXX
  work=$output
  fetch SHA256SUMS
  choose_flavor
  unpack_release

  stage_first_configuration
  stage_tree "$work/$init"
  stage_tree "$work/common"
  create_directory $PLUGINS
  set_owners
  commit
  finish
}

# A truncated download of this script runs nothing.
{ main "$@"; }
