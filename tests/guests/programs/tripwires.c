// `program sweep|scatter ROUNDS`: generated code counts in a table of 12 MiB, for 25 signals in each round. 0 rounds: no end.
#include <assert.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

enum { COUNTERS = 3 << 20, SIGNALS = 25 };

// long count(unsigned *table, volatile int *signals_left, unsigned factor, unsigned step)
extern const char code[], code_end[];
__asm__(".section .rodata\n"
        "code: xor %eax, %eax; xor %r8d, %r8d\n"
        "1: imul %edx, %r8d; add %ecx, %r8d; imul $3 << 20, %r8, %r9; shr $32, %r9\n"
        "incl (%rdi,%r9,4); inc %rax; cmpl $0, (%rsi); jg 1b; ret\n"
        "code_end: .text");

static unsigned table[COUNTERS];
static volatile int signals_left;

static void on_alarm(int signal) { signals_left--; }

static long sum(void) {
    long all = 0;
    for (int at = 0; at < COUNTERS; at++) all += table[at];
    return all;
}

// Armed pages must be ordinary ones for the kernel's own writes, and for a copy of the process.
static void write_by_other_ways(void) {
    int ends[2], status;
    assert(pipe(ends) == 0);
    for (int at = 0; at < COUNTERS / 8; at += 1024)
        assert(write(ends[1], table + at, 4) == 4 && read(ends[0], table + at, 4) == 4);
    if (fork() == 0) {
        memset(table + COUNTERS / 2, 1, 1 << 20);
        _exit(0);
    }
    assert(wait(&status) > 0 && status == 0);
}

int main(int words, char **word) {
    void *page = mmap(0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    long (*count)(unsigned *, volatile int *, unsigned, unsigned) = memcpy(page, code, code_end - code);
    int sweeps = !strcmp(word[1], "sweep"), rounds = atoi(word[2]);
    long counted = 0;
    memset(table, 0, sizeof table);
    signal(SIGALRM, on_alarm);
    ualarm(10000, 10000);
    for (int round = 1; !rounds || round <= rounds; round++) {
        signals_left = SIGNALS;
        counted += count(table, &signals_left, sweeps ? 1 : 1664525, sweeps ? 1000 : 1013904223);
        if (round == 2) write_by_other_ways();
        assert(sum() == counted);
    }
    puts("all counted");
}
