// Arguments of each kind. Most are valid, so that calls get past their first checks.
#include "fuzzer.h"
#include <linux/capability.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/sem.h>
#include <sys/un.h>

// Calls may change and remove these. They lie in the round's directory.
static const char *const NAMES[] = {
    "a", "a", "b", "c", "file", "file", "file", "fifo", "link", "loop", "d", "d/", "d/a", "d/d", "d/d/d", "d/../a",
    "a/b", "link/a", ".", "",
};

// These are only opened and examined.
static const char *const PATHS[] = {
    "/", "/dev/null", "/dev/zero", "/dev/full", "/dev/urandom", "/dev/ptmx", "/dev/pts/0", "/dev/tty", "/dev/fd/8",
    "/dev/fd/10", "/dev/fd/24", "/proc", "/proc/self", "/proc/self/fd", "/proc/self/fd/1", "/proc/self/fd/3",
    "/proc/self/fdinfo/24", "/proc/self/task", "/proc/self/cwd", "/proc/self/maps", "/proc/self/smaps",
    "/proc/self/stat", "/proc/self/status", "/proc/self/limits", "/proc/self/cmdline", "/proc/self/mountinfo",
    "/proc/thread-self/comm", "/proc/meminfo", "/proc/stat", "/proc/locks", "/proc/net/tcp", "/proc/net/unix",
    "/proc/sysvipc/shm", "/proc/sysvipc/sem", "/proc/sysvipc/msg", "/proc/sys/kernel/hostname", "/sys/devices",
    "/proc/self/io", "/proc/self/smaps_rollup", "/proc/diskstats", "/sys/block", "/sys/block/vda/stat",
};

static const char *const WORDS[] = {"user.a", "user.a", "user.b", "user.", "trusted.a", "system.posix_acl_access", "queue", ""};

static long one_of(struct thread *t, const char *const *texts, size_t count) { return (long)texts[below(t, count)]; }

long boundary(struct thread *t) {
    if (one_in(t, 3)) return below(t, 12) - 3;
    long power = 1UL << PICK(t, 7, 8, 12, 15, 16, 20, 30, 31, 32, 40, 47, 62, 63, 63);
    return (one_in(t, 4) ? -(uint64_t)power : (uint64_t)power) + PICK(t, 0, 0, -1, -1, 1, -PAGE);
}

// Nothing, the kernel's image, its map of all memory, the end of the address space, and addresses beyond that.
long bad_address(struct thread *t) {
    return PICK(t, 0, 0, 1, PAGE, 0x7f000000 - 4, 0x7f100000, 0xfee00000, 0x7e8000200000, 0x7ffffffff000,
                0x800000000000, INT64_MIN, INT64_MAX, -PAGE, -8, -1);
}

void *scratch(struct thread *t) { return memset(t->scratch + 2 * PAGE * (t->used++ % SCRATCH_PAGES), 0, 256); }

static long buffer(struct thread *t) {
    if (one_in(t, 12)) return bad_address(t);
    return ARENA + (one_in(t, 12) ? ARENA_BYTES - below(t, 20) : below(t, 48) * PAGE + PICK(t, 0, 0, 8, 1, PAGE - 4));
}

static long length(struct thread *t) {
    return one_in(t, 10) ? boundary(t) : PICK(t, 0, 1, 8, 16, below(t, 300), PAGE, PAGE, 2 * PAGE, 3 * PAGE + 1, 16 * PAGE);
}

static long offset(struct thread *t) { return one_in(t, 5) ? boundary(t) : length(t); }

// A descriptor, mostly one from `first` to `last`.
static long descriptor(struct thread *t, int first, int last) {
    if (one_in(t, 40)) return boundary(t);
    return one_in(t, 4) ? below(t, FD_FIRST_FREE + 8) : first + below(t, last - first + 1);
}

// A process, thread or group near the caller. Never the supervisor, which is process 1.
static long process(struct thread *t) {
    long near = t->progress->process + below(t, 12) - 4;
    if (near < 2) near = 2;
    return PICK(t, 0, 0, t->progress->process, t->progress->thread, near, near, -near, -1, INT32_MAX, INT32_MIN);
}

// Mostly signals that have handlers, so that the workers live for a while.
static long signal_number(struct thread *t) {
    return one_in(t, 8) ? below(t, 68) - 1 : PICK(t, 0, SIGUSR1, SIGALRM, SIGCHLD, SIGCONT, SIGIO, 34, 35, 64);
}

static long flags(struct thread *t, uint64_t known) {
    uint64_t bits = next(&t->random) & known;
    for (int thinned = below(t, 4); thinned > 0; thinned--) bits &= next(&t->random);
    return one_in(t, 30) ? bits | 1UL << below(t, 64) : bits;
}

// Fields of any kind and size.
static long structure(struct thread *t) {
    uint64_t *words = scratch(t);
    for (int i = 0, sparse = 1 + below(t, 4); i < 32; i++) {
        uint64_t pair = below(t, 60) | below(t, 4) << 32;
        words[i] = one_in(t, sparse) ? PICK(t, 1, below(t, 64), pair, boundary(t), buffer(t), length(t)) : 0;
    }
    return (long)words;
}

