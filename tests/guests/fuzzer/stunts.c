// What takes more than one call: new processes and programs, damaged signal frames, extreme settings, and using up
// the kernel's resources.
#include "fuzzer.h"
#include <elf.h>
#include <sched.h>
#include <sys/epoll.h>
#include <sys/ipc.h>
#include <sys/resource.h>
#include <ucontext.h>

// Makes a call that creates a thread or process. That one makes the call `then` and ends, without using a stack.
static long spawn(long number, long a, long b, long c, long d, long e, long then) {
    long all = -1, old;
    CALL(rt_sigprocmask, SIG_SETMASK, &all, &old, 8);
    register long r10 __asm__("r10") = d, r8 __asm__("r8") = e;
    __asm__ volatile("syscall; test %%rax, %%rax; jnz 1f; mov %%rbx, %%rax; syscall; mov $60, %%eax; syscall; 1:"
                     : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "b"(then) : "rcx", "r11", "memory");
    CALL(rt_sigprocmask, SIG_SETMASK, &old, 0, 8);
    return number;
}

static void clone_somehow(struct thread *t) {
    long flags = argument(t, "f81fdff00") | PICK(t, 0, 0, CLONE_VM | CLONE_SIGHAND, CLONE_VM | CLONE_SIGHAND | CLONE_THREAD);
    long signal = PICK(t, 0, SIGCHLD, below(t, 256)), then = PICK(t, SYS_getpid, SYS_sched_yield, SYS_setsid);
    // The supervisor must not get a child whose end kills it.
    if (flags & CLONE_PARENT) signal = 0;
    long stack = argument(t, "b"), parent = argument(t, "b"), child = argument(t, "b"), local = argument(t, "b");
    if (one_in(t, 2)) {
        spawn(SYS_clone, flags | signal, stack, parent, child, local, then);
    } else {
        long fields[12] = {flags, parent, child, argument(t, "b"), signal, stack, argument(t, "l"), local};
        if (one_in(t, 4)) fields[4 + below(t, 8)] = boundary(t);
        spawn(SYS_clone3, (long)memcpy(scratch(t), fields, sizeof fields), PICK(t, 64, 88, 96, boundary(t)), 0, 0, 0, then);
    }
}

// Writes a program that only ends, and damages its headers; or a script.
static void write_program(struct thread *t, const char *name) {
    struct {
        Elf64_Ehdr header;
        Elf64_Phdr segments[2];
        char code[8];
    } file = {
        {"\177ELF\2\1\1", PICK(t, ET_EXEC, ET_DYN), EM_X86_64, 1, 0x4000b0, 64, 0, 0, 64, 56, 2, 0, 0, 0},
        {{PT_LOAD, PF_R | PF_X, 0, 0x400000, 0, sizeof file, sizeof file, PAGE},
         {PICK(t, PT_LOAD, PT_INTERP, PT_GNU_STACK), below(t, 8), 0, 0x600000, 0, 8, 4 * PAGE, PAGE}},
        "\xb8\xe7\0\0\0\x0f\x05",
    };
    for (int i = below(t, 3); i > 0; i--) ((long *)&file)[3 + below(t, 19)] = PICK(t, boundary(t), bad_address(t));
    if (one_in(t, 6)) strcpy((char *)&file, (char *)PICK(t, (long)"#!program x\n", (long)"#!/fuzzer", (long)"#! \n"));
    CALL(unlink, name);
    long descriptor = CALL(open, name, O_WRONLY | O_CREAT | O_EXCL, PICK(t, 0777, 06777));
    CALL(write, descriptor, &file, sizeof file);
    CALL(close, descriptor);
}

// The fuzzer itself ends at once unless it is the first process.
static void execute(struct thread *t) {
    const char *name = one_in(t, 4) ? "/fuzzer" : "program";
    if (*name != '/') write_program(t, name);
    long *list = scratch(t);
    for (int i = below(t, 4); i > 0; i--) list[i - 1] = argument(t, "z");
    long arguments = one_in(t, 8) ? argument(t, "s") : (long)list;
    if (one_in(t, 2)) CALL(execve, name, arguments, list);
    CALL(execveat, argument(t, "A"), name, list, arguments, argument(t, "f1100"));
}

static struct thread *damaging;

// A signal handler that damages its frame. The program can continue only at an invalid address.
static void damage(int signal, siginfo_t *info, void *context) {
    (void)signal, (void)info;
    struct thread *t = damaging;
    ucontext_t *frame = context;
    for (int i = 0; i < 8; i++) ((long *)frame->uc_mcontext.fpregs)[PICK(t, 0, 3, 58, 59, 60, 64, 65)] = next(&t->random);
    for (int i = 0; i < 8; i++) ((long *)frame)[below(t, 38)] = PICK(t, boundary(t), bad_address(t));
    frame->uc_mcontext.gregs[REG_RIP] = PICK(t, 0, 0x7f100000, 0x800000000000, -1, INT64_MIN);
}

// In a new process.
static void act_alone(struct thread *t) {
    switch (below(t, 4)) {
    case 0: return execute(t);
    case 1:
        damaging = t;
        CALL(rt_sigaction, SIGUSR2, ((long[]){(long)damage, 0x04000000 | SA_SIGINFO, (long)restorer, -1}), 0, 8);
        CALL(kill, CALL(getpid, 0), SIGUSR2);
        return;
    default:
        for (int i = 0; i < 30; i++) make_call(t);
    }
}

