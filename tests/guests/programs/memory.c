// Uses a guest's memory in the way that its argument names. See linux_memory.rs.
#define _GNU_SOURCE
#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/personality.h>
#include <sys/resource.h>
#include <sys/sysinfo.h>
#include <sys/wait.h>
#include <unistd.h>

static const long PAGE = 4096, MIB = 1 << 20;
// 1: incq 16(%rdi); dec %rsi; jnz 1b; ret. It passes no safepoints.
static const char counts[] = "\x48\xff\x47\x10\x48\xff\xce\x75\xf7\xc3";

// New memory in which each page begins with its own address.
static char *use(long bytes) {
    char *at = mmap(0, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    assert(at != MAP_FAILED);
    for (char *page = at; page < at + bytes; page += PAGE) {
        assert(!((long *)page)[1]);
        ((long *)page)[0] = ((long *)page)[1] = (long)page;
    }
    return at;
}

static void check(char *at, long bytes) {
    for (char *page = at; page < at + bytes; page += PAGE) assert(*(char **)page == page);
}

static long free_mib(void) {
    struct sysinfo info;
    sysinfo(&info);
    return info.freeram * info.mem_unit / MIB;
}

// The largest process is killed, not the one that asks last. Then files use up the kernel's heap.
static void shortage(void) {
    int ready[2], status;
    long before = free_mib();
    assert(pipe(ready) == 0);
    if (fork() == 0) {
        use((before - 40) * MIB);
        assert(write(ready[1], "", 1) == 1);
        pause();
    }
    assert(read(ready[0], &status, 1) == 1);
    char *own = use(60 * MIB);
    wait(&status);
    printf("the largest process ended with signal %d\n", WTERMSIG(status));
    check(own, 60 * MIB);
    munmap(own, 60 * MIB);
    char name[32], target[4000] = {0};
    memset(target, 'x', sizeof target - 1);
    long count = 0;
    while (sprintf(name, "/tmp/%ld", count), symlink(target, name) == 0) count++;
    printf("creating files ended with %s\n", strerrorname_np(errno));
    while (count--) sprintf(name, "/tmp/%ld", count), assert(unlink(name) == 0);
    assert(free_mib() > before - 4);
}

// Maps a file that is far larger than memory. It has a word at each GiB.
static void volume(void) {
    const long GIB = 1024 * MIB;
    char *at = mmap(0, 8 * GIB, PROT_READ | PROT_WRITE, MAP_SHARED, open("/data/large", O_RDWR), 0);
    assert(at != MAP_FAILED);
    // Another process holds the file system's lock while the kernel reads a page for a system call.
    pid_t other = fork();
    for (int file = creat("/data/other", 0644); other == 0; fsync(file)) assert(write(file, "x", 1) == 1);
    for (long gib = 0; gib < 8; gib++) usleep(1000), assert(write(1, at + gib * GIB, 2) == 2);
    kill(other, SIGKILL);
    at[GIB] = 'w';
    for (long offset = PAGE; offset < 300 * MIB; offset += 16 * PAGE) assert(!((volatile char *)at)[offset]);
    printf("%.2s%.2s\n", at + GIB, at + 2 * GIB);
}

static void addresses(char **words) {
    printf("%p %p %p\n", (void *)words, sbrk(0), (void *)use(PAGE));
    if (!words[2] && personality(ADDR_NO_RANDOMIZE) != -1) execl(words[0], words[0], words[1], "again", NULL);
}

// Each line of input begins a step. The first uses more than the RAM below the kernel, and frees most of it.
static void large(void) {
    printf("%ld GiB\n", (free_mib() + 512) / 1024);
    getchar();
    char *freed = use(300 * MIB), *kept = use(4 * MIB), *code = use(PAGE);
    munmap(freed, 300 * MIB);
    memcpy(code, counts, sizeof counts);
    mprotect(code, PAGE, PROT_READ | PROT_EXEC);
    puts("freed");
    for (long step = 1; getchar() == '\n'; step++) {
        ((void (*)(char *, long))code)(kept, 1 << 28);
        assert(((long *)kept)[2] == step << 28);
        check(kept, 4 * MIB);
        munmap(use(8 * MIB), 8 * MIB);
        puts("checked");
    }
}

// Changes most of its memory, then little of it, then most again, and is preempted.
static void churn(void) {
    char *at = use(40 * MIB), *code = use(PAGE);
    memcpy(code, counts, sizeof counts);
    mprotect(code, PAGE, PROT_READ | PROT_EXEC);
    for (long round = 1; round <= 90; round++) {
        for (long page = 0; page < (round / 30 == 1 ? 1 : 40 * MIB / PAGE); page++) at[page * PAGE + 32] = round;
        munmap(use(MIB), MIB);
        // New or rested code would turn the dirty log on before the long loop.
        ((void (*)(char *, long))code)(at, 1);
        usleep(10000);
    }
    ((void (*)(char *, long))code)(at, 1 << 28);
    printf("%d %ld\n", at[40 * MIB - PAGE + 32], ((long *)at)[2] >> 28);
}

static long faults(void) {
    struct rusage usage;
    getrusage(RUSAGE_SELF, &usage);
    return usage.ru_minflt;
}

// Prints the faults of reading 32 MiB that another process has written, and the pages that one read of a hole fills.
static void shared(void) {
    char *at = mmap(0, 64 * MIB, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    at += -(long)at & (2 * MIB - 1);
    if (!fork()) {
        for (char *page = at; page < at + 32 * MIB; page += PAGE) *(char **)page = page;
        _exit(0);
    }
    wait(0);
    long before = faults();
    for (char *page = at; page < at + 32 * MIB; page += PAGE) assert(*(char **)page == page);
    long count = faults() - before, filled = 0;
    unsigned char in_core[512];
    assert(!at[32 * MIB] && !mincore(at + 32 * MIB, 2 * MIB, in_core));
    for (int page = 0; page < 512; page++) filled += in_core[page] & 1;
    printf("%ld %ld\n", count, filled);
}

// Prints the word that `volume` has changed.
static void word(void) {
    char text[3] = {0};
    assert(pread(open("/data/large", O_RDONLY), text, 2, 1024 * MIB) == 2);
    puts(text);
}

int main(int count, char **words) {
    assert(count > 1);
    setbuf(stdout, 0);
    if (!strcmp(words[1], "shortage")) shortage();
    if (!strcmp(words[1], "volume")) volume();
    if (!strcmp(words[1], "churn")) churn();
    if (!strcmp(words[1], "shared")) shared();
    if (!strcmp(words[1], "word")) word();
    if (!strcmp(words[1], "addresses")) addresses(words);
    if (!strcmp(words[1], "large")) large();
}
