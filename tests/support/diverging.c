// Prints a chain of random numbers: each line begins with the last one of the line before. With /data, each number is
// also stored there first. A typed letter makes a replay differ, once:
//   v  in the next number          l  by an endless loop, which only a signal ends
//   e  in the last number          p  in a page that the next preemption does not carry
//   m  in the next number, after which it prints more than a console holds back
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>

static volatile long rounds, *limit;
static volatile char pages[3][4096];

static long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000 + now.tv_nsec;
}

// Only a replay has a limit in its safepoint page that lies ahead, at the next update of the clock.
static long is_replayed(void) {
    long seen = 0;
    for (long end = now_ns() + 5000000, turns = 0; ++turns < 10000 | now_ns() < end;) seen |= (unsigned long)(*limit - limit[-8] - 9) >> 40 == 0;
    return seen;
}

static void on_alarm(int signal) { rounds = 1; }

int main(void) {
    // The vDSO begins with `mov r9d, PAGE; mov r8d, DOORBELL`.
    char *at = (char *)getauxval(AT_SYSINFO_EHDR);
    while (memcmp(at, "\x41\xb9", 2) || memcmp(at + 6, "\x41\xb8", 2)) at++;
    limit = (long *)(*(unsigned *)(at + 2) + 64L);
    // dec qword [rdi]; jnz back; ret
    void (*spin)(volatile long *) = memcpy(mmap(0, 4096, 7, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), "\x48\xff\x0f\x75\xfb\xc3", 6);
    int file = open("/data/number", O_WRONLY | O_CREAT | O_SYNC, 0600);
    signal(SIGALRM, on_alarm);
    pages[1][0] = pages[2][0] = rounds = 1;
    spin(&rounds);
    for (unsigned before = 0, now, letter = 0; letter != 'e'; before = now) {
        letter = 0;
        if (poll(&(struct pollfd){0, POLLIN}, 1, 20) > 0) read(0, &letter, 1);
        getrandom(&now, sizeof now, 0);
        if (letter == 'v' || letter == 'm' || letter == 'e') now += is_replayed();
        if (letter == 'l') alarm(1), rounds = 1 + (is_replayed() << 60), spin(&rounds);
        if (letter == 'p') {
            // A count of rounds would end before its preemption on a fast processor.
            rounds = 1L << 60, ualarm(300000, 0), spin(&rounds);
            pages[1 + is_replayed()][0]++;
            usleep(1000); // a replay skips what follows the last execution point
            rounds = 1L << 60, ualarm(300000, 0), spin(&rounds);
        }
        if (letter != 'm') pwrite(file, &now, sizeof now, 0);
        printf("%u %u\n", before, now);
        for (int lines = 0; letter == 'm' && lines < 700; lines++) printf("%04000d\n", 0);
        fflush(stdout);
    }
}
