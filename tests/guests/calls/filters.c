// Filters of system calls.
#include "case.h"
#include <linux/audit.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <stddef.h>
#include <sys/prctl.h>

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define RETURN(verdict) BPF_STMT(BPF_RET | BPF_K, verdict)
#define INSTALL(flags, ...)                                                                                            \
    install(flags, (struct sock_filter[]){__VA_ARGS__}, sizeof((struct sock_filter[]){__VA_ARGS__}) / 8)

static long install(int flags, struct sock_filter *code, int length) {
    return syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &(struct sock_fprog){length, code});
}

static long judge(int flags, int call, unsigned verdict) {
    return INSTALL(flags, LOAD(nr), BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1), RETURN(verdict), RETURN(SECCOMP_RET_ALLOW));
}

static void trapped(int signal, siginfo_t *info, void *context) {
    printf("signal %d, code %d, call %d, errno %d, arch %x\n", signal, info->si_code, info->si_syscall, info->si_errno, info->si_arch);
    ((ucontext_t *)context)->uc_mcontext.gregs[REG_RAX] = 77;
}

static int go[2];

static void *ask_later(void *unused) {
    read(go[0], &unused, 1);
    CASE(syscall(SYS_getppid));
    return 0;
}

static void *ask(void *has_lived) {
    syscall(SYS_getuid);
    *(int *)has_lived = 1;
    return 0;
}

static void invalid(void) {
    CASE(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, 0, 0));
    CASE(install(0, BAD, 1));
    CASE(install(0, BAD, 0));
    CASE(INSTALL(1 << 20, RETURN(0)));
    CASE(INSTALL(0, LOAD(nr)));
    CASE(INSTALL(0, BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 64), RETURN(0)));
    CASE(INSTALL(0, BPF_STMT(BPF_LD | BPF_H | BPF_ABS, 0), RETURN(0)));
    CASE(INSTALL(0, BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, 0, 0, 1), RETURN(0)));
    CASE(INSTALL(0, BPF_STMT(BPF_ALU | BPF_DIV | BPF_K, 0), RETURN(0)));
    CASE(syscall(SYS_seccomp, SECCOMP_GET_ACTION_AVAIL, 0, &(unsigned){SECCOMP_RET_KILL_PROCESS}));
    CASE(syscall(SYS_seccomp, SECCOMP_GET_ACTION_AVAIL, 0, &(unsigned){0x10000}));
    setuid(1000);
    CASE(judge(0, SYS_getppid, 0));
    CASE(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    CASE(judge(0, SYS_getppid, 0));
}

static void verdicts(void) {
    // The error is the sum of the two halves of the second argument, and 3.
    CASE(INSTALL(0, LOAD(arch), BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, AUDIT_ARCH_X86_64, 0, 10), LOAD(nr),
                 BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_getpgid, 0, 8), LOAD(args[1]), BPF_STMT(BPF_ST, 5),
                 BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 28), BPF_STMT(BPF_LDX | BPF_MEM, 5), BPF_STMT(BPF_ALU | BPF_ADD | BPF_X, 0),
                 BPF_STMT(BPF_ALU | BPF_ADD | BPF_K, 3), BPF_STMT(BPF_ALU | BPF_OR | BPF_K, SECCOMP_RET_ERRNO),
                 BPF_STMT(BPF_RET | BPF_A, 0), RETURN(SECCOMP_RET_ALLOW)) == 0);
    CASE(prctl(PR_GET_SECCOMP));
    CASE(syscall(SYS_getpgid, 0, 4L << 32 | 6));
    CASE(judge(0, SYS_getpgid, SECCOMP_RET_LOG));
    CHILD(CASE(syscall(SYS_getpgid, 0, 0L)));
    CASE(judge(0, SYS_getpgid, SECCOMP_RET_ERRNO | ENOTTY));
    CASE(syscall(SYS_getpgid, 0, 0L));
    CASE(judge(0, SYS_getsid, SECCOMP_RET_TRACE));
    CASE(syscall(SYS_getsid, 0));
    sigaction(SIGSYS, &(struct sigaction){.sa_sigaction = trapped, .sa_flags = SA_SIGINFO}, 0);
    CASE(judge(0, SYS_getsid, SECCOMP_RET_TRAP | 9));
    CASE(syscall(SYS_getsid, 0));
    CASE(prctl(PR_SET_SECCOMP, SECCOMP_MODE_STRICT));

    pthread_t thread;
    int has_lived = 0;
    pipe(go);
    pthread_create(&thread, 0, ask_later, 0);
    CASE(judge(SECCOMP_FILTER_FLAG_TSYNC, SYS_getppid, SECCOMP_RET_ERRNO | EXDEV));
    write(go[1], "", 1);
    pthread_join(thread, 0);
    CASE(judge(0, SYS_getuid, SECCOMP_RET_KILL_THREAD));
    pthread_create(&thread, 0, ask, &has_lived);
    pthread_join(thread, 0);
    CASE(has_lived);
}

// The signal of which a child dies that confines itself in this mode, and makes a call.
static int dies(int is_strict) {
    int status;
    if (fork() == 0) {
        is_strict ? prctl(PR_SET_SECCOMP, SECCOMP_MODE_STRICT) : judge(0, SYS_getppid, SECCOMP_RET_KILL_PROCESS);
        syscall(SYS_getppid);
        syscall(SYS_exit, 0);
    }
    wait(&status);
    return status & 0x7f;
}

void filters(void) {
    CHILD(invalid());
    CHILD(verdicts());
    CHILD(CASE(dies(0)); CASE(dies(1)));
}
