// Gives QuickJS the host's time zone. WASI's own localtime_r knows only UTC.
#include <stdlib.h>
#include <time.h>

// The agent sets LICTOR_UTC_OFFSETS to the offset in 1970, and then the Unix time and the new offset of each change.
static long offset_at(time_t time) {
  char *rest = getenv("LICTOR_UTC_OFFSETS");
  if (!rest) return 0;
  long offset = strtol(rest, &rest, 10);
  while (*rest == ' ' && strtoll(rest, &rest, 10) <= time) offset = strtol(rest, &rest, 10);
  return offset;
}

struct tm *localtime_r(const time_t *restrict time, struct tm *restrict local) {
  long offset = offset_at(*time);
  time_t shifted = *time + offset;
  if (!gmtime_r(&shifted, local)) return NULL;
  local->tm_gmtoff = offset;
  return local;
}
