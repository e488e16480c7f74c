// Code that the program copies into new memory, so that the rewriter does not see it.

.section .rodata
.globl generated_start, generated_has_avx, generated_spin, generated_clobber, generated_clock, generated_end
generated_start:

// fn() -> bool. Asks the processor itself: without hardware virtualisation, the host answers. The indirect jump hides
// the question from the kernel.
generated_has_avx:
    push rbx
    lea rax, [rip + 2f]
    jmp rax
2:  mov eax, 1
    cpuid
    pop rbx
    not ecx
    test ecx, 3 << 27                   // OSXSAVE, AVX
    sete al
    movzx eax, al                       // a fault would save the rest of the answer, which may differ between back ends
    xor ecx, ecx
    xor edx, edx
    ret

// fn(shared: &Shared, pattern: u64, has_avx: bool). Keeps the pattern in an x87 and a vector register, spins until
// `stop` is set, and stores both.
generated_spin:
    mov [rdi + 16], rsi
    fild qword ptr [rdi + 16]
    mov qword ptr [rdi + 16], 0
    movq xmm15, rsi
    punpcklqdq xmm15, xmm15
    test dl, dl
    jz 1f
    vinsertf128 ymm15, ymm15, xmm15, 1
1:  inc qword ptr [rdi + 8]
    cmp qword ptr [rdi], 0
    je 1b
    fistp qword ptr [rdi + 16]
    test dl, dl
    jz 2f
    vextractf128 xmm15, ymm15, 1
    vzeroupper
2:  movq qword ptr [rdi + 24], xmm15
    ret

// fn(has_avx: bool). Overwrites these registers.
generated_clobber:
    fninit
    pxor xmm15, xmm15
    test dil, dil
    jz 1f
    vzeroall
1:  ret

// fn() -> u64
generated_clock:
    rdtsc
    shl rdx, 32
    or rax, rdx
    ret
generated_end:

.text
