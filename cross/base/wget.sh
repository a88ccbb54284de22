#!/bin/sh
# Makes GNU Wget behave like BusyBox's, for which health checks are written: it tries once, and `--spider` sends GET.
# GNU Wget would send HEAD, which the API rejects.
for argument; do
  shift
  [ "$argument" != --spider ] || argument=--output-document=/dev/null
  set -- "$@" "$argument"
done
exec /bin/wget.gnu --tries=1 --no-hsts "$@"
