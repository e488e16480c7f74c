// Large mappings, stacks, limits, locks, advice, and the protection of data.
#include "case.h"
#include <sys/mman.h>
#include <sys/resource.h>
#include <ucontext.h>

enum { MSEAL = 462 };
enum { PAGE = 4096, BOTH = PROT_READ | PROT_WRITE, ANONYMOUS = MAP_PRIVATE | MAP_ANONYMOUS };

static char *pages(long count, int protection, int flags) { return mmap(0, count * PAGE, protection, flags, -1, 0); }

static int limit(int resource, long bytes) { return setrlimit(resource, &(struct rlimit){bytes, bytes}); }

static void exit_with_code(int signal, siginfo_t *info, void *context) {
    (void)context;
    printf("signal %d, code %d\n", signal, info->si_code);
    fflush(stdout);
    _exit(0);
}

// Makes this process print its fault and end.
static void print_fault(void) {
    static char room[1 << 16];
    sigaltstack(&(stack_t){.ss_sp = room, .ss_size = sizeof room}, 0);
    struct sigaction action = {.sa_sigaction = exit_with_code, .sa_flags = SA_SIGINFO | SA_ONSTACK};
    sigaction(SIGSEGV, &action, 0);
    sigaction(SIGBUS, &action, 0);
}

static int recurse(int kibibytes) {
    volatile char frame[1000];
    frame[0] = 0;
    return kibibytes ? recurse(kibibytes - 1) + frame[0] : 0;
}

// A number of KiB in /proc/self/status.
static long status(const char *name) {
    char text[4096] = {0};
    int file = open("/proc/self/status", O_RDONLY);
    read(file, text, sizeof text - 1);
    close(file);
    return atol(strstr(text, name) + strlen(name));
}

static int in_core(void *at) {
    unsigned char found;
    return mincore(at, PAGE, &found) ?: found & 1;
}

// Adds up bytes in a short loop, which the guest moves into a stub. Its second instruction reads them.
int add_bytes(const char *bytes, long count);
extern char reads_byte[];
__asm__(".pushsection .text; add_bytes: .cfi_startproc; xor %eax, %eax\n"
        "1: dec %rsi; reads_byte: add (%rdi,%rsi), %al; test %rsi, %rsi; jnz 1b\n"
        "ret; .cfi_endproc; .popsection");

