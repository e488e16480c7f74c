// A process with a few threads that make random calls.
#include "fuzzer.h"
#include <netinet/in.h>
#include <pthread.h>
#include <sys/ioctl.h>
#include <sys/ipc.h>
#include <sys/stat.h>
#include <ucontext.h>

#define SCRATCH 0x300000000000L
enum { CALLS_PER_THREAD = 400 };

extern char touch_begins[], touch_ends[];

// Reads or writes a byte of the arena, which may not be mapped.
__attribute__((noinline, noclone)) void touch(long address, bool write) {
    __asm__ volatile("touch_begins: cmpb $0, (%0); test %1, %1; jz touch_ends; incb (%0); touch_ends:"
                     : : "r"(address), "r"(write) : "memory", "cc");
}

void handler(int signal, siginfo_t *info, void *context) {
    greg_t *rip = &((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP];
    bool is_fault = signal == SIGSEGV || signal == SIGBUS || signal == SIGILL || signal == SIGFPE;
    if (!is_fault || info->si_code <= 0) return;
    if (*rip < (greg_t)touch_begins || *rip >= (greg_t)touch_ends) CALL(exit_group, 0);
    *rip = (greg_t)touch_ends;
}

__asm__(".globl restorer; restorer: mov $15, %eax; syscall");

void make_call(struct thread *t) {
    struct call unlisted;
    const struct call *call = choose_call(t, &unlisted);
    long a[6] = {0}, count = 0;
    t->used = 0;
    for (const char *kind = call->kinds; *kind; kind += *kind == ' ') {
        a[count++] = argument(t, kind);
        while (*kind > ' ') kind++;
    }
    // Any process may be made the owner of a file, and the supervisor cannot block these signals.
    bool is_lethal = call->number == SYS_fcntl && (int)a[1] == F_SETSIG && ((int)a[2] == SIGKILL || (int)a[2] == SIGSTOP);
    if (is_lethal || board->missing[call->number]) return;
    long result = raw(call->number, a[0], a[1], a[2], a[3], a[4], a[5]);
    t->progress->calls++;
    if (result == -ENOSYS && call == &unlisted) board->missing[call->number] = true;
    if (result < 0) return;
    t->progress->successes++;
    if (call->number == SYS_shmget) board->objects[0] = result;
    if (call->number == SYS_semget) board->objects[1] = result;
    if (call->number == SYS_msgget) board->objects[2] = result;
}

static void *run(void *thread) {
    struct thread *t = thread;
    t->progress->process = CALL(getpid, 0);
    t->progress->thread = CALL(gettid, 0);
    for (int i = 0; i < CALLS_PER_THREAD; i++) {
        if (one_in(t, 60)) stunt(t);
        if (one_in(t, 8)) touch(ARENA + below(t, 80 * PAGE), one_in(t, 2));
        make_call(t);
    }
    t->progress->thread = 0;
    if (one_in(t, 4)) CALL(exit_group, 0);
    return (void *)CALL(exit, 0);
}

// Moves a new descriptor to its place.
static void place(int at, long descriptor) {
    if (descriptor >= 0 && descriptor != at) dup2(descriptor, at), close(descriptor);
}

static void place_pair(int at, int kind) {
    int ends[2];
    if (kind ? socketpair(AF_UNIX, kind, 0, ends) : pipe(ends)) return;
    place(at + 1, ends[1]);
    place(at, ends[0]);
}

static void open_files(void) {
    mkdir("d", 0777), mkfifo("fifo", 0666), symlink("d", "link"), symlink("loop", "loop");
    place(FD_DIRECTORY, open(".", O_RDONLY));
    place(FD_FILE, open("file", O_RDWR | O_CREAT, 0666));
    pwrite(FD_FILE, (void *)ARENA, 5 * PAGE + 100, 0);
    link("file", "a"), mknod("d/a", S_IFREG | 0666, 0);
    place(FD_APPEND, open("file", O_WRONLY | O_APPEND));
    place(FD_MEMORY, memfd_create("memory", MFD_ALLOW_SEALING));
    place(FD_PATH, open("d", O_PATH));
    place(FD_PROC, open("/proc/self/status", O_RDONLY));
    place(FD_ZERO, open("/dev/zero", O_RDWR));
    place(FD_FIFO, open("fifo", O_RDWR | O_NONBLOCK));
    place_pair(FD_PIPE, 0);
}

static void open_sockets(void) {
    place_pair(FD_STREAM, SOCK_STREAM);
    place_pair(FD_DATAGRAM, SOCK_DGRAM);
    place_pair(FD_PACKET, SOCK_SEQPACKET);
    struct sockaddr_in own = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}, {0}};
    socklen_t bytes = sizeof own;
    place(FD_LISTENER, socket(AF_INET, SOCK_STREAM, 0));
    bind(FD_LISTENER, (void *)&own, bytes), listen(FD_LISTENER, 2), getsockname(FD_LISTENER, (void *)&own, &bytes);
    place(FD_TCP, socket(AF_INET, SOCK_STREAM, 0));
    if (!connect(FD_TCP, (void *)&own, bytes)) place(FD_TCP_PEER, accept(FD_LISTENER, 0, 0));
    place(FD_UDP, socket(AF_INET, SOCK_DGRAM, 0));
    bind(FD_UDP, (void *)&own, bytes), connect(FD_UDP, (void *)&own, bytes);
    place(FD_UDP6, socket(AF_INET6, SOCK_DGRAM, 0));
    place(FD_NEW_TCP, socket(AF_INET6, SOCK_STREAM, 0));
    place(FD_NEW_UNIX, socket(AF_UNIX, SOCK_STREAM, 0));
    place(FD_NETLINK, socket(AF_NETLINK, SOCK_RAW, 0));
}

