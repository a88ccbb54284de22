// A check without the SDK. It warns if the host has been up for fewer seconds than its argument.
#include <stdio.h>
#include <stdlib.h>

int main(int argc, char **argv) {
    double seconds;
    FILE *file = fopen("/proc/uptime", "r");
    if (argc != 2 || !file || fscanf(file, "%lf", &seconds) != 1) {
        puts("UNKNOWN: no uptime");
        return 3;
    }
    int is_young = seconds < atof(argv[1]);
    printf("%s: up %.0f s | uptime=%.0fs\n", is_young ? "WARNING" : "OK", seconds, seconds);
    return is_young;
}
