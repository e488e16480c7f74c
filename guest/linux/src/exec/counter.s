// Like `counter::read`, for a rewritten `rdtsc`. The program continues at rdx, and keeps all but rax and rdx.
// It runs as a copy among the stubs, so it has only absolute addresses.
.pushsection .rodata
.globl counter_routine
counter_routine:
    mov [safepoint_words], rdx
    lahf
    seto al
    mov [safepoint_words + 8], rax
    mov edx, {doorbell}                 // the safepoint of `safepoint::before_time`
    mov rax, [{page}]
    inc rax
    mov [{page}], rax
    mov [{page} + {time_read}], rax
    cmp qword ptr [{page} + {is_old}], 0
    jne 1f
    cmp rax, [{page} + {limit}]
    jb 2f
1:  cmp rax, rax
    mov dword ptr [rdx], 1
2:  mov rdx, [{told}]
    cmp rdx, [{record}]
    cmovb rdx, [{record}]
    mov rax, [{last}]
    add rax, {step}
    cmp rax, rdx
    cmovb rax, rdx
    add rdx, {max_lead}
    cmp rax, rdx
    jb 3f
    sub rax, {step} - 1
3:  mov [{last}], rax
    mov rdx, [LOCKSTEP_INTERRUPTS]      // the loop around it may have no other safepoint
    cmp rdx, [{seen_ticks}]
    je 4f
    mov qword ptr [safepoint_words], offset preempt_entry
4:  mov rax, [safepoint_words + 8]
    add al, 127
    sahf
    mov eax, [{last}]
    mov edx, [{last} + 4]
    jmp [safepoint_words]
.org counter_routine + {bytes}, 0xcc
.popsection
