// A fuzzer of system calls. main.c supervises, worker.c makes the calls of calls.c with the arguments of arguments.c,
// and stunts.c does what takes more than one call.
//
// The kernel shares ring 3 with programs, so a worker must never run wild. It lets the kernel write only to memory that
// it does not depend on, and after its start it uses no part of the C library that needs thread-local data.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#define PAGE 4096L
#define COUNT(array) (sizeof(array) / sizeof *(array))

// The memory that calls may write, map and unmap. Nothing else is near it.
#define ARENA 0x200000000000L
#define ARENA_BYTES (64 * PAGE)

enum { WORKERS = 4, THREADS = 3, NUMBERS = 480 };

// The descriptors that a worker opens first. Its calls add more.
enum {
    FD_DIRECTORY, FD_FILE, FD_APPEND, FD_MEMORY, FD_PATH, FD_PROC, FD_ZERO, FD_FIFO, FD_PIPE, FD_PIPE_IN,
    FD_STREAM, FD_STREAM_PEER, FD_DATAGRAM, FD_DATAGRAM_PEER, FD_PACKET, FD_PACKET_PEER, FD_LISTENER, FD_TCP,
    FD_TCP_PEER, FD_UDP, FD_UDP6, FD_NEW_TCP, FD_NEW_UNIX, FD_NETLINK,
    FD_EPOLL, FD_EPOLL2, FD_EVENT, FD_TIMER, FD_SIGNAL, FD_PROCESS, FD_QUEUE, FD_INOTIFY, FD_MASTER, FD_TERMINAL,
    FD_FIRST_FREE,
};

// What the supervisor sees of a thread.
struct progress {
    volatile long process, thread, calls, successes;
};

// Memory that all processes share.
struct board {
    struct progress threads[WORKERS][THREADS];
    // The newest identifiers of shared memory, semaphores and message queues.
    volatile long objects[3];
    // Whether a worker has changed one of the settings.
    volatile bool has_changed_settings;
    // The workers that have opened their files, whether they may make calls, and the rounds with scarce memory.
    _Atomic int prepared, may_begin, squeezes;
    // The calls that the kernel does not have.
    volatile bool missing[NUMBERS];
};
extern struct board *board;

// The files in /proc/sys that root may write, with their values at the start.
extern struct setting {
    char path[96], value[64];
} settings[256];
extern int setting_count;

// A thread of a worker.
struct thread {
    uint64_t random;
    struct progress *progress;
    // Pages for the structures of one call, with a gap after each, and how many are in use.
    char *scratch;
    int used;
    char *signal_stack;
    // The place in the table of calls near which it chooses most of them, so that they build on each other.
    long focus;
};
enum { SCRATCH_PAGES = 16, SIGNAL_STACK_BYTES = 16 * PAGE };

// A system call, and one letter for the kind of each argument (see `argument`).
struct call {
    int number;
    const char *kinds;
};
const struct call *choose_call(struct thread *t, struct call *unlisted);

static inline long raw(long number, long a, long b, long c, long d, long e, long f) {
    register long r10 __asm__("r10") = d, r8 __asm__("r8") = e, r9 __asm__("r9") = f;
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9) : "rcx", "r11", "memory");
    return number;
}
#define SIX(number, a, b, c, d, e, f, ...) raw(number, (long)(a), (long)(b), (long)(c), (long)(d), (long)(e), (long)(f))
// Makes a system call. Errors are negative.
#define CALL(name, ...) SIX(SYS_##name, __VA_ARGS__, 0, 0, 0, 0, 0, 0)

// SplitMix64
static inline uint64_t next(uint64_t *state) {
    uint64_t z = *state += 0x9e3779b97f4a7c15;
    z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9;
    z = (z ^ z >> 27) * 0x94d049bb133111eb;
    return z ^ z >> 31;
}
static inline long below(struct thread *t, long end) { return next(&t->random) % end; }
static inline bool one_in(struct thread *t, long count) { return below(t, count) == 0; }
#define PICK(t, ...) ({ const long choices[] = {__VA_ARGS__}; choices[below(t, COUNT(choices))]; })

// main.c
void set_number(const char *path, long number);

// arguments.c
long argument(struct thread *t, const char *kind);
long boundary(struct thread *t);
long bad_address(struct thread *t);
void *scratch(struct thread *t);

// worker.c
_Noreturn void work(uint64_t seed, struct progress *progress, int fail_interval);
void make_call(struct thread *t);
void handler(int signal, siginfo_t *info, void *context);
void restorer(void);
void touch(long address, bool write);

// stunts.c
void stunt(struct thread *t);
void exhaust(struct thread *t);
