// Runs the functions that mod.rs appends to this file.
#define _GNU_SOURCE
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <ucontext.h>

#define ASSEMBLY(text) __asm__(".pushsection .text; .intel_syntax noprefix;" text "\n.att_syntax; .popsection");
#define EACH_REGISTER(text) \
    ".set at, 0\n.irp r, rax, rcx, rdx, rbx, rbp, rdi, r8, r11, r12, r15, r14\n" text "; .set at, at + 8\n.endr\n"
#define FUNCTION(index, body) \
    ASSEMBLY(".Lf" #index ": .cfi_startproc;" body "; jmp finish; .cfi_endproc; .section functions, \"a\"; .quad .Lf" #index)

// The registers, the flags, and the red zone.
uint64_t state[11 + 1 + 16], memory[16];
static uint64_t hash;
extern void *const __start_functions[], *const __stop_functions[];

void run(void *function);
ASSEMBLY("run: .cfi_startproc; push rbx; push rbp; push r12; push r13; push r14; push r15; sub rsp, 64; mov [rsp], rdi;"
         "mov rax, [rip + state + 88]; and eax, 0x8d5; push rax; popfq;"
         "lea rsi, [rip + state + 96]; lea rdi, [rsp - 128]; mov ecx, 16; rep movsq;"
         "lea rsi, [rip + memory]; mov r9d, 0; lea r10, [rip + mix]; mov r13, -0x10000000\n"
         EACH_REGISTER("mov \\r, [rip + state + at]")
         "jmp [rsp]; .cfi_endproc; finish: .cfi_startproc\n"
         EACH_REGISTER("mov [rip + state + at], \\r")
         "lea rsi, [rsp - 128]; lea rdi, [rip + state + 96]; mov ecx, 16; rep movsq;"
         "pushfq; pop rax; and eax, 0x8d5; mov [rip + state + 88], rax;"
         "add rsp, 64; pop r15; pop r14; pop r13; pop r12; pop rbp; pop rbx; ret; .cfi_endproc;"
         "mix: .cfi_startproc; adc [rsi + 8], r11; ret; .cfi_endproc; .data; pointer: .quad mix")

static uint64_t add(uint64_t value) {
    hash = (hash ^ value) * 0x9e3779b97f4a7c15 + 1;
    return hash ^= hash >> 29;
}

static void on_fault(int number, siginfo_t *info, void *context) {
    greg_t *registers = ((ucontext_t *)context)->uc_mcontext.gregs;
    for (int index = REG_R8; index <= REG_RIP; index++)
        add(index == REG_RSP ? number : registers[index]);
    add(registers[REG_EFL] & 0x8d5);
    add((uintptr_t)info->si_addr);
    registers[REG_RIP] += 3;
}

int main(void) {
    struct sigaction action = {.sa_sigaction = on_fault, .sa_flags = SA_SIGINFO};
    sigaction(SIGSEGV, &action, 0);
    sigaction(SIGFPE, &action, 0);
    for (long index = 0; index < __stop_functions - __start_functions; index++) {
        hash = index;
        for (int round = 0; round < 4; round++) {
            for (int at = 0; at < 28; at++)
                memory[at % 16] = state[at] = add(0);
            run(__start_functions[index]);
            for (int at = 0; at < 28; at++)
                add(state[at]), add(memory[at % 16]);
        }
        printf("%ld %016lx\n", index, hash);
    }
}