static void open_others(void) {
    place(FD_EPOLL, CALL(epoll_create1, 0));
    place(FD_EPOLL2, CALL(epoll_create1, 0));
    place(FD_EVENT, CALL(eventfd2, 1, 0));
    place(FD_TIMER, CALL(timerfd_create, CLOCK_MONOTONIC, 0));
    place(FD_SIGNAL, CALL(signalfd4, -1, &(long){-1}, 8, 0));
    place(FD_PROCESS, CALL(pidfd_open, getpid(), 0));
    place(FD_QUEUE, CALL(mq_open, "queue", O_RDWR | O_CREAT, 0666, 0));
    place(FD_INOTIFY, CALL(inotify_init1, 0));
    place(FD_MASTER, open("/dev/ptmx", O_RDWR));
    char name[32];
    extern int ptsname_r(int, char *, size_t), unlockpt(int);
    if (!unlockpt(FD_MASTER) && !ptsname_r(FD_MASTER, name, sizeof name)) place(FD_TERMINAL, open(name, O_RDWR));
    CALL(timer_create, CLOCK_MONOTONIC, 0, &(int){0});
    board->objects[0] = CALL(shmget, 1, 4 * PAGE, IPC_CREAT | 0666);
    board->objects[1] = CALL(semget, 1, 3, IPC_CREAT | 0666);
    board->objects[2] = CALL(msgget, 1, IPC_CREAT | 0666);
}

static void *map(long at, long bytes, int sharing) {
    void *mapped = mmap((void *)at, bytes, PROT_READ | PROT_WRITE, sharing | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    if (mapped == MAP_FAILED) _exit(0);
    return mapped;
}

void work(uint64_t seed, struct progress *progress, int fail_interval) {
    static struct thread threads[THREADS];
    // Leave the supervisor's group, session and console.
    setsid();
    close_range(0, ~0U, 0);
    umask(0);
    for (int signal = 1; signal <= 64; signal++)
        CALL(rt_sigaction, signal, ((long[]){(long)handler, 0x04000000 | SA_SIGINFO, (long)restorer, 0}), 0, 8);
    CALL(rt_sigprocmask, SIG_SETMASK, &(long){0}, 0, 8);
    map(ARENA, ARENA_BYTES / 2, MAP_PRIVATE);
    map(ARENA + ARENA_BYTES / 2, ARENA_BYTES / 2, MAP_SHARED);
    for (long i = 0; i < PAGE; i++) ((uint64_t *)ARENA)[PAGE / 8 + i] = next(&seed);
    open_files(), open_sockets(), open_others();
    int count = 1 + next(&seed) % THREADS;
    for (int i = 0; i < count; i++) {
        long at = SCRATCH + ((long)i << 32);
        threads[i] = (struct thread){next(&seed), &progress[i], map(at, 2 * SCRATCH_PAGES * PAGE, MAP_PRIVATE), 0,
                                     map(at + (1L << 31), SIGNAL_STACK_BYTES, MAP_PRIVATE), 0};
        for (int page = 0; page < SCRATCH_PAGES; page++) munmap(threads[i].scratch + (2 * page + 1) * PAGE, PAGE);
    }
    for (board->prepared++; !board->may_begin;) usleep(1000);
    if (fail_interval) set_number("/proc/self/fail-interval", fail_interval);
    if (one_in(threads, 2)) CALL(setresgid, 1000, 1000, 1000), CALL(setresuid, 1000, 1000, 1000);
    for (int i = 1; i < count; i++) pthread_create(&(pthread_t){0}, 0, run, &threads[i]);
    if (one_in(threads, 40)) {
        progress->process = getpid();
        exhaust(threads);
    }
    run(threads);
    __builtin_unreachable();
}
