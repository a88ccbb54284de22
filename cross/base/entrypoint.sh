#!/bin/sh
# The entrypoint of the default image. Runs another program as given, and passes everything else to lictor's own
# entrypoint, which sets up the agent's directories, addresses and user.
set -eu

# A command of lictor, such as `watch`, takes precedence over a program of the same name.
is_other_program() {
  case $1 in
  '' | -* | consul | lictor) return 1 ;;
  */*) return 0 ;;
  *) [ -n "$(command -v "$1")" ] && ! /bin/lictor "$1" -help >/dev/null 2>&1 ;;
  esac
}

# Without CAP_KILL (bit 5), root cannot signal an agent that has switched to the image's user.
can_forward_signals() {
  [ "$(/bin/id -u)" != 0 ] || [ $((0x$(/bin/sed -n 's/^CapEff:\s*//p' /proc/self/status) >> 5 & 1)) = 1 ]
}

if ! is_other_program "${1:-}"; then
  set -- /usr/lib/lictor/docker-entrypoint.sh "$@"
elif [ -n "${CONSUL_LOCAL_CONFIG:-}" ]; then
  # The program may start an agent. The file is replaced, so that root follows no link that the image's user has left.
  file=${CONSUL_CONFIG_DIR:-/consul/config}/local.json
  (set -C && /bin/rm -f "$file" && printf '%s' "$CONSUL_LOCAL_CONFIG" >"$file") ||
    echo "warning: could not write CONSUL_LOCAL_CONFIG to $file" >&2
fi

# Process 1 inherits the orphans of script checks and health checks, and must reap them.
if [ $$ = 1 ] && can_forward_signals; then
  set -- /bin/dumb-init -- "$@"
fi
exec "$@"