static void allow_reading(int signal, siginfo_t *info, void *context) {
    (void)signal;
    CASE((char *)((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP] - reads_byte);
    mprotect((void *)((long)info->si_addr & -PAGE), PAGE, PROT_READ);
}

static void sizes(void) {
    char *at;
    WORKS(at = pages(1L << 31, PROT_NONE, ANONYMOUS | MAP_NORESERVE));
    CASE(mprotect(at + (1L << 42), PAGE, BOTH));
    CHILD(CASE(at[1L << 42] = 1));
    CASE(munmap(at, 1L << 43));
    WORKS(at = pages(4096, BOTH, ANONYMOUS));
    long before = status("VmRSS:"), sum = 0;
    for (long page = 0; page < 4096; page++) sum += at[page * PAGE];
    CASE(status("VmRSS:") - before < 4096);
    at[5 * PAGE] = at[6 * PAGE] = 1;
    CASE(sum + at[4 * PAGE] + at[5 * PAGE] + at[6 * PAGE] + at[4000 * PAGE]);
    CASE(munmap(at, 4096 * PAGE));
    CASE((unsigned long)pages(1, BOTH, ANONYMOUS | MAP_32BIT) < 1UL << 31);
    CHILD(limit(RLIMIT_STACK, 1 << 20); CASE(recurse(500)); print_fault(); recurse(2000));
    CHILD(setrlimit(RLIMIT_STACK, &(struct rlimit){16 << 20, RLIM_INFINITY}); CASE(recurse(9000)));
    CHILD(limit(RLIMIT_AS, 64 << 20); WORKS(pages(1 << 14, PROT_NONE, ANONYMOUS)); WORKS(pages(1, BOTH, ANONYMOUS)));
    CHILD(limit(RLIMIT_DATA, 64 << 20); WORKS(pages(1 << 14, BOTH, ANONYMOUS)); WORKS(sbrk(64 << 20));
          WORKS(at = pages(1 << 14, PROT_NONE, ANONYMOUS)); CASE(mprotect(at, 64 << 20, BOTH)));
}

static void files_and_devices(void) {
    char *at, *other;
    int file = open("/dev/zero", O_RDWR);
    WORKS(at = mmap(0, 2 * PAGE, BOTH, MAP_SHARED, file, 0));
    CHILD(at[PAGE] = 5);
    CASE(at[PAGE]);
    WORKS(other = mremap(at, 0, 2 * PAGE, MREMAP_MAYMOVE));
    CASE(other[PAGE]);
    CASE(madvise(at, 2 * PAGE, MADV_REMOVE));
    CASE(other[PAGE]);
    close(file);
    file = open("truncated", O_CREAT | O_RDWR, 0644);
    CASE(mmap(0, PAGE, BOTH, MAP_SHARED_VALIDATE | 1 << 21, file, 0));
    CASE(pwrite(file, "x", 1, PAGE));
    WORKS(at = mmap(0, 2 * PAGE, BOTH, MAP_SHARED, file, 0));
    CASE(at[PAGE]);
    CASE(ftruncate(file, 1));
    CHILD(print_fault(); CASE(at[PAGE]));
    CASE(pwrite(file, "y", 1, PAGE));
    CASE(at[PAGE]);
    CASE(remap_file_pages(at, PAGE, 0, 1, 0));
    CASE(at[0]);
    close(file);
    unlink("truncated");
}

static void locks_and_advice(void) {
    char *at = pages(3, BOTH, ANONYMOUS), *other;
    CASE(in_core(at));
    CASE(mlock2(at, PAGE, MLOCK_ONFAULT));
    CASE(in_core(at));
    CASE(mlock2(at, PAGE, 99));
    CASE(mlock(at + 1, PAGE));
    CASE(in_core(at + PAGE));
    CASE(status("VmLck:"));
    CHILD(CASE(status("VmLck:")));
    CASE(madvise(at, PAGE, MADV_DONTNEED));
    CASE(msync(at, PAGE, MS_INVALIDATE));
    CASE(munlockall());
    CASE(status("VmLck:"));
    CASE(mlockall(MCL_ONFAULT));
    CHILD(CASE(mlockall(MCL_FUTURE)); CASE(in_core(pages(1, BOTH, ANONYMOUS))));
    CHILD(limit(RLIMIT_MEMLOCK, PAGE); setuid(65534); CASE(mlock(at, 2 * PAGE)); CASE(mlock(at, PAGE));
          WORKS(pages(1, BOTH, ANONYMOUS | MAP_LOCKED)); limit(RLIMIT_MEMLOCK, 0); CASE(mlock(at, PAGE)));
    at[0] = at[PAGE] = at[2 * PAGE] = 7;
    CASE(madvise(at, PAGE, MADV_WIPEONFORK));
    CASE(madvise(at + PAGE, PAGE, MADV_DONTFORK));
    CHILD(CASE(at[0]); CASE(in_core(at + PAGE)); CASE(mlock(at + PAGE, 1)); CASE(at[2 * PAGE]));
    CASE(madvise(at, PAGE, MADV_REMOVE));
    CASE(madvise(pages(1, BOTH, MAP_SHARED | MAP_ANONYMOUS), PAGE, MADV_FREE));
    CASE(mincore(at + 1, PAGE, BAD));
    CASE(mincore(at, PAGE, BAD));
    WORKS(other = mremap(at, PAGE, PAGE, MREMAP_MAYMOVE | MREMAP_DONTUNMAP, 0));
    CASE(10 * at[0] + other[0]);
    CASE(mremap(at, PAGE, 2 * PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, at - PAGE));
    CHILD(CASE(syscall(MSEAL, at, PAGE, 0)); CASE(munmap(at, PAGE)); CASE(mprotect(at, PAGE, PROT_NONE)));
    CASE(mprotect(at, PAGE, 0x100));
    CASE(mprotect(at, PAGE, BOTH | PROT_GROWSDOWN));
}

static void protection(void) {
    char on_stack[] = {0xc3}, *at = pages(2, BOTH, ANONYMOUS); // ret
    at[0] = on_stack[0];
    CHILD(print_fault(); ((void (*)(void))on_stack)());
    CHILD(print_fault(); ((void (*)(void))at)());
    CASE(mprotect(at, PAGE, PROT_READ | PROT_EXEC));
    CHILD(print_fault(); ((void (*)(void))at)(); puts("executed"));
    at[PAGE] = 2;
    CASE(mprotect(at, 2 * PAGE, PROT_NONE));
    CHILD(print_fault(); CASE(at[0]));
    CHILD(sigaction(SIGSEGV, &(struct sigaction){.sa_sigaction = allow_reading, .sa_flags = SA_SIGINFO}, 0);
          CASE(add_bytes(at, PAGE + 4)));
}

void mappings(void) {
    sizes();
    files_and_devices();
    locks_and_advice();
    protection();
}
