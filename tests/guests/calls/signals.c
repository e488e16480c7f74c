#include "case.h"
#include <poll.h>
#include <pthread.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>

static volatile int count, last_code, last_value, on_stack, blocked_inside;
static char alternative[65536];

// Memory that child processes share.
static volatile int *came;

static void plain(int signal) {
    count += signal;
    if (came) *came = 1;
}

// Sends signals repeatedly, because the first may come before the call.
#define INTERRUPTED(call)                                                                                              \
    do {                                                                                                               \
        setitimer(ITIMER_REAL, &often, 0);                                                                             \
        CASE(call);                                                                                                    \
        setitimer(ITIMER_REAL, &never, 0);                                                                             \
    } while (0)

static void informed(int signal, siginfo_t *info, void *context) {
    (void)context;
    char here;
    count += signal, last_code = info->si_code, last_value = info->si_value.sival_int;
    on_stack = &here >= alternative && &here < alternative + sizeof alternative;
    sigset_t now;
    sigprocmask(SIG_BLOCK, 0, &now);
    blocked_inside = sigismember(&now, signal) * 10 + sigismember(&now, SIGUSR2);
}

static volatile pthread_t taken_by;

// Notes who takes the first signal. Another thread may take the next one while this handler runs, which takes long.
static void notes_thread(int signal) { taken_by = taken_by ? taken_by : pthread_self(), usleep(5000); }

static volatile int heard;

// Another thread sends signals to the process until one has been handled.
static void *sends(void *unused) {
    while (!heard) kill(getpid(), SIGUSR1), usleep(2000);
    return unused;
}

static volatile int is_created;

// The same, with a first signal that the first thread does not block. It does so in `pthread_create` and in the handler.
static void *sends_to_first(void *unused) {
    while (!is_created) usleep(1000);
    kill(getpid(), SIGUSR1);
    while (!taken_by) usleep(1000);
    return sends(unused);
}

