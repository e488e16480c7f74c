// Looks for traces of the rewriter. `exact NAME` prints the same natively and in a guest.
#define _GNU_SOURCE
#include <cpuid.h>
#include <setjmp.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <ucontext.h>

#define FUNCTION(name, text) \
    __asm__(".pushsection .text; .intel_syntax noprefix; .balign 64;" #name ": .cfi_startproc;" text \
            "; .cfi_endproc\n.att_syntax; .popsection")

extern char __executable_start[], etext[];

static void handle(int number, void (*handler)(int, siginfo_t *, void *)) {
    sigaction(number, &(struct sigaction){.sa_sigaction = handler, .sa_flags = SA_SIGINFO}, 0);
}

static greg_t *registers_of(void *context) { return ((ucontext_t *)context)->uc_mcontext.gregs; }

static char *pages(size_t bytes, int protection) { return mmap(0, bytes, protection, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0); }

// The second call has no room for a jump.
long call_with_flags(long flags), trap_with_flags(long flags);
#define RESULT "pushfq; pop rax; cld; and eax, 0xcd5; shl r11, 32; or rax, r11; ret"
FUNCTION(call_with_flags, "push rdi; popfq; mov eax, 110; syscall;" RESULT);
FUNCTION(trap_with_flags, "push rdi; popfq; mov eax, 110; jmp 1f; 1: syscall;" RESULT);

// Makes a system call and spins through some ticks, with the flags for the alignment check and for a nested task.
long spin_with_odd_flags(void);
FUNCTION(spin_with_odd_flags, "push 0x44202; popfq; mov eax, 110; syscall; mov ecx, 200000000;"
         "1: add eax, 1000; dec ecx; jnz 1b; pushfq; pop rax; push 0x202; popfq; and eax, 0x40000; ret");

static void odd_flags(void) { printf("%lx\n", spin_with_odd_flags()); }

static void system_calls(void) {
    for (long flags = 0; flags <= 0xcd5; flags += 0xcd5)
        printf("%lx %lx\n", call_with_flags(flags | 0x202), trap_with_flags(flags | 0x202));
}

// They ask for all components. The second one has no room for a jump.
void save(void *area), save_without_room(void *area);
FUNCTION(save, "mov eax, -1; mov edx, eax; mov ecx, 7; stc; xsave [rdi]; ret");
FUNCTION(save_without_room, "mov eax, -1; mov edx, eax; mov ecx, 8; clc; jmp 1f; 1: xsave [rdi]; ret");
enum { AREA = 32768 };

static void open_area(int number, siginfo_t *info, void *context) {
    greg_t *r = registers_of(context);
    printf("at %llx: %llx %llx %llx %llx\n", r[REG_RIP], r[REG_RAX], r[REG_RCX], r[REG_RDX], r[REG_EFL] & 1);
    mprotect((void *)r[REG_RDI], AREA, PROT_READ | PROT_WRITE);
}

static void xsave(void) {
    unsigned announced, unused;
    __cpuid_count(13, 0, unused, announced, unused, unused);
    handle(SIGSEGV, open_area);
    for (int way = 0; way < 2; way++) {
        char *area = memset(pages(AREA, PROT_READ | PROT_WRITE), 0x55, AREA);
        mprotect(area, AREA, PROT_READ);
        (way ? save_without_room : save)(area);
        size_t end = AREA;
        while (area[end - 1] == 0x55)
            end--;
        printf("within its area: %d, control word %x\n", end <= announced, *(uint16_t *)area);
    }
}

// Spends its time in page faults, so that signals arrive there.
void touch(char *start, char *end);
FUNCTION(touch, "1: mov byte ptr [rdi], 1; add rdi, 0x200000; cmp rdi, rsi; jb 1b; ret");
static volatile int signals, foreign;

static void count(int number, siginfo_t *info, void *context) {
    char *at = (char *)registers_of(context)[REG_RIP];
    signals++;
    foreign += at < __executable_start || at >= etext;
}

static void interrupts(void) {
    handle(SIGALRM, count);
    setitimer(ITIMER_REAL, &(struct itimerval){{0, 2000}, {0, 2000}}, 0);
    while (signals < 100) {
        char *memory = pages(64 << 20, PROT_READ | PROT_WRITE);
        touch(memory, memory + (64 << 20));
        munmap(memory, 64 << 20);
    }
    setitimer(ITIMER_REAL, &(struct itimerval){0}, 0);
    printf("outside of the program: %d\n", foreign);
}

// Byte 9 is the constant's first.
int ten_times(void);
FUNCTION(ten_times, "xor eax, eax; mov ecx, 10; 1: nop; add eax, 1000; dec ecx; jnz 1b; ret");

static void changed_code(void) {
    char *volatile code = (char *)ten_times, *page = (char *)((uintptr_t)code & -4096);
    for (int constant = 1; constant <= 3; constant++) {
        printf("%d\n", ten_times());
        mprotect(page, 4096, PROT_READ | PROT_WRITE | PROT_EXEC);
        if (constant == 2)
            madvise(page, 4096, MADV_DONTNEED);
        memcpy(code + 9, &constant, 4);
        mprotect(page, 4096, PROT_READ | PROT_EXEC);
    }
}

static sigjmp_buf after_fault;

static void describe(int number, siginfo_t *info, void *context) {
    greg_t *r = registers_of(context);
    printf("signal %d, code %d, vector %lld, error %lld\n", number, info->si_code, r[REG_TRAPNO], r[REG_ERR]);
    siglongjmp(after_fault, 1);
}

static void faults(void) {
    static volatile double zero, huge = 1e300;
    volatile char *closed = pages(4096, PROT_NONE), *constant = (char *)"constant";
    handle(SIGSEGV, describe), handle(SIGFPE, describe), handle(SIGILL, describe);
#define TRY(statement) if (!sigsetjmp(after_fault, 1)) { statement; }
    TRY(*closed)
    TRY(*closed = 1)
    TRY(*constant += 1)
    TRY(__builtin_ia32_ldmxcsr(0x1000); zero = huge / zero)
    TRY(__builtin_ia32_ldmxcsr(0x1000); zero = huge * huge)
    TRY(__asm__ volatile(".byte 6, 0"))
    TRY(__asm__ volatile(".byte 7"))
}

int main(int count, char **arguments) {
#define CASE(name) if (!strcmp(arguments[1], #name)) name();
    CASE(system_calls) CASE(odd_flags) CASE(xsave) CASE(interrupts) CASE(changed_code) CASE(faults)
}