// Two times, each of seconds and a fraction. Most are short.
static long times(struct thread *t) {
    long *words = scratch(t);
    for (int i = 0; i < 4; i += 2) {
        words[i] = one_in(t, 8) ? boundary(t) : 0;
        words[i + 1] = one_in(t, 8) ? PICK(t, boundary(t), 999999999, 1000000000) : PICK(t, 0, 1, 100, 900, 50000);
    }
    return (long)words;
}

static long vector(struct thread *t) {
    long *words = scratch(t);
    for (int i = 0; i < 8; i += 2) words[i] = buffer(t), words[i + 1] = length(t);
    return (long)words;
}

// A Unix socket, or a port of this guest.
static long socket_address(struct thread *t) {
    void *at = scratch(t);
    uint16_t port = htons(PICK(t, 0, 80, 7000, 7000, 7001, 7002));
    switch (below(t, 5)) {
    case 0:
    case 1: *(struct sockaddr_in *)at = (struct sockaddr_in){AF_INET, port, {htonl(PICK(t, INADDR_LOOPBACK, 0))}, {0}}; break;
    case 2: *(struct sockaddr_in6 *)at = (struct sockaddr_in6){AF_INET6, port, 0, in6addr_loopback, 0}; break;
    case 3: strcpy(((struct sockaddr_un *)at)->sun_path + below(t, 2), (char *)one_of(t, NAMES, COUNT(NAMES))); // fall through
    default: *(sa_family_t *)at = PICK(t, AF_UNIX, AF_UNIX, AF_UNIX, AF_UNSPEC, AF_NETLINK);
    }
    return (long)at;
}

static long message(struct thread *t) {
    struct msghdr *header = scratch(t);
    *header = (struct msghdr){.msg_iov = (void *)vector(t), .msg_iovlen = one_in(t, 20) ? boundary(t) : below(t, 4)};
    if (one_in(t, 3)) header->msg_name = (void *)socket_address(t), header->msg_namelen = argument(t, "Z");
    if (one_in(t, 2)) {
        struct cmsghdr *control = header->msg_control = scratch(t);
        size_t bytes = CMSG_LEN(4 * below(t, 4));
        *control = (struct cmsghdr){one_in(t, 10) ? (size_t)boundary(t) : bytes, argument(t, "J"), PICK(t, 1, 1, 2, 8, 50)};
        for (int i = 0; i < 3; i++) ((int *)CMSG_DATA(control))[i] = argument(t, "d");
        header->msg_controllen = one_in(t, 10) ? (size_t)length(t) : CMSG_ALIGN(bytes);
    }
    return (long)header;
}

static long words(struct thread *t, long a, long b, long c, long d) {
    return (long)memcpy(scratch(t), (long[]){a, b, c, d}, 4 * sizeof(long));
}

// The structures that need more than four words, or fields of their own sizes.
static long list(struct thread *t, char kind) {
    void *at = scratch(t);
    for (int i = 0; i < 8; i++) {
        if (kind == 'W') ((struct pollfd *)at)[i] = (struct pollfd){argument(t, "d"), flags(t, 0x23ff), 0};
        if (kind == 'B') {
            short change = one_in(t, 10) ? boundary(t) : below(t, 4) - 1;
            ((struct sembuf *)at)[i] = (struct sembuf){below(t, 3), change, flags(t, IPC_NOWAIT | SEM_UNDO)};
        }
    }
    return (long)at;
}

static long long_name(struct thread *t) {
    long bytes = PICK(t, 255, 256, PAGE - 1, PAGE);
    char *name = memset(scratch(t), PICK(t, 'n', 'n', 0xff), bytes);
    if (bytes < PAGE) name[bytes] = 0;
    return (long)name;
}

// The kinds that point to something which the call reads.
static long input(struct thread *t, char kind) {
    switch (kind) {
    case 'p': if (one_in(t, 2)) return one_of(t, PATHS, COUNT(PATHS)); // fall through
    case 'n': return one_in(t, 30) ? long_name(t) : one_of(t, NAMES, COUNT(NAMES));
    case 'z': return one_in(t, 30) ? long_name(t) : one_of(t, WORDS, COUNT(WORDS));
    case 't': return times(t);
    case 'v': return vector(t);
    case 'a': return socket_address(t);
    case 'm': return message(t);
    case 'W':
    case 'B': return list(t, kind);
    case 'L': return words(t, length(t), 0, 0, 0);
    case 'O': return one_in(t, 2) ? 0 : words(t, offset(t), 0, 0, 0);
    // struct flock, epoll_event, sigevent, the header of capabilities, stack_t, and the kernel's sigaction
    case 'F': return words(t, below(t, 3) | below(t, 3) << 16, offset(t), offset(t), 0);
    case 'G': return words(t, flags(t, 0xf00023ff), 0, 0, 0);
    case 'e': return words(t, buffer(t), signal_number(t) | PICK(t, 0, 0, 1, 2, 4) << 32, process(t), 0);
    case 'U': return words(t, PICK(t, _LINUX_CAPABILITY_VERSION_1, _LINUX_CAPABILITY_VERSION_3, 0), 0, 0, 0);
    case 'K':
        if (one_in(t, 4)) return words(t, bad_address(t), 0, PICK(t, 2 * PAGE, -1, INT64_MAX) , 0);
        return words(t, (long)t->signal_stack, flags(t, 0x80000003), PICK(t, 0, 2048, SIGNAL_STACK_BYTES), 0);
    case 'h': {
        long function = one_in(t, 8) ? bad_address(t) : PICK(t, 0, 1, (long)handler, (long)handler);
        return words(t, function, flags(t, 0xd8000007) | 0x04000004, (long)restorer, flags(t, -1));
    }
    default: return structure(t);
    }
}

