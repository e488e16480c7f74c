// With LD_PRELOAD, gives KVM the fault that the file $KVM_FAULT names at the moment. See trial.rs.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/kvm.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static char fault[32];

// Later, the process may not open files.
__attribute__((constructor)) static void read_fault(void) {
    int file = open(getenv("KVM_FAULT"), O_RDONLY);
    memset(fault, 0, sizeof fault);
    if (read(file, fault, sizeof fault - 1) < 0) abort();
    close(file);
}

int ioctl(int file, unsigned long request, void *argument) {
    static int runs, is_spoilt;
    if (request == KVM_CREATE_VM) {
        if (!strcmp(fault, "busy") && !getenv("LOCKSTEP_MANAGED")) read_fault();
        if (!strcmp(fault, "busy")) return errno = EBUSY, -1;
    }
    if (request == KVM_RUN && !strcmp(fault, "broken") && runs++ > 20) return errno = EIO, -1;
    // As Linux 6.13 with a signal that arrives during the first run, unless it is blocked.
    if (request == KVM_RUN && !strcmp(fault, "first-run")) {
        sigset_t blocked;
        sigprocmask(SIG_BLOCK, 0, &blocked);
        is_spoilt |= !runs++ && !sigismember(&blocked, SIGUSR1);
        if (is_spoilt) return errno = ENOMEM, -1;
    }
    return syscall(SYS_ioctl, file, request, argument);
}