void signals(void) {
    struct sigaction action = {.sa_handler = plain}, old;
    sigset_t set, pending;
    struct timespec soon = {0, 2000000}, left;
    CASE(sigaction(SIGUSR1, &action, &old));
    CASE(old.sa_handler == SIG_DFL);
    CASE(sigaction(SIGKILL, &action, 0));
    CASE(syscall(SYS_rt_sigaction, 99, &action, 0, 8));
    CASE(syscall(SYS_rt_sigaction, SIGUSR1, &action, 0, 4));
    CASE(syscall(SYS_rt_sigaction, SIGUSR1, BAD, 0, 8));
    CASE(kill(getpid(), SIGUSR1));
    CASE(count);
    CASE(raise(SIGUSR1));
    CASE(count);
    CASE(kill(getpid(), 99));
    CASE(kill(getpid(), 0));
    CASE(syscall(SYS_tgkill, getpid(), getpid(), SIGUSR1));
    CASE(syscall(SYS_tgkill, getpid(), 999999, SIGUSR1));
    CASE(syscall(SYS_tgkill, -1, getpid(), SIGUSR1));
    CASE(count);

    // Blocked signals stay pending. Standard signals are only delivered once.
    sigemptyset(&set), sigaddset(&set, SIGUSR1), sigaddset(&set, SIGRTMIN + 1);
    CASE(sigprocmask(SIG_BLOCK, &set, 0));
    CASE(sigprocmask(99, &set, 0));
    action.sa_sigaction = informed, action.sa_flags = SA_SIGINFO | SA_ONSTACK;
    sigaddset(&action.sa_mask, SIGUSR2);
    CASE(sigaction(SIGRTMIN + 1, &action, 0));
    count = 0;
    kill(getpid(), SIGUSR1), kill(getpid(), SIGUSR1);
    CASE(sigqueue(getpid(), SIGRTMIN + 1, (union sigval){5}));
    CASE(sigqueue(getpid(), SIGRTMIN + 1, (union sigval){6}));
    CASE(sigpending(&pending));
    CASE(sigismember(&pending, SIGUSR1));
    CASE(sigismember(&pending, SIGUSR2));
    CASE(count);
    siginfo_t info;
    CASE(sigtimedwait(&set, &info, &soon));
    CASE(info.si_code);
    CASE(sigwaitinfo(&set, &info) - SIGRTMIN);
    CASE(info.si_value.sival_int);
    CASE(info.si_code);
    stack_t stack = {.ss_sp = alternative, .ss_size = sizeof alternative}, before;
    CASE(sigaltstack(&stack, &before));
    CASE(before.ss_flags);
    CASE(sigprocmask(SIG_UNBLOCK, &set, 0));
    CASE(count - SIGRTMIN);
    CASE(last_value);
    CASE(last_code);
    CASE(on_stack);
    CASE(blocked_inside);
    CASE(sigtimedwait(&set, &info, &soon));
    stack.ss_size = 100;
    CASE(sigaltstack(&stack, 0));
    stack.ss_flags = SS_DISABLE;
    CASE(sigaltstack(&stack, 0));

    // Which signals interrupt a call.
    int ends[2];
    char byte;
    struct itimerval once = {{0, 0}, {0, 3000}}, often = {{0, 3000}, {0, 3000}}, never = {{0, 0}, {0, 0}}, rest;
    CASE(pipe(ends));
    action.sa_handler = plain, action.sa_flags = 0;
    CASE(sigaction(SIGALRM, &action, 0));
    INTERRUPTED(read(ends[0], &byte, 1));
    soon.tv_sec = 5;
    INTERRUPTED(nanosleep(&soon, &left));
    CASE(left.tv_sec);
    INTERRUPTED(pause());
    sigemptyset(&set);
    INTERRUPTED(sigsuspend(&set));
    INTERRUPTED(clock_nanosleep(CLOCK_MONOTONIC, 0, &soon, 0));
    action.sa_flags = SA_RESTART;
    CASE(sigaction(SIGALRM, &action, 0));
    came = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    fflush(stdout);
    pid_t child = fork();
    if (child == 0) {
        while (!*came) usleep(1000);
        _exit(write(ends[1], "x", 1) != 1);
    }
    INTERRUPTED(read(ends[0], &byte, 1));
    CASE(*came);
    CASE(waitpid(child, 0, 0) == child);
    CASE(alarm(100));
    CASE(getitimer(ITIMER_REAL, &rest));
    CASE(rest.it_value.tv_sec > 98);
    CASE(alarm(0) > 98);
    CASE(setitimer(99, &never, 0));
    CASE(close(ends[0]));
    CASE(close(ends[1]));

    action.sa_flags = SA_RESETHAND;
    CASE(sigaction(SIGUSR1, &action, 0));
    CASE(raise(SIGUSR1));
    CASE(sigaction(SIGUSR1, 0, &old));
    CASE(old.sa_handler == SIG_DFL);
    CHILD(raise(SIGUSR1));
    CHILD(signal(SIGUSR1, SIG_IGN); CASE(raise(SIGUSR1)));
    CHILD(CASE(raise(SIGCHLD)); CASE(raise(SIGWINCH)));
    CHILD(sigset_t own; sigfillset(&own); sigprocmask(SIG_BLOCK, &own, 0); raise(SIGKILL));
    // If a process ignores SIGCHLD, it need not wait for its children.
    CHILD(signal(SIGCHLD, SIG_IGN); if (fork() == 0) _exit(3); CASE(wait(0)));
    CASE(signal(SIGALRM, SIG_DFL) == plain);

    // The first thread handles signals to the process, and its call is interrupted.
    pthread_t other;
    signal(SIGUSR1, notes_thread);
    siginterrupt(SIGUSR1, 1);
    CASE(pthread_create(&other, 0, sends_to_first, 0));
    is_created = 1;
    soon.tv_sec = 5;
    CASE(nanosleep(&soon, 0));
    heard = 1;
    CASE(taken_by == pthread_self());
    CASE(pthread_join(other, 0));
    sigemptyset(&set), sigaddset(&set, SIGUSR1);
    heard = 0;
    CASE(pthread_create(&other, 0, sends, 0));
    CASE(pthread_sigmask(SIG_BLOCK, &set, 0));
    taken_by = 0;
    while (!taken_by) usleep(1000);
    heard = 1;
    CASE(pthread_join(other, 0));
    CASE(taken_by == other);
    CASE(pthread_sigmask(SIG_UNBLOCK, &set, 0));
    signal(SIGUSR1, SIG_DFL);

    // Timers that measure processor time.
    signal(SIGVTALRM, plain), signal(SIGPROF, plain);
    count = 0;
    CASE(setitimer(ITIMER_VIRTUAL, &once, 0));
    while (count != SIGVTALRM);
    CASE(getitimer(ITIMER_VIRTUAL, &rest));
    CASE(rest.it_value.tv_sec + rest.it_value.tv_usec);
    CASE(setitimer(ITIMER_PROF, &once, 0));
    while (count != SIGVTALRM + SIGPROF);
    once.it_value.tv_usec = 1000000;
    CASE(setitimer(ITIMER_PROF, &once, 0));

    // A process that is addressed by a file descriptor (pidfd).
    child = fork();
    if (child == 0) pause(), _exit(1);
    int process = syscall(SYS_pidfd_open, child, 0);
    struct pollfd ready = {process, POLLIN, 0};
    CASE(process > 0);
    CASE(poll(&ready, 1, 0));
    CASE(syscall(SYS_pidfd_send_signal, process, 0, 0, 0));
    CASE(syscall(SYS_pidfd_send_signal, process, SIGTERM, 0, 0));
    CASE(syscall(SYS_pidfd_send_signal, process, SIGTERM, 0, 9));
    CASE(syscall(SYS_pidfd_send_signal, 0, SIGTERM, 0, 0));
    CASE(poll(&ready, 1, 5000));
    CASE(ready.revents);
    CASE(waitid(P_PIDFD, process, &info, WEXITED));
    CASE(info.si_status);
    CASE(syscall(SYS_pidfd_send_signal, process, SIGTERM, 0, 0));
    CASE(syscall(SYS_pidfd_open, child, 0));
    CASE(syscall(SYS_pidfd_open, -1, 0));
    CASE(syscall(SYS_pidfd_open, getpid(), 9));
    CASE(close(process));
    // With these registers, the kernel's own `int3` would end the machine.
    CHILD(signal(SIGTRAP, SIG_DFL); __asm__ volatile("int3" : : "a"(5), "D"(42)));
}