// The hexadecimal or decimal number that follows the letter of a kind.
static uint64_t parameter(const char *kind, int base) {
    uint64_t value = 0;
    while (*++kind > ' ') value = value * base + (*kind > '9' ? *kind - 'a' + 10 : *kind - '0');
    return value;
}

long argument(struct thread *t, const char *kind) {
    switch (*kind) {
    case '?': return argument(t, (char[]){PICK(t, 'd', 'b', 's', 'n', 'l', 'x', 'M'), 0});
    // Numbers: flags out of a mask, a range from 0, a boundary, a length, offsets, the size of a signal set
    case 'f': return flags(t, parameter(kind, 16));
    case 'r': return one_in(t, 30) ? boundary(t) : below(t, parameter(kind, 10) + 1);
    case 'x': return boundary(t);
    case 'l': return length(t);
    case 'o': return offset(t);
    case 'N': return offset(t) & (one_in(t, 10) ? -1 : -PAGE);
    case '8': return one_in(t, 30) ? boundary(t) : 8;
    // Descriptors: any, a new one, a directory, a socket, epoll, a terminal, a timer, a process, a queue, inotify
    case 'd': return one_in(t, 3) ? descriptor(t, FD_FILE, FD_MEMORY) : descriptor(t, 0, FD_FIRST_FREE);
    case 'D': return one_in(t, 8) ? boundary(t) : FD_FIRST_FREE - 2 + below(t, 8);
    case 'A': return one_in(t, 3) ? AT_FDCWD : descriptor(t, FD_DIRECTORY, FD_DIRECTORY);
    case 'S': return descriptor(t, FD_STREAM, FD_NETLINK);
    case 'E': return descriptor(t, FD_EPOLL, FD_EPOLL2);
    case 'Y': return descriptor(t, FD_MASTER, FD_TERMINAL);
    case 'T': return descriptor(t, FD_TIMER, FD_TIMER);
    case 'P': return descriptor(t, FD_PROCESS, FD_PROCESS);
    case 'Q': return descriptor(t, FD_QUEUE, FD_QUEUE);
    case 'I': return descriptor(t, FD_INOTIFY, FD_INOTIFY);
    // Identifiers: a process, a signal, a user, a clock, an object of System V
    case 'i': return process(t);
    case 'g': return signal_number(t);
    case 'u': return PICK(t, 0, 0, 0, 1000, 65534, -1, -1, INT32_MIN);
    case 'c': return one_in(t, 5) ? (long)(~(uint64_t)process(t) << 3) | below(t, 8) : below(t, 13);
    case 'j': return one_in(t, 20) ? boundary(t) : board->objects[parameter(kind, 10)] - one_in(t, 4);
    // Choices: of fcntl, of ioctl, of mmap; a family, a level and the length of an address or option
    case 'C': return PICK(t, 5, 6, 6, 7, 15, 16, 36, 37, 37, 38, 1024 + below(t, 15));
    case 'y': return PICK(t, 0x5401 + below(t, 0x60), 0x5401 + below(t, 0x22), 0x8901 + below(t, 0x48), 0x80045430, 0x40045431, 0x80086601, 0x40086602);
    case 'X': return PICK(t, MAP_SHARED, MAP_PRIVATE) | MAP_FIXED | PICK(t, 0, 0, MAP_ANONYMOUS);
    case 'H': return PICK(t, AF_UNIX, AF_UNIX, AF_INET, AF_INET6, AF_NETLINK);
    case 'J': return PICK(t, SOL_SOCKET, SOL_SOCKET, IPPROTO_IP, IPPROTO_TCP, IPPROTO_UDP, IPPROTO_IPV6);
    case 'Z': return one_in(t, 5) ? length(t) : PICK(t, 4, 4, 8, 16, 16, 28, 110);
    // Addresses: a buffer, pages, a futex
    case 'b': return buffer(t);
    case 'M': return one_in(t, 10) ? bad_address(t) : ARENA + below(t, 80) * PAGE + one_in(t, 30);
    case 'w': return one_in(t, 10) ? buffer(t) : ARENA + below(t, 2) * 32 * PAGE + below(t, 2) * 4;
    default: return one_in(t, 16) ? bad_address(t) : input(t, *kind);
    }
}
