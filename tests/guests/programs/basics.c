// What tests/guests/basics.rs asks of the kernel. The first argument names the part.
#define _GNU_SOURCE
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

static long now(clockid_t clock) {
    struct timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec * 1000000000 + time.tv_nsec;
}

// Prints the shortest of many sleeps of 1 ms, beside a process that computes.
static void sleeps(void) {
    if (!fork())
        for (volatile long count = 0;; count++) {}
    long shortest = 1L << 62;
    for (int i = 0; i < 100; i++) {
        long began = now(CLOCK_MONOTONIC);
        usleep(1000);
        long took = now(CLOCK_MONOTONIC) - began;
        if (took < shortest) shortest = took;
    }
    printf("%ld\n", shortest);
}

// Prints the shortest step of the clock, of those above a microsecond, and then the wall clock.
static void reads(void) {
    long shortest = 1L << 62, last = now(CLOCK_MONOTONIC);
    for (int i = 0; i < 5000000; i++) {
        long next = now(CLOCK_MONOTONIC);
        if (next - last <= 20) exit(1);  // Erlang takes up to 20 ns off the difference
        if (next - last > 1000 && next - last < shortest) shortest = next - last;
        last = next;
    }
    printf("%ld %ld\n", shortest, now(CLOCK_REALTIME));
}

static void idle(void) {
    write(1, "a", 1);
    sleep(1);
    write(1, "b", 1);
}

// Prints whether timers that are faster than the kernel have counted every interval.
static void fast_timers(void) {
    struct itimerspec often = {{0, 100}, {0, 100}};
    int timer = -1;
    for (int i = 0; i < 100; i++) timerfd_settime(timer = timerfd_create(CLOCK_MONOTONIC, 0), 0, &often, 0);
    usleep(20000);
    unsigned long count = 0;
    read(timer, &count, sizeof count);
    printf("%d\n", count >= 200000);
}

// Prints a random number before and after a sleep.
static void random_numbers(void) {
    static unsigned long many[1 << 17];
    for (int round = 0; round < 2; round++) {
        if (round) usleep(300000);
        if (getrandom(many, sizeof many, 0) != sizeof many) exit(1);
        printf("%lx\n", many[1000]);
        fflush(stdout);
    }
}

static void traced(void) {
    int one = 1, pair[2], waiting, tcp = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    socklen_t length = sizeof one;
    setsockopt(tcp, IPPROTO_TCP, TCP_NODELAY, &one, length);
    getsockopt(tcp, SOL_SOCKET, SO_TYPE, &one, &length);
    socketpair(AF_UNIX, SOCK_STREAM, 0, pair);
    char text[16] = "hello";
    struct {
        struct cmsghdr header;
        int descriptor;
    } rights = {{CMSG_LEN(sizeof(int)), SOL_SOCKET, SCM_RIGHTS}, tcp};
    struct iovec buffer = {text, 5};
    struct msghdr message = {.msg_iov = &buffer, .msg_iovlen = 1, .msg_control = &rights, .msg_controllen = sizeof rights};
    sendmsg(pair[0], &message, MSG_NOSIGNAL);
    ioctl(pair[1], FIONREAD, &waiting);
    buffer.iov_len = sizeof text;
    recvmsg(pair[1], &message, 0);
    syscall(SYS_bpf, 0, 0, 0);
}

// What .NET, OpenBLAS and pyroute2 try at their start.
static void probes(void) {
    syscall(SYS_get_mempolicy, 0, 0, 0, 0, 0);
    syscall(SYS_set_mempolicy, 0, 0, 0);
    syscall(SYS_mbind, 0, 0, 0, 0, 0, 0);
    char line[64];
    FILE *units = fopen("/proc/net/psched", "r");
    if (units && fgets(line, sizeof line, units)) fputs(line, stdout);
}

int main(int count, char **arguments) {
    struct {
        const char *name;
        void (*run)(void);
    } parts[] = {{"sleeps", sleeps},      {"reads", reads},           {"idle", idle},
                 {"timers", fast_timers}, {"random", random_numbers}, {"traced", traced},
                 {"probes", probes}};
    for (size_t i = 0; i < sizeof parts / sizeof *parts; i++)
        if (count == 2 && !strcmp(arguments[1], parts[i].name)) return parts[i].run(), 0;
    return 2;
}
