// How processes and threads start and end, and what they share.
#include "case.h"
#include <asm/prctl.h>
#include <linux/futex.h>
#include <linux/sched.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/uio.h>
#include <time.h>
#include <ucontext.h>

// Addresses at which no program can run: not canonical, and the interrupt controller.
static const unsigned long NOWHERE[] = {1UL << 63, 0xfee00000};
static unsigned long nowhere;

static void leave(int signal, siginfo_t *info, void *context) { ((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP] = nowhere; }

static void *run(void *(*function)(void *), void *argument) {
    pthread_t thread;
    pthread_create(&thread, 0, function, argument);
    pthread_join(thread, &argument);
    return argument;
}

static void *rename_and_move(void *unused) {
    prctl(PR_SET_NAME, "other");
    CASE(unshare(CLONE_FS | CLONE_FILES));
    syscall(SYS_arch_prctl, ARCH_SET_GS, 0x1000);
    return chdir("/"), close(1), unused;
}

static pthread_mutex_t lock;
static void *take(void *unused) { return (void *)(long)pthread_mutex_lock(&lock); }

static void *take_and_release(void *unused) { return take(0) ?: (void *)(long)pthread_mutex_unlock(&lock); }

static int word;
static void *wait_for_bit(void *unused) { return (void *)syscall(SYS_futex, &word, FUTEX_WAIT_BITSET, 0, 0, 0, 2); }

// Without arguments, this program ends with the status 2.
static void *execute(void *unused) { return (void *)(long)execl("/proc/self/exe", "calls", NULL); }

static void invalid_requests(void) {
    int status;
    pid_t child = syscall(SYS_clone, 65, 0, 0, 0, 0);
    if (child == 0) _exit(3);
    if (child > 0) waitpid(child, &status, __WALL);
    CASE(syscall(SYS_clone3, &(struct clone_args){.exit_signal = 256}, sizeof(struct clone_args)));
    CASE(syscall(SYS_clone3, &(struct clone_args){.stack = 4096}, sizeof(struct clone_args)));
    CASE(syscall(SYS_clone3, (long[13]){[12] = 1}, 104));
    CASE(syscall(SYS_clone, CLONE_SETTLS, 0, 0, 0, 1UL << 63));
    CASE(syscall(SYS_arch_prctl, ARCH_SET_GS, 1UL << 63));
    for (int i = 0; i < 2; i++) {
        nowhere = NOWHERE[i];
        CHILD(signal(SIGUSR1, (void *)nowhere); raise(SIGUSR1));
        CHILD(sigaction(SIGUSR1, &(struct sigaction){.sa_sigaction = leave, .sa_flags = SA_SIGINFO}, 0); raise(SIGUSR1));
    }
    CASE(sigaltstack(&(stack_t){&status, 4, 1 << 16}, 0));
}

static void waits(void) {
    int status, descriptor = -1;
    siginfo_t info;
    // A child without SIGCHLD is of another kind.
    pid_t child = syscall(SYS_clone, CLONE_PIDFD, 0, &descriptor, 0, 0);
    if (child == 0) raise(SIGSTOP), _exit(4);
    CASE(waitpid(child, &status, WNOHANG));
    CASE(waitid(P_PIDFD, descriptor, &info, WSTOPPED | __WCLONE));
    CASE(info.si_code == CLD_STOPPED && info.si_status == SIGSTOP);
    CASE(syscall(SYS_pidfd_send_signal, descriptor, SIGCONT, 0, 0));
    CASE(waitpid(child, &status, __WALL) == child ? status : -1);
    close(descriptor);

    CHILD(prctl(PR_SET_CHILD_SUBREAPER, 1); pid_t reaper = getpid();
          CHILD(if (!fork()) { while (getppid() != reaper) usleep(100); _exit(5); });
          CASE(wait(&status) > 0 ? status : -1));

    // A stop ends neither a pause nor a poll.
    for (int polls = 0; polls < 2; polls++) {
        child = fork();
        if (child == 0) polls ? poll(0, 0, -1) : pause(), _exit(6);
        usleep(2000), kill(child, SIGSTOP), waitpid(child, &status, WUNTRACED), kill(child, SIGCONT), usleep(2000);
        CASE(kill(child, SIGTERM) ?: waitpid(child, &status, 0) == child ? status : -1);
    }

    // The bit for a core dump depends on a setting of the host, so this only checks that dumping ends.
    child = fork();
    if (child == 0) chdir("/proc"), setrlimit(RLIMIT_CORE, &(struct rlimit){1 << 16, 1 << 16}), abort();
    CASE(waitpid(child, &status, 0) == child ? WTERMSIG(status) : -1);
}

static void threads(void) {
    char name[16], directory[4096];
    unsigned long base = 1;
    prctl(PR_SET_NAME, "first");
    run(rename_and_move, 0);
    prctl(PR_GET_NAME, name), syscall(SYS_arch_prctl, ARCH_GET_GS, &base);
    TEXT(name);
    CASE(strcmp(getcwd(directory, sizeof directory), "/") != 0);
    CASE(base);

    pthread_t other;
    void *result;
    pthread_mutexattr_t kind;
    pthread_mutexattr_init(&kind);
    pthread_mutexattr_setprotocol(&kind, PTHREAD_PRIO_INHERIT);
    pthread_mutexattr_setrobust(&kind, PTHREAD_MUTEX_ROBUST);
    CASE(pthread_mutex_init(&lock, &kind));
    take(0), pthread_create(&other, 0, take_and_release, 0), usleep(2000);
    CASE(pthread_mutex_unlock(&lock));
    CASE(pthread_join(other, &result) ?: (long)result);
    run(take, 0);
    CASE(pthread_mutex_lock(&lock) == EOWNERDEAD);
    CASE(syscall(SYS_futex, &word, FUTEX_UNLOCK_PI));
    CASE(syscall(SYS_futex, (char *)&word + 1, FUTEX_WAKE, 1));

    pthread_create(&other, 0, wait_for_bit, 0), usleep(2000);
    CASE(syscall(SYS_futex, &word, FUTEX_WAKE_BITSET, 1, 0, 0, 1));
    while (!syscall(SYS_futex, &word, FUTEX_WAKE_BITSET, 1, 0, 0, 3)) usleep(100);
    CASE(pthread_join(other, &result) ?: (long)result);
    struct futex_waitv any = {0, (long)&word, FUTEX_32};
    CASE(syscall(SYS_futex_waitv, &any, 1, 0, &(struct timespec){0}, CLOCK_MONOTONIC));
    any.val = 1;
    CASE(syscall(SYS_futex_waitv, &any, 1, 0, 0, 0));
}

void families(void) {
    CHILD(invalid_requests());
    CHILD(waits());
    CHILD(threads());
    CHILD(run(execute, 0));
    // A signalfd has the signals of the process that uses it.
    sigset_t all;
    sigfillset(&all);
    struct pollfd signals = {signalfd(-1, &all, 0), POLLIN};
    CHILD(sigprocmask(SIG_BLOCK, &all, 0); ualarm(1000, 0); CASE(poll(&signals, 1, 10000)));
    close(signals.fd);
    static char text[8] = "parent";
    pid_t parent = getpid();
    CHILD(char own[8] = ""; struct iovec here = {own, 8}, there[] = {{text, 3}, {BAD, 1}}; strcpy(text, "child");
          CASE(process_vm_readv(parent, &here, 1, there, 2, 0)); TEXT(own); own[0] = 'P';
          CASE(process_vm_writev(parent, &here, 1, there, 1, 0)));
    TEXT(text);
}
