// Users, groups, capabilities and resource limits.
#include "case.h"
#include <grp.h>
#include <linux/capability.h>
#include <linux/securebits.h>
#include <pthread.h>
#include <sched.h>
#include <sys/fsuid.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/uio.h>
#include <time.h>

// A user who has no other processes on the host.
#define USER 54321

static void ids(void) {
    uid_t u[3], g[3];
    getresuid(u, u + 1, u + 2), getresgid(g, g + 1, g + 2);
    printf("users %d %d %d %d, groups %d %d %d %d\n", u[0], u[1], u[2], setfsuid(-1), g[0], g[1], g[2], setfsgid(-1));
}

static struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3};
static struct __user_cap_data_struct sets[2];

static int has(int capability) { return syscall(SYS_capget, &header, sets), sets[0].effective >> capability & 1; }

static void *drop_root(void *unused) { return (void *)syscall(SYS_setuid, USER); }

static void limit(int resource, long soft, long hard) { setrlimit(resource, &(struct rlimit){soft, hard}); }

void credentials(void) {
    CHILD(CASE(setregid(5, 6)); CASE(setreuid(1, 2)); ids(); CASE(setreuid(-1, 0)); CASE(setuid(0)); CASE(setgid(0)));
    CHILD(CASE(setreuid(-1, 2)); ids(); CASE(setreuid(-1, 0)); ids());
    CHILD(CASE(setreuid(1, -1)); ids());
    CHILD(setresuid(1, 2, 3); CASE(setreuid(3, -1)); CASE(setuid(2)); CASE(setuid(3)); CASE(setuid(-1)); ids());
    CHILD(CASE(setfsuid(7)); CASE(has(CAP_CHOWN)); CASE(has(CAP_KILL)); CASE(open("by 7", O_CREAT, 0600)); ids();
          CASE(setfsuid(0)); CASE(has(CAP_CHOWN)); seteuid(1); CASE(setfsuid(9)); ids());
    CHILD(gid_t list[3] = {30, 10, 20}; CASE(setgroups(3, list)); CASE(syscall(SYS_getgroups, -1, list));
          CASE(getgroups(3, list)); CASE(list[0]));
    // Each thread has its own user.
    CHILD(pthread_t other; pthread_create(&other, 0, drop_root, 0); pthread_join(other, 0); CASE(getuid()));
    CHILD(prctl(PR_SET_KEEPCAPS, 1); setuid(1); CASE(has(CAP_KILL)); CASE(sets[0].permitted >> CAP_KILL & 1);
          CASE(prctl(PR_GET_DUMPABLE)));
    CHILD(CASE(prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, CAP_KILL, 0, 0)); has(0); sets[0].inheritable = 1 << CAP_KILL;
          CASE(syscall(SYS_capset, &header, sets)); CASE(prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, CAP_KILL, 0, 0));
          CASE(prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_IS_SET, CAP_KILL, 0, 0)); CASE(prctl(PR_CAPBSET_DROP, CAP_CHOWN));
          CASE(prctl(PR_CAPBSET_READ, CAP_CHOWN)); sets[0].inheritable |= 1 << CAP_CHOWN;
          CASE(syscall(SYS_capset, &header, sets)));
    CHILD(CASE(prctl(PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP | SECBIT_NO_SETUID_FIXUP_LOCKED)); setuid(1);
          CASE(has(CAP_KILL)); CASE(prctl(PR_SET_SECUREBITS, 0)));

    // What an unprivileged process may not do to root's.
    pid_t root = getpid();
    static char byte;
    struct iovec one = {&byte, 1};
    CHILD(setuid(USER); CASE(prlimit(root, RLIMIT_CORE, 0, 0)); CASE(kill(root, 0)); CASE(kill(root, SIGCONT));
          CASE(process_vm_readv(root, &one, 1, &one, 1, 0)); CASE(setpriority(PRIO_PROCESS, root, 19));
          CASE(sched_setparam(root, &(struct sched_param){0})));

    CHILD(limit(RLIMIT_NPROC, 2, 2); setuid(USER); pid_t first = fork(); if (!first) _exit(0); CASE(fork());
          waitpid(first, 0, 0); CHILD(puts("there is room again")); CASE(setrlimit(RLIMIT_NPROC, &(struct rlimit){2, 3})));
    CHILD(limit(RLIMIT_SIGPENDING, 2, 2); setuid(USER); sigset_t all; sigfillset(&all); sigprocmask(SIG_BLOCK, &all, 0);
          for (int i = 0; i < 3; i++) CASE(sigqueue(getpid(), SIGRTMIN, (union sigval){0})); CASE(kill(getpid(), SIGRTMIN)));
    CHILD(setpriority(PRIO_PROCESS, 0, 19); limit(RLIMIT_NICE, 0, 0); limit(RLIMIT_RTPRIO, 0, 0); setuid(USER);
          CASE(setpriority(PRIO_PROCESS, 0, 19)); CASE(setpriority(PRIO_PROCESS, 0, 14));
          CASE(sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){1})));
    CHILD(signal(SIGXCPU, _exit); limit(RLIMIT_CPU, 0, 5); for (;;) getppid());
    CHILD(limit(RLIMIT_CPU, 0, 0); for (;;) getppid());
    CHILD(signal(SIGXCPU, _exit); limit(RLIMIT_RTTIME, 20000, 5000000);
          CASE(sched_setscheduler(0, SCHED_RR, &(struct sched_param){1})); fflush(stdout);
          for (clock_t end = clock() + 2 * CLOCKS_PER_SEC; clock() < end;));
    CHILD(struct timeval rest = {0, 1000}; personality(STICKY_TIMEOUTS);
          syscall(SYS_select, 0, 0, 0, 0, &rest); CASE(rest.tv_usec));
    CHILD(CASE(sched_setscheduler(0, SCHED_BATCH | SCHED_RESET_ON_FORK, &(struct sched_param){0}));
          CASE(sched_getscheduler(0)); CHILD(CASE(sched_getscheduler(0))));
}
