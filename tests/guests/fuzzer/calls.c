// The system calls, with the kinds of their arguments.
#include "fuzzer.h"

#define C(name, kinds) {SYS_##name, kinds}

static const struct call CALLS[] = {
    // Files
    C(read, "d b l"), C(write, "d b l"), C(pread64, "d b l o"), C(pwrite64, "d b l o"), C(readv, "d v r4"),
    C(writev, "d v r4"), C(preadv, "d v r4 o"), C(pwritev, "d v r4 o"), C(preadv2, "d v r4 o r0 f1f"),
    C(pwritev2, "d v r4 o r0 f1f"), C(lseek, "d o r4"), C(open, "p f7fffc3 ffff"), C(openat, "A n f7fffc3 ffff"),
    C(openat, "A p f3"), {437, "A p s r32"}, C(creat, "n ffff"), C(close, "d"), C(close_range, "D D f6"), C(dup, "d"),
    C(dup2, "d d"), C(dup3, "d d f80000"), C(pipe, "b"), C(pipe2, "b f84800"), C(fcntl, "d r16 x"),
    C(fcntl, "d r16 f46c00"), C(fcntl, "d C F"), C(fcntl, "d C l"), C(flock, "d ff"), C(ioctl, "d y s"),
    C(ioctl, "Y y s"), C(ioctl, "Y y r3"), C(write, "Y b l"), C(read, "Y b l"), C(fsync, "d"), C(fdatasync, "d"),
    C(sync, ""), C(syncfs, "d"), C(sync_file_range, "d o o f7"), C(truncate, "n o"), C(ftruncate, "d o"),
    C(fallocate, "d f7f o o"), C(fadvise64, "d o o r5"), C(readahead, "d o l"), C(sendfile, "d d O l"),
    C(splice, "d O d O l ff"), C(tee, "d d l ff"), C(vmsplice, "d v r4 ff"), C(copy_file_range, "d O d O l r0"),
    C(memfd_create, "z f1f"),
    // Names and attributes
    C(stat, "p b"), C(lstat, "p b"), C(fstat, "d b"), C(newfstatat, "A p b f1900"), C(statx, "A p f7900 ffff b"),
    C(statfs, "p b"), C(fstatfs, "d b"), C(access, "p f7"), C(faccessat, "A p f7"), C(faccessat2, "A p f7 f1300"),
    C(getdents64, "A b l"), C(getdents, "A b l"), C(getcwd, "b l"), C(chdir, "n"), C(fchdir, "A"), C(chroot, "n"),
    C(mkdir, "n ffff"), C(mkdirat, "A n ffff"), C(rmdir, "n"), C(unlink, "n"), C(unlinkat, "A n f200"),
    C(rename, "n n"), C(renameat, "A n A n"), C(renameat2, "A n A n f7"), C(link, "n n"), C(linkat, "A p A n f1400"),
    C(symlink, "p n"), C(symlinkat, "n A n"), C(readlink, "p b l"), C(readlinkat, "A p b l"), C(mknod, "n ff1ff r0"),
    C(mknodat, "A n ff1ff r0"), C(chmod, "n ffff"), C(fchmod, "d ffff"), C(fchmodat, "A n ffff"), C(chown, "n u u"),
    C(lchown, "n u u"), C(fchown, "d u u"), C(fchownat, "A n u u f1100"), C(umask, "f1ff"), C(utime, "n t"),
    C(utimes, "n t"), C(futimesat, "A n t"), C(utimensat, "A n t f1100"), C(setxattr, "n z b l f3"),
    C(lsetxattr, "n z b l f3"), C(fsetxattr, "d z b l f3"), C(getxattr, "p z b l"), C(fgetxattr, "d z b l"),
    C(listxattr, "p b l"), C(flistxattr, "d b l"), C(removexattr, "n z"), C(fremovexattr, "d z"),
    // Events
    C(poll, "W r8 r2"), C(ppoll, "W r8 t s 8"), C(select, "r64 s s s t"), C(pselect6, "r64 s s s t s"),
    C(epoll_create, "r2"), C(epoll_create1, "f80000"), C(epoll_ctl, "E r3 d G"), C(epoll_ctl, "E r3 E G"),
    C(epoll_wait, "E b r8 r2"), C(epoll_pwait, "E b r8 r2 s 8"), {441, "E b r8 t s 8"}, C(eventfd2, "x f80801"),
    C(signalfd4, "d s 8 f80800"), C(timerfd_create, "c f80800"), C(timerfd_settime, "T f3 t b"),
    C(timerfd_gettime, "T b"), C(inotify_init1, "f80800"), C(inotify_add_watch, "I p ff7000fff"),
    C(inotify_rm_watch, "I r4"),
    // Memory
    C(mmap, "M l f7 f13e133 d N"), C(mmap, "M l f7 X d N"), C(munmap, "M l"), C(mprotect, "M l f3000007"),
    C(mremap, "M l l f7 M"), C(madvise, "M l r25"), C(msync, "M l f7"), C(mincore, "M l b"), C(mlock, "M l"),
    C(mlock2, "M l f1"), C(munlock, "M l"), C(mlockall, "f7"), C(munlockall, ""), C(brk, "M"),
    C(remap_file_pages, "M l r0 r8 r0"), C(pkey_mprotect, "M l f7 x"), C(membarrier, "f7f r0"),
    // Sockets
    C(socket, "r16 f80807 r17"), C(socket, "H r5 r0"), C(socketpair, "H f80807 r0 b"), C(bind, "S a Z"),
    C(connect, "S a Z"), C(listen, "S x"), C(accept, "S b L"), C(accept4, "S b L f80800"), C(shutdown, "S r2"),
    C(getsockname, "S b L"), C(getpeername, "S b L"), C(sendto, "S b l fc0c5 a Z"), C(sendto, "S b l fc0c5 r0 r0"),
    C(recvfrom, "S b l f2163 b L"), C(sendmsg, "S m fc0c5"), C(recvmsg, "S m f40002163"), C(sendmmsg, "S m r2 f40"),
    C(recvmmsg, "S m r2 f10040 t"), C(setsockopt, "S J r80 s Z"), C(setsockopt, "S J r24 s Z"),
    C(getsockopt, "S J r80 b L"), C(ioctl, "S y s"),
    // Processes
    C(wait4, "i b fe000000b b"), C(waitid, "r3 i b fe100000f b"), C(pidfd_open, "i f800"), C(pidfd_getfd, "P d r0"),
    C(unshare, "f50f00"), C(setsid, ""), C(setpgid, "i i"), C(getpgid, "i"), C(getsid, "i"), C(kcmp, "i i r7 d d"),
    C(prctl, "r66 r3 r0 r0 r0"), C(prctl, "r66 s x r0 r0"), C(prctl, "r66 x x x x"), C(arch_prctl, "f1017 b"),
    C(personality, "x"), C(set_tid_address, "b"), C(set_robust_list, "s r24"), C(get_robust_list, "i b b"),
    C(process_vm_readv, "i v r4 v r4 r0"), C(process_vm_writev, "i v r4 v r4 r0"), C(getrlimit, "r16 b"),
    C(setrlimit, "r16 s"), C(prlimit64, "i r16 s b"), C(getrusage, "x b"), C(times, "b"), C(sysinfo, "b"), C(uname, "b"),
    C(sethostname, "b l"), C(setdomainname, "b l"), C(getrandom, "b l f7"), C(setuid, "u"), C(setgid, "u"),
    C(setreuid, "u u"), C(setregid, "u u"), C(setresuid, "u u u"), C(setresgid, "u u u"), C(setfsuid, "u"),
    C(setfsgid, "u"), C(getresuid, "b b b"), C(setgroups, "l b"), C(getgroups, "l b"), C(capget, "U b"),
    C(capset, "U s"), C(sched_yield, ""), C(sched_setaffinity, "i l s"), C(sched_getaffinity, "i l b"),
    C(sched_setscheduler, "i f40000007 s"), C(sched_setparam, "i s"), C(sched_getparam, "i b"),
    C(sched_setattr, "i s r0"), C(sched_getattr, "i b l r0"), C(sched_rr_get_interval, "i b"),
    C(setpriority, "r2 i x"), C(getpriority, "r2 i"), C(ioprio_set, "r3 i f6007"), C(ioprio_get, "r3 i"),
    C(futex, "w f18f r2 t w x"), C(futex, "w r13 r2 r2 w r2"), {449, "s r2 r0 t c"},
    // Signals and time
    C(rt_sigaction, "g h b 8"), C(rt_sigprocmask, "r2 s b 8"), C(rt_sigpending, "b 8"), C(rt_sigsuspend, "s 8"),
    C(rt_sigtimedwait, "s b t 8"), C(sigaltstack, "K b"), C(kill, "i g"), C(tkill, "i g"), C(tgkill, "i i g"),
    C(rt_sigqueueinfo, "i g s"), C(rt_tgsigqueueinfo, "i i g s"), C(pidfd_send_signal, "P g r0 r0"), C(pause, ""),
    C(alarm, "x"), C(setitimer, "r2 t b"), C(getitimer, "r2 b"), C(timer_create, "c e b"),
    C(timer_settime, "r2 f1 t b"), C(timer_gettime, "r2 b"), C(timer_getoverrun, "r2"), C(timer_delete, "r2"),
    C(nanosleep, "t b"), C(clock_nanosleep, "c f1 t b"), C(clock_gettime, "c b"), C(clock_getres, "c b"),
    C(clock_settime, "c t"), C(settimeofday, "t s"), C(gettimeofday, "b b"), C(adjtimex, "s"),
    // Queues, semaphores and shared memory
    C(shmget, "r3 l f1fb6"), C(shmat, "j0 M ff000"), C(shmat, "j0 M f4000"), C(shmdt, "M"),
    C(shmctl, "j0 r15 s"), C(semget, "r3 r4 f7b6"),
    C(semop, "j1 B r3"), C(semtimedop, "j1 B r3 t"), C(semctl, "j1 r3 r20 s"), C(semctl, "j1 r3 r20 r2"),
    C(msgget, "r3 f7b6"), C(msgsnd, "j2 s l f800"), C(msgrcv, "j2 b l x f7800"), C(msgctl, "j2 r13 s"),
    C(mq_open, "z f8c3 f1ff s"), C(mq_unlink, "z"), C(mq_timedsend, "Q b l x t"), C(mq_timedreceive, "Q b l b t"),
    C(mq_notify, "Q e"), C(mq_getsetattr, "Q s b"),
};

