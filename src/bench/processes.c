// Prints the microseconds of a fork with exec, and of a fresh page of memory.
#include <stdio.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { PROCESSES = 300, PAGES = 65536, PAGE = 4096 };

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1e6 + time.tv_nsec / 1e3;
}

int main(int count, char **words) {
    if (count > 1) return 0;
    double start = now();
    for (int process = 0, status; process < PROCESSES; process++) {
        if (fork() == 0) _exit(execl(words[0], words[0], "end", NULL));
        if (wait(&status) < 0 || status) return 1;
    }
    double forked = now();
    volatile char *memory = mmap(0, PAGES * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    for (long page = 0; page < PAGES; page++) memory[page * PAGE] = 1;
    munmap((void *)memory, PAGES * PAGE);
    printf("%f\n%f\n", (forked - start) / PROCESSES, (now() - forked) / PAGES);
}
