#include "case.h"
#include <setjmp.h>
#include <sys/ipc.h>
#include <sys/mman.h>
#include <sys/shm.h>

static sigjmp_buf back;
static int fault_code;

static void caught(int signal, siginfo_t *info, void *context) {
    (void)context;
    fault_code = info->si_code;
    siglongjmp(back, signal);
}

// Whether a byte can be read or written: 0, or the signal that the access causes.
static int touch(volatile char *at, int write) {
    int signal = sigsetjmp(back, 1);
    if (signal) return signal;
    if (write) *at = 1;
    else (void)*at;
    return 0;
}

// Has a loop, and uses nothing outside of itself.
static int sum(int last) {
    int total = 0;
    for (int number = 1; number <= last; number++) total += number;
    return total;
}

void memory(void) {
    struct sigaction handler = {.sa_sigaction = caught, .sa_flags = SA_SIGINFO}, before[2];
    sigaction(SIGSEGV, &handler, &before[0]);
    sigaction(SIGBUS, &handler, &before[1]);
    const int both = PROT_READ | PROT_WRITE, anonymous = MAP_PRIVATE | MAP_ANONYMOUS;
    char *at, *other;
    int file;
    WORKS(at = mmap(0, 5 * 4096, both, anonymous, -1, 0));
    CASE(mmap(0, 0, both, anonymous, -1, 0));
    CASE(mmap(0, 4096, both, MAP_ANONYMOUS, -1, 0));
    CASE(mmap(0, 4096, both, MAP_PRIVATE, 99, 0));
    CASE(mmap(0, 4096, both, MAP_PRIVATE, -1, 100));
    CASE(mmap((void *)123, 4096, both, anonymous | MAP_FIXED, -1, 0));
    CASE(mmap(at, 4096, both, anonymous | MAP_FIXED_NOREPLACE, -1, 0));
    CASE(mmap(0, 1L << 60, both, anonymous, -1, 0));
    CASE(touch(at, 1));
    CASE(at[4096]);
    CASE(mprotect(at, 4096, PROT_READ));
    CASE(touch(at, 0));
    CASE(touch(at, 1));
    CASE(fault_code);
    CASE(mprotect(at, 4096, PROT_NONE));
    CASE(touch(at, 0));
    CASE(mprotect(at, 4096, both));
    CASE(at[0]);
    CASE(mprotect(at + 1, 4096, both));
    CASE(mprotect(at, 0, both));
    CASE(munmap(at + 4096, 4096));
    CASE(touch(at + 4096, 0));
    CASE(fault_code);
    CASE(mprotect(at, 3 * 4096, both));
    CASE(munmap(at + 1, 4096));
    CASE(munmap(at, 0));
    CASE(munmap(at + 4096, 4096));
    CASE(mmap(at + 4096, 4096, both, anonymous | MAP_FIXED_NOREPLACE, -1, 0) == at + 4096);

    // Changes of the size and the address.
    at[0] = 7;
    WORKS(at = mremap(at, 5 * 4096, 20 * 4096, MREMAP_MAYMOVE));
    CASE(at[0]);
    CASE(at[19 * 4096]);
    CASE(mremap(at, 20 * 4096, 2 * 4096, 0) == at);
    CASE(touch(at + 2 * 4096, 0));
    CASE(mremap(at, 2 * 4096, 0, 0));
    CASE(mremap(at + 1, 4096, 4096, 0));
    CASE(mremap(at, 4096, 4096, 99));
    CASE(mremap((void *)0x10000, 4096, 8192, MREMAP_MAYMOVE));
    WORKS(other = mmap(0, 4 * 4096, PROT_NONE, anonymous, -1, 0));
    CASE(mremap(at, 4096, 4096, MREMAP_MAYMOVE | MREMAP_FIXED, other) == other);
    CASE(other[0]);
    CASE(touch(at, 0));
    CASE(munmap(other, 4 * 4096));

    // Advice that changes what is read.
    WORKS(at = mmap(0, 2 * 4096, both, anonymous, -1, 0));
    at[0] = 3;
    CASE(madvise(at, 4096, MADV_DONTNEED));
    CASE(at[0]);
    CASE(madvise(at, 4096, 12345));
    CASE(madvise(at + 1, 4096, MADV_DONTNEED));
    CASE(madvise(at, 4096, MADV_WILLNEED));
    CASE(msync(at, 4096, MS_SYNC));
    CASE(msync(at, 4096, MS_SYNC | MS_ASYNC));
    CASE(mlock(at, 4096));
    CASE(munlock(at, 4096));
    CASE(munmap(at, 2 * 4096));
    CASE(msync(at, 4096, MS_SYNC));

    // Files.
    CASE(file = open("mapped", O_CREAT | O_RDWR, 0644));
    CASE(write(file, "0123456789", 10));
    WORKS(at = mmap(0, 3 * 4096, both, MAP_SHARED, file, 0));
    CASE(at[3]);
    CASE(at[10]);
    CASE(touch(at + 4096, 0));
    at[3] = 'x';
    char text[11] = {0};
    CASE(pread(file, text, 10, 0));
    TEXT(text);
    CASE(pwrite(file, "y", 1, 4));
    CASE(at[4]);
    WORKS(other = mmap(0, 4096, both, MAP_PRIVATE, file, 0));
    CASE(other[4]);
    other[4] = 'z';
    CASE(at[4]);
    CHILD(at[5] = 'c'; other[5] = 'p');
    CASE(at[5]);
    CASE(other[5]);
    CASE(ftruncate(file, 8192));
    CASE(touch(at + 4096, 1));
    CASE(pread(file, text, 1, 4096));
    CASE(text[0]);
    CASE(msync(at, 3 * 4096, MS_SYNC));
    CASE(close(file));
    CASE(at[5]);
    CASE(munmap(at, 3 * 4096));
    CASE(munmap(other, 4096));
    CASE(file = open("mapped", O_RDONLY));
    CASE(mmap(0, 4096, both, MAP_SHARED, file, 0));
    WORKS(at = mmap(0, 4096, both, MAP_PRIVATE, file, 4096));
    CASE(munmap(at, 4096));
    CASE(mmap(0, 4096, both, MAP_PRIVATE, file, 4095));
    WORKS(at = mmap(0, 4096, PROT_READ, MAP_SHARED, file, 0));
    CASE(mprotect(at, 4096, both));
    CASE(munmap(at, 4096));
    CASE(close(file));
    CASE(unlink("mapped"));

    // Memory that is shared with child processes, and memory that is shared by key.
    int *shared, id;
    WORKS(shared = mmap(0, 4096, both, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
    int own = 1;
    CHILD(*shared = 42; own = 42);
    CASE(*shared);
    CASE(own);
    CASE(munmap(shared, 4096));
    WORKS(id = shmget(IPC_PRIVATE, 5000, IPC_CREAT | 0600));
    CASE(shmget(0x1234567, 100, 0));
    CASE(shmat(id, 0, 0) == (void *)-1);
    WORKS(shared = shmat(id, 0, 0));
    CHILD(*shared = 43);
    CASE(*shared);
    struct shmid_ds found;
    CASE(shmctl(id, IPC_STAT, &found));
    CASE(found.shm_segsz);
    CASE(found.shm_nattch);
    CASE(shmctl(id, IPC_RMID, 0));
    CASE(*shared);
    CASE(shmdt(shared));
    CASE(shmdt(shared));
    CASE(shmctl(id, IPC_STAT, &found));

    // Code of a file, at an address that the program has wished for.
    extern char __executable_start[], etext[];
    char *const wish = (char *)0x200000000;
    int program = open("/proc/self/exe", O_RDONLY);
    char *code = mmap(wish, etext - __executable_start, PROT_READ | PROT_EXEC, MAP_PRIVATE, program, 0x1000);
    close(program);
    CASE(code == wish);
    int (*moved_sum)(int) = (void *)(code + ((char *)sum - __executable_start - 0x1000));
    CHILD(CASE(moved_sum(100)));

    // The heap.
    char *end;
    WORKS(end = sbrk(0));
    WORKS(sbrk(100000));
    CASE(touch(end + 99999, 1));
    WORKS(sbrk(-100000));
    CASE(sbrk(0) == end);
    sigaction(SIGSEGV, &before[0], 0);
    sigaction(SIGBUS, &before[1], 0);
}
