// `program PATTERN`: long loops of generated code beside a heap of 32 MiB. Signals, 10 ms apart, end each phase.
#include <assert.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <unistd.h>

enum { PAGES = 8192, PAGE = 4096, WORDS = PAGES * PAGE / 8 };

// Each is `long loop(volatile int *signals_left, long *words, long count)`, and makes at least one pass. `scatter`
// writes `count` times to one of 2,048 pages at random, and only to one line of each, so that any cache holds them.
extern const char spin[], sum[], fill[], scatter[], code_end[];
__asm__(".section .rodata\n"
        "spin: cmpl $0, (%rdi); jg spin; ret\n"
        "sum: xor %eax, %eax; mov %rdx, %rcx\n"
        "1: add -8(%rsi,%rcx,8), %rax; dec %rcx; jnz 1b; cmpl $0, (%rdi); jg sum; ret\n"
        "fill: mov %rdx, %rcx\n"
        "1: .rept 8; imul $1103515245, %rax, %rax; inc %rax; .endr\n"
        "mov %rax, -8(%rsi,%rcx,8); dec %rcx; jnz 1b; cmpl $0, (%rdi); jg fill; ret\n"
        "scatter: imul $1664525, %eax, %eax; add $1013904223, %eax; mov %eax, %ecx; shr $21, %ecx\n"
        "imul $4096 + 64, %ecx, %ecx; incq (%rsi,%rcx); dec %rdx; jnz scatter; ret\n"
        "code_end: .text");

static volatile int signals_left, none;
static volatile long *heap;
static char *code;

static void on_alarm(int signal) { signals_left--; }

static long run(const char *loop, volatile int *left, long count) {
    return ((long (*)(volatile int *, volatile long *, long))(code + (loop - spin)))(left, heap, count);
}

static void count_in_each_page(void) {
    for (int at = 0; at < WORDS; at += PAGE / 8) heap[at]++;
}

// The code is new for the first loop, and has rested before the second.
static void spin_after_writes(void) {
    for (int round = 0; round < 2; round++) {
        for (signals_left = round ? 100 : 1; count_in_each_page(), signals_left > 0;) {}
        signals_left = 5;
        run(spin, &signals_left, 0);
    }
}

// The kernel has time to hide pages, which nothing touches again. The code never rests.
static void number_pages_slowly(void) {
    signals_left = 128;
    for (int page = 0; page < PAGES; page++) {
        heap[page * PAGE / 8] = page;
        do run(spin, &none, 0);
        while (signals_left > 127 - page / 64);
    }
}

static void sum_after_writes(void) {
    number_pages_slowly();
    signals_left = 20;
    assert(run(sum, &signals_left, WORDS) == PAGES * (PAGES - 1L) / 2);
}

static void pass_pages_to_kernel(void) {
    int ends[2];
    number_pages_slowly();
    assert(pipe(ends) == 0);
    for (long page = 0, word; page < PAGES; page += 7) {
        struct iovec first_word = {(long *)heap + page * PAGE / 8, 8};
        assert(writev(ends[1], &first_word, 1) == 8 && read(ends[0], &word, 8) == 8 && word == page);
    }
}

// The code then lies in the heap, in a page that may have been a tripwire.
static void fill_executable_heap(void) {
    count_in_each_page();
    signals_left = 100;
    run(fill, &signals_left, WORDS);
    for (int page = 0; page < 128; page++) {
        code = memcpy((char *)heap + page * PAGE, spin, code_end - spin);
        run(spin, &none, 0);
    }
}

// Each round would end well within a tick by itself.
static void scatter_after_preemption(void) {
    count_in_each_page();
    signals_left = 2;
    run(spin, &signals_left, 0);
    for (int round = 0; round < 2000; round++) run(scatter, &none, 1 << 19);
}

static void read_between_spins(int rounds) {
    count_in_each_page();
    while (rounds--) {
        signals_left = 2;
        run(spin, &signals_left, 0);
        for (int at = 0; at < WORDS; at += PAGE / 8) assert(heap[at] == 1);
    }
}

int main(int words, char **word) {
    int is_executable = !strcmp(word[1], "executable"), flags = MAP_PRIVATE | MAP_ANONYMOUS;
    code = memcpy(mmap(0, PAGE, PROT_READ | PROT_WRITE | PROT_EXEC, flags, -1, 0), spin, code_end - spin);
    heap = mmap(0, 8 * WORDS, PROT_READ | PROT_WRITE | (is_executable ? PROT_EXEC : 0), flags, -1, 0);
    signal(SIGALRM, on_alarm);
    ualarm(10000, 10000);
    if (is_executable) fill_executable_heap();
    else if (!strcmp(word[1], "spin")) spin_after_writes();
    else if (!strcmp(word[1], "sum")) sum_after_writes();
    else if (!strcmp(word[1], "calls")) pass_pages_to_kernel();
    else if (!strcmp(word[1], "scatter")) scatter_after_preemption();
    else read_between_spins(atoi(word[1]));
    puts("done");
}
