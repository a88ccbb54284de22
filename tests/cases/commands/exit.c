// A check that prints a file, and exits with the code in its first argument.
#include <stdio.h>
#include <stdlib.h>

int main(int argc, char **argv) {
    char text[100] = "";
    FILE *file = argc == 3 ? fopen(argv[2], "r") : NULL;
    size_t length = file ? fread(text, 1, sizeof text - 1, file) : 0;
    printf("read %s | bytes=%zu\n", text, length);
    return atoi(argv[1]);
}
