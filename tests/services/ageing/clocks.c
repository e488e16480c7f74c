// A library that shifts the clocks of its process. The file OFFSETS has the seconds for the wall clock and for the
// monotonic clocks, and may change at any time. A time namespace can do neither.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <time.h>

// <unistd.h> would declare `syscall` as variadic.
int close(int);

static const volatile long *offsets;
static int (*real_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

// Confined threads cannot open the file later. The constructors of other libraries may need it sooner.
__attribute__((constructor)) static void prepare(void) {
    if (offsets) return;
    real_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    int file = open(OFFSETS, O_RDONLY);
    offsets = mmap(0, 2 * sizeof *offsets, PROT_READ, MAP_SHARED, file, 0);
    if (offsets == MAP_FAILED || close(file)) abort();
}

static long offset(clockid_t clock) {
    prepare();
    return clock == CLOCK_REALTIME ? offsets[0] : clock == CLOCK_MONOTONIC || clock == CLOCK_BOOTTIME ? offsets[1] : 0;
}

// A deadline on the kernel's clock.
static struct timespec unshifted(clockid_t clock, struct timespec time) {
    time.tv_sec -= offset(clock);
    return time.tv_sec < 0 ? (struct timespec){0, 1} : time;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    long seconds = offset(clock);
    if (real_gettime(clock, time)) return -1;
    time->tv_sec += seconds;
    return 0;
}

// lockstep has no timer on the wall clock.
int timerfd_settime(int timer, int flags, const struct itimerspec *new, struct itimerspec *old) {
    struct itimerspec times = *new;
    if (flags & TFD_TIMER_ABSTIME) times.it_value = unshifted(CLOCK_BOOTTIME, times.it_value);
    return real_syscall(SYS_timerfd_settime, timer, flags, &times, old);
}

// Rust's timed waits.
long syscall(long number, long a, long b, long c, long d, long e, long f) {
    struct timespec deadline;
    prepare();
    if (number == SYS_futex && (b & FUTEX_CMD_MASK & 0xff) == FUTEX_WAIT_BITSET && d) {
        deadline = unshifted(b & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC, *(struct timespec *)d);
        d = (long)&deadline;
    }
    return real_syscall(number, a, b, c, d, e, f);
}
