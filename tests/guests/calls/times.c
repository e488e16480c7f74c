#include "case.h"
#include <sys/ioctl.h>
#include <sys/time.h>
#include <sys/timerfd.h>
#include <sys/timex.h>
#include <sys/sysinfo.h>
#include <sys/utsname.h>
#include <time.h>

void times(void) {
    struct timespec now, later, short_one = {0, 5000000}, wrong = {0, 1000000000}, negative = {-1, 0};
    struct timeval day;
    CASE(clock_gettime(CLOCK_REALTIME, &now));
    CASE(gettimeofday(&day, 0));
    CASE(day.tv_sec - now.tv_sec < 2);
    CASE(time(0) - now.tv_sec < 2);
    CASE(clock_gettime(CLOCK_MONOTONIC, &now));
    CASE(clock_gettime(99, &now));
    CASE(clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &now));
    CASE(clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now));
    CASE(clock_gettime(CLOCK_BOOTTIME, &now));
    CASE(clock_getres(CLOCK_MONOTONIC, &later));
    CASE(clock_getres(99, &later));
    CASE(nanosleep(&wrong, 0));
    CASE(nanosleep(&negative, 0));
    CASE(nanosleep(BAD, 0));
    clock_gettime(CLOCK_MONOTONIC, &now);
    CASE(nanosleep(&short_one, 0));
    clock_gettime(CLOCK_MONOTONIC, &later);
    CASE((later.tv_sec - now.tv_sec) * 1000000000 + later.tv_nsec - now.tv_nsec >= 5000000);
    CASE(clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &now, 0));
    CASE(clock_nanosleep(CLOCK_REALTIME, 0, &wrong, 0));
    CASE(clock_nanosleep(99, 0, &short_one, 0));
    CASE(syscall(SYS_clock_nanosleep, CLOCK_MONOTONIC_RAW, 0, &short_one, 0));
    CASE(syscall(SYS_clock_nanosleep, CLOCK_THREAD_CPUTIME_ID, 0, &short_one, 0));
    CASE(clock_nanosleep(CLOCK_PROCESS_CPUTIME_ID, TIMER_ABSTIME, &(struct timespec){0, 1}, 0));
    CASE(clock_getres(-1, &later));
    CASE(clock_settime(CLOCK_MONOTONIC, &now));
    struct timex state = {0};
    WORKS(adjtimex(&state));
    CASE(state.time.tv_sec - day.tv_sec < 100 && state.tick > 0);
    CASE(clock_adjtime(CLOCK_MONOTONIC, &state));
    CASE(timerfd_create(CLOCK_MONOTONIC, 1));
    int timer = timerfd_create(CLOCK_MONOTONIC, 0);
    CASE(timerfd_settime(timer, 4, &(struct itimerspec){0}, 0));
    CASE(timerfd_settime(timer, 0, &(struct itimerspec){{1L << 62, 0}, {1L << 62, 0}}, 0));
    close(timer);
    int terminal = open("/dev/ptmx", O_RDWR | O_NOCTTY);
    unsigned settings[11] = {0};
    CASE(ioctl(terminal, 0x802c542a /* TCGETS2 */, settings));
    CASE(settings[10]);
    CASE(ioctl(terminal, TCGETA, BAD));
    close(terminal);
    struct utsname names;
    CASE(uname(&names));
    TEXT(names.sysname);
    TEXT(names.machine);
    CASE(uname(BAD));
    struct sysinfo system;
    CASE(sysinfo(&system));
    CASE(system.totalram > 0);
}
