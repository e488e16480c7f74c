// Prints the ns of an `rdtsc` and of a `clock_gettime`, and the ms of a pass over a heap that has rested.
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>
#include <x86intrin.h>

enum { READS = 1000000, PAGES = 81920, PAGE = 4096, STRIDE = 7919 };

static double now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e9 + now.tv_nsec;
}

__attribute__((noinline)) static unsigned long cycles(void) { return __rdtsc(); }

int main(int count, char **words) {
    volatile double last;
    double start = now_ns();
    for (int read = 0; read < READS; read++)
        last = cycles();
    double middle = now_ns();
    for (int read = 0; read < READS; read++)
        last = now_ns();
    printf("%f\n%f\n", (middle - start) / READS, (last - middle) / READS);

    // Like a garbage collector, it writes a word in each page, in no order.
    volatile char *heap = memset(malloc((long)PAGES * PAGE), 1, (long)PAGES * PAGE);
    sleep(atoi(words[1]));
    start = now_ns();
    for (long page = 0; page < PAGES; page++)
        heap[page * STRIDE % PAGES * PAGE]++;
    printf("%f\n", (now_ns() - start) / 1e6);
}
