# The same files and the same unit as in the Debian package. `build` says where they are.
Name: lictor
Version: %{of_release}
Release: 1
Summary: Consul-compatible agent for the edge
License: %{licenses}
Requires(pre): shadow-utils
Recommends: ca-certificates
# The binary is built, stripped and checked already.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
AutoReqProv: no

%description
Service discovery, health checks, key/value data and DNS in one small static
binary that speaks Consul's API. Checks may be sandboxed WebAssembly
components. To configure and start the agent, run: lictor init -start

%install
cp -a %{root}/. %{buildroot}

%pre
getent passwd lictor >/dev/null || useradd --system --user-group --no-create-home --home-dir /var/lib/lictor --shell /sbin/nologin lictor

%post
install -d -o lictor -g lictor -m 0700 /var/lib/lictor
if [ -d /run/systemd/system ]; then
  systemctl --system daemon-reload || true
  # A new version may need other grants. Without them the agent still starts, and says what it lacks.
  [ "$1" -lt 2 ] || lictor grant -no-restart || true
  # Only an agent that runs; a new one is for the operator to configure and enable.
  [ "$1" -lt 2 ] || systemctl try-restart lictor.service || true
fi

%preun
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
  systemctl stop lictor-init.service || true
  systemctl --no-reload disable --now lictor.service || true
fi
[ "$1" -ne 0 ] || lictor grant -revoke >/dev/null 2>&1 || true

%files
%license /usr/share/doc/lictor/copyright
/usr/bin/lictor
/usr/lib/lictor
/usr/lib/systemd/system/lictor.service
/usr/lib/systemd/system/lictor-dns.service
/usr/lib/systemd/system/lictor-init.service
/usr/lib/systemd/system/multi-user.target.wants/lictor-init.service
/usr/share/lictor
/usr/share/bash-completion/completions/lictor
/usr/share/zsh/site-functions/_lictor
/usr/share/fish/vendor_completions.d/lictor.fish
/usr/share/man/man1/*
%dir %attr(2750, root, lictor) /etc/lictor.d
%config(noreplace) %attr(0640, root, lictor) /etc/lictor.d/lictor.hcl
