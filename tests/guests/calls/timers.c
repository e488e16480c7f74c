// Timers that send signals.
#include "case.h"
#include <sys/time.h>
#include <time.h>

static timer_t create(clockid_t clock, int kind, int signal) {
    struct sigevent event = {.sigev_value.sival_int = 7, .sigev_signo = signal, .sigev_notify = kind};
    timer_t timer;
    event._sigev_un._tid = gettid();
    CASE(timer_create(clock, &event, &timer));
    return timer;
}

static void start(timer_t timer, long first_ns, long interval_ns) {
    CASE(timer_settime(timer, 0, &(struct itimerspec){{0, interval_ns}, {0, first_ns}}, 0));
}

static void run(void) {
    sigset_t all;
    siginfo_t info;
    struct itimerspec left;
    const struct timespec at_once = {0};
    sigfillset(&all), sigprocmask(SIG_BLOCK, &all, 0);

    // Periods that pass while the signal is pending are only counted, however short they are.
    timer_t timer = create(CLOCK_MONOTONIC, SIGEV_SIGNAL, SIGRTMIN);
    start(timer, 1, 1), usleep(2000);
    CASE(sigwaitinfo(&all, &info) == SIGRTMIN);
    CASE(info.si_code == SI_TIMER && info.si_value.sival_int == 7);
    CASE(info.si_overrun > 100000 && timer_getoverrun(timer) == info.si_overrun);
    CASE(timer_delete(timer));
    CASE(timer_delete(timer));
    while (sigtimedwait(&all, 0, &at_once) > 0) {}

    timer = create(CLOCK_REALTIME, SIGEV_THREAD_ID, SIGUSR1);
    CASE(timer_settime(timer, TIMER_ABSTIME, &(struct itimerspec){{0}, {1, 0}}, 0));
    CASE(sigwaitinfo(&all, &info));
    CASE(timer_gettime(timer, &left) ?: left.it_value.tv_sec + left.it_value.tv_nsec);

    timer = create(CLOCK_THREAD_CPUTIME_ID, SIGEV_SIGNAL, SIGUSR2);
    start(timer, 1000000, 0);
    while (sigtimedwait(&all, &info, &at_once) < 0) {}
    CASE(info.si_signo);

    timer = create(CLOCK_BOOTTIME, SIGEV_NONE, 0);
    start(timer, 1, 900000000), usleep(100);
    CASE(timer_gettime(timer, &left) ?: left.it_value.tv_nsec > 0 && left.it_interval.tv_nsec == 900000000);
    CHILD(CASE(timer_gettime(timer, &left)));
    create(CLOCK_MONOTONIC, SIGEV_SIGNAL, 65);
    create(CLOCK_MONOTONIC_RAW, SIGEV_SIGNAL, SIGUSR1);
    create(99, SIGEV_SIGNAL, SIGUSR1);

    CASE(setitimer(ITIMER_REAL, &(struct itimerval){{0, 1}, {0, 1}}, 0));
    CASE(usleep(2000) ?: sigwaitinfo(&all, &info));
    signal(SIGALRM, SIG_IGN), sigprocmask(SIG_UNBLOCK, &all, 0);
    CASE(usleep(2000));
    CASE(setitimer(ITIMER_REAL, &(struct itimerval){{0}, {5, 400000}}, 0) ?: alarm(0));
}

void timers(void) { CHILD(run()); }
