/* Times memcpy and memcmp. Link it against musl with and without cross/memory.c: see README.md. */

#include <stdio.h>
#include <string.h>
#include <time.h>

enum { CALLS = 2000000 };
static char left[4096], right[4096];
static void *(*volatile copy)(void *, const void *, size_t) = memcpy;
static int (*volatile compare)(const void *, const void *, size_t) = memcmp;

static double ns_per_call(clock_t start) { return (clock() - start) * (1e9 / CLOCKS_PER_SEC) / CALLS; }

int main(void) {
  for (int bytes = 12; bytes < 1000; bytes *= 4) {
    clock_t start = clock();
    for (int call = 0; call < CALLS; call++) copy(left + call % 8, right, bytes);
    double copying = ns_per_call(start);
    start = clock();
    for (int call = 0; call < CALLS; call++) compare(left + call % 8, right, bytes);
    printf("%3d bytes: memcpy %.1f ns, memcmp %.1f ns\n", bytes, copying, ns_per_call(start));
  }
}