static void change_setting(struct thread *t) {
    const char *const values[] = {"0", "1", "301", "4096", "65536", "2147483647", "18446744073709551615", "-1", "1 2 3 4", ""};
    const char *value = values[below(t, COUNT(values))];
    long descriptor = CALL(open, settings[below(t, setting_count)].path, O_WRONLY);
    board->has_changed_settings = true;
    CALL(write, descriptor, value, strlen(value));
    CALL(close, descriptor);
}

void stunt(struct thread *t) {
    t->used = 0;
    if (one_in(t, 2)) return clone_somehow(t);
    if (one_in(t, 8)) return change_setting(t);
    if (one_in(t, 30)) return execute(t);
    uint64_t seed = next(&t->random);
    if (CALL(fork, 0) != 0) return;
    t->random = seed;
    act_alone(t);
    CALL(exit_group, 0);
}

static void fill(long descriptor) {
    CALL(fcntl, descriptor, F_SETFL, O_NONBLOCK);
    for (int i = 0; i < 64 && CALL(write, descriptor, ARENA, ARENA_BYTES) > 0; i++) {}
}

// Takes one more of a resource. Returns a negative number if that fails.
static long take(int resource, long i) {
    static long last;
    int ends[2] = {0};
    char name[] = {'x', 'a' + i % 26, 'a' + i / 26 % 26, 'a' + i / 676 % 26, 'a' + i / 17576 % 26, 0};
    long at = ARENA + (1L << 32), result;
    switch (resource) {
    case 0: return CALL(mmap, at + (i << 20), 1 << 20, PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    case 1: // page tables and areas
        result = CALL(mmap, at + (i << 21), PAGE, PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
        if (result > 0) touch(result, true);
        return result;
    case 2: return CALL(open, "file", O_RDONLY);
    case 3: return spawn(SYS_fork, 0, 0, 0, 0, 0, SYS_pause);
    case 4: return spawn(SYS_clone, CLONE_VM | CLONE_SIGHAND | CLONE_THREAD | CLONE_FILES | CLONE_FS, 0, 0, 0, 0, SYS_pause);
    case 5: return spawn(SYS_vfork, 0, 0, 0, 0, 0, SYS_getpid); // processes that nobody waits for
    case 6: return (result = CALL(pipe, ends)) < 0 ? result : (fill(ends[1]), 0);
    case 7: return (result = CALL(socketpair, AF_UNIX, 1 + i % 2, 0, ends)) < 0 ? result : (fill(ends[1]), 0);
    case 8: return CALL(write, FD_APPEND, ARENA, ARENA_BYTES);
    case 9: return CALL(symlink, "a target", name);
    case 10: return CALL(mkdir, "deep", 0777), CALL(chdir, "deep");
    case 11: return CALL(timer_create, i % 4, 0, ends) ?: CALL(timer_settime, ends[0], 0, ((long[]){0, 1, 0, 1}), 0);
    case 12: return CALL(rt_sigprocmask, SIG_BLOCK, &(long){1L << 39}, 0, 8), CALL(tkill, CALL(gettid, 0), 40);
    case 13: return CALL(semget, IPC_PRIVATE, 32000, 0600);
    case 14: return (result = CALL(msgget, IPC_PRIVATE, 0600)) < 0 ? result : CALL(msgsnd, result, memcpy((void *)ARENA, &(long){1}, 8), 8192, 0);
    case 15: return CALL(fcntl, FD_FILE, F_SETLK, (&(struct flock){F_WRLCK, SEEK_SET, 2 * i, 1, 0}));
    case 16: // a chain of epolls
        result = CALL(epoll_create1, 0);
        CALL(epoll_ctl, result, EPOLL_CTL_ADD, i ? last : FD_EVENT, (&(struct epoll_event){EPOLLIN, {0}}));
        return last = result;
    case 17: { // a chain of sockets, each in the queue of the next
        if ((result = CALL(socketpair, AF_UNIX, SOCK_DGRAM, 0, ends)) < 0) return result;
        long control[] = {CMSG_LEN(4), SOL_SOCKET | (long)SCM_RIGHTS << 32, i ? last : FD_EVENT};
        struct msghdr message = {.msg_iov = &(struct iovec){name, 1}, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};
        result = CALL(sendmsg, ends[0], &message, 0);
        CALL(close, ends[0]), CALL(close, control[2]);
        last = ends[1];
        return result;
    }
    default: return CALL(setxattr, "file", memcpy((char[16]){"user.12345"} + 5, name, 6) - 5, ARENA, 16 * PAGE, 0);
    }
}

void exhaust(struct thread *t) {
    enum { RESOURCES = 19 };
    long most = one_in(t, 10) ? 70000 : 5000;
    if (one_in(t, 2)) CALL(setrlimit, RLIMIT_NOFILE, ((long[]){1 << 20, 1 << 20}));
    for (int kinds = 1 + below(t, 2); kinds > 0; kinds--) {
        int resource = below(t, RESOURCES);
        for (long i = 0; i < most && take(resource, i) >= 0; i++) t->progress->calls++;
    }
}
