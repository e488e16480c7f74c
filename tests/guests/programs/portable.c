// Stores and prints what processors compute differently: approximations, the x87's functions, undefined flags, and the
// saved vector state. It needs no C library, so that its recordings contain only this project's code.
#include <sys/syscall.h>

static long call(long number, long a, long b, long c, long d) {
    register long r10 __asm__("r10") = d, r8 __asm__("r8") = -1, r9 __asm__("r9") = 0;
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9) : "rcx", "r11", "memory");
    return number;
}

// Prints the name, and the bytes as one hexadecimal number.
static void show(const char *name, const void *value, int bytes) {
    char line[64], *end = line;
    while (*name) *end++ = *name++;
    *end++ = ' ';
    for (int digit = 2 * bytes; digit--;) *end++ = "0123456789abcdef"[((char *)value)[digit / 2] >> digit % 2 * 4 & 15];
    *end++ = '\n';
    call(SYS_write, 1, (long)line, end - line, 0);
}

#define SSE(name) { float r = y; __asm__(name " %0, %0" : "+x"(r)); show(name, &r, 4); }
#define UNARY(name, of) { long double r = of; __asm__(name : "+t"(r)); show(name, &r, 10); }
#define PUSHING(name) { long double r, s; __asm__(name : "=t"(r), "=u"(s) : "0"(x)); show(name, &r, 10); show(name, &s, 10); }
#define POPPING(name, of) { long double r; __asm__(name : "=t"(r) : "0"(of), "u"(x) : "st(1)"); show(name, &r, 10); }

__attribute__((noinline)) static void functions(long double x, long double y) {
    SSE("rcpss") SSE("rsqrtss") SSE("rcpps") SSE("rsqrtps")
    UNARY("fsin", x) UNARY("fcos", x) UNARY("f2xm1", x / 16)
    PUSHING("fsincos") PUSHING("fptan")
    POPPING("fpatan", y - 9) POPPING("fyl2x", y) POPPING("fyl2xp1", x / 64)
}

static void on_alarm(int signal) {}
__attribute__((naked)) static void sigreturn(void) { __asm__("mov $15, %eax; syscall"); }

// Ticks, signals, page faults and system calls all meet flags that are undefined.
__attribute__((noinline)) static unsigned long stir(unsigned long value, char *page) {
    static char state[512] __attribute__((aligned(16)));
    for (int round = 0; round < 300000; round++)
        __asm__ volatile("inc %0; bsr %0, %%rcx; rol %%cl, %0; imul $-1640531535, %0; add %0, %1" : "+r"(value), "+m"(*(long *)page) :: "rcx");
    state[42 + value % 6] = 1;
    __asm__ volatile("mov $39, %%eax; imul $77, %0; syscall; fxsave64 %1" : "+r"(value), "+m"(state) :: "rax", "rcx", "r11");
    return value;
}

// Saves and loads the registers as Java's stubs do, after an `imul` that leaves four flags undefined. It keeps the pushed
// flags, and returns its last argument plus the carry.
typedef double Stub(long factor, long *pushed, double value);
extern const char stub[], stub_end[];
__asm__(".pushsection .data; stub: imul %rdi, %rdi; pushf; sub $8, %rsp; sub $128, %rsp\n"
        ".rept 15; mov %rdi, 8(%rsp); .endr\n"
        "sub $520, %rsp; fxsave64 (%rsp); xorps %xmm0, %xmm0; fxrstor64 (%rsp); add $656, %rsp\n"
        "mov (%rsp), %rax; mov %rax, (%rsi); xor %eax, %eax; popf; setc %al; cvtsi2sd %eax, %xmm1; addsd %xmm1, %xmm0\n"
        "ret; stub_end: .popsection");

static double through_generated_stub(double value) {
    static long pushed[64];
    volatile char *page = (char *)call(SYS_mmap, 0, 4096, 7, 0x22);
    for (int at = 0; at < stub_end - stub; at++) page[at] = stub[at];
    for (int shift = 0; shift < 64; shift++) value = ((Stub *)page)(3UL << shift, pushed + shift, value);
    return value;
}

static char *boundary, stored_early;
static void on_fault(int signal) {
    stored_early = boundary[-1];
    call(SYS_mprotect, (long)boundary, 4096, 3, 0);
}

// What a vector store has written into its first page when the second one faults: nothing.
static char split_store(void) {
    long action[] = {(long)on_fault, 0x84000000, (long)sigreturn, 0};
    call(SYS_rt_sigaction, 11, (long)action, 0, 8);
    boundary = (char *)call(SYS_mmap, 0, 8192, 3, 0x22) + 4096;
    call(SYS_mprotect, (long)boundary, 4096, 0, 0);
    __asm__ volatile("pcmpeqb %%xmm0, %%xmm0; movups %%xmm0, -8(%0)" :: "r"(boundary) : "xmm0", "memory");
    return stored_early;
}

int main(void) {
    static char pages[40][4096];
    long action[] = {(long)on_alarm, 0x14000000, (long)sigreturn, 0}, timer[] = {0, 20000, 0, 20000};
    call(SYS_rt_sigaction, 14, (long)action, 0, 8);
    call(SYS_setitimer, 0, (long)timer, 0, 0);
    unsigned long value = through_generated_stub(7 + split_store());
    for (int i = 0; i < 40; i++) {
        functions((i - 20) * 0.7L, i * i * 0.31L + 0.01L);
        value = stir(value, pages[i]);
    }
    show("stirred", &value, 8);
    // Both processes must still have the condition codes of a negative zero.
    unsigned short status;
    __asm__ volatile("fldz; fchs; fxam");
    if (call(SYS_fork, 0, 0, 0, 0)) call(SYS_wait4, -1, 0, 0, 0);
    __asm__ volatile("fnstsw %0" : "=a"(status));
    show("status", &status, 2);
    return call(SYS_exit_group, 0, 0, 0, 0);
}

__attribute__((weak, naked)) void _start(void) { __asm__("call main"); }