// The calls that stunts make, because they do not simply return; and those that end the machine on purpose.
static const int LEFT_OUT[] = {
    SYS_clone, SYS_clone3, SYS_fork, SYS_vfork, SYS_execve, SYS_execveat, SYS_exit, SYS_exit_group, SYS_rt_sigreturn,
    SYS_reboot,
};

static bool is_listed(int number) {
    for (size_t i = 0; i < COUNT(CALLS); i++)
        if (CALLS[i].number == number) return true;
    for (size_t i = 0; i < COUNT(LEFT_OUT); i++)
        if (LEFT_OUT[i] == number) return true;
    return false;
}

// After these, most other calls fail.
static bool is_ruinous(int number) {
    return number == SYS_setuid || number == SYS_setreuid || number == SYS_setresuid || number == SYS_setfsuid ||
           number == SYS_capset || number == SYS_chroot || number == SYS_chdir || number == SYS_setrlimit;
}

// Chooses a call. One that is not in the table gets arguments of any kind, so that new calls are fuzzed too.
const struct call *choose_call(struct thread *t, struct call *unlisted) {
    *unlisted = (struct call){below(t, NUMBERS), "? ? ? ? ? ?"};
    if (one_in(t, 10) && !is_listed(unlisted->number)) return unlisted;
    if (t->focus == 0 || one_in(t, 150)) t->focus = 1 + below(t, COUNT(CALLS));
    const struct call *call = &CALLS[(t->focus + below(t, one_in(t, 3) ? COUNT(CALLS) : 20)) % COUNT(CALLS)];
    return is_ruinous(call->number) && !one_in(t, 8) ? choose_call(t, unlisted) : call;
}
