// Reads the time-stamp counter in each way that the rewriter treats differently.
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define FUNCTION(name, code)                                                                                           \
    uint64_t name(void);                                                                                               \
    __asm__(".intel_syntax noprefix; .text; .p2align 6; " #name ": .cfi_startproc; " code "; .cfi_endproc; .att_syntax")
#define RESULT "shl rdx, 32; or rax, rdx; ret"

FUNCTION(at_start, "rdtsc; " RESULT);
FUNCTION(with_processor, "rdtscp; " RESULT);
FUNCTION(keeps_state, "mov ecx, 0x7fffffff; inc ecx; stc; rdtsc; jnc 1f; jno 1f; add ecx, ecx; jnz 1f; " RESULT "; 1: ud2");
FUNCTION(without_room, "rdtsc; nop; nop; nop; " RESULT);
FUNCTION(for_ever, "1: rdtsc; add rax, 1; jmp 1b");

static void read_in_turn(void) {
    uint64_t (*volatile ways[])(void) = {at_start, with_processor, keeps_state, without_room}, last = 0, backwards = 0;
    for (int round = 0; round < 4000; round++) {
        uint64_t now = ways[round % 4]();
        backwards += now <= last;
        last = now;
    }
    printf("backwards: %lu\n", backwards);
}

static void end(int number) { _exit(0); }

int main(int count, char **words) {
    setbuf(stdout, 0);
    read_in_turn();
    for (int round = 0; round < 1000000; round++)
        at_start();
    struct timespec now;
    uint64_t counter = at_start();
    clock_gettime(CLOCK_MONOTONIC, &now);
    printf("ahead of the clock: %d\n", counter > now.tv_sec * 1000000000 + now.tv_nsec + 3000000);
    // The first byte of an instruction that traps is 06.
    printf("traps: %d %d\n", *(volatile char *)at_start == 6, *(volatile char *)without_room == 6);
    if (count > 1)
        mprotect((void *)((uintptr_t)at_start & -4096), 8192, PROT_READ | PROT_WRITE | PROT_EXEC);
    read_in_turn();
    signal(SIGALRM, end);
    ualarm(50000, 0);
    for_ever();
}
