// All code of a stub. It is copied to a page of its own, uses no stack but that of its signals, and has its mailbox in
// the next page. The guest can jump here, so the host's safety depends on nothing after the filter's installation.

.pushsection .rodata.lockstep_stub, "a"
.balign 16
.globl lockstep_stub_start, lockstep_stub_handler, lockstep_stub_end
.hidden lockstep_stub_start, lockstep_stub_handler, lockstep_stub_end

.macro stub_call_or_exit number
    mov eax, \number
    syscall
    test rax, rax
    js .Lstub_exit
.endm

// Leaves the process with only this code and the mailbox, at their address, and confines it. It begins in the first of
// two pages that both have the code. rdi is their address, and rsi the offset of the mailbox in its file.
lockstep_stub_start:
    mov rbx, rdi
    mov rbp, rsi
    xor edi, edi
    mov rsi, rbx
    stub_call_or_exit {munmap}
    lea rdi, [rbx + 2 * 4096]
    mov rsi, {highest}
    sub rsi, rdi
    stub_call_or_exit {munmap}
    lea rdi, [rbx + 4096]
    mov esi, 4096
    mov edx, 4096
    mov r10d, {move_to}
    mov r8, {address}
    stub_call_or_exit {mremap}
    lea rcx, [rip + .Lstub_moved]
    sub rcx, rbx
    add rax, rcx
    jmp rax
.Lstub_moved:
    mov rdi, rbx
    stub_call_or_exit {munmap}
    lea rdi, [rip + lockstep_stub_start + 4096]
    mov esi, {slot_bytes}
    mov edx, {read_write}
    mov r10d, {shared_fixed}
    mov r8d, {extra_file}
    mov r9, rbp
    stub_call_or_exit {mmap}
    // The guest's calls become signals before any filter sees them, if the kernel can do that. An inherited filter might
    // end the process for one, and those of uprobes pass all filters.
    mov edi, {user_dispatch}
    mov esi, 1
    lea rdx, [rip + lockstep_stub_start]
    mov r10d, 4096
    xor r8d, r8d
    mov eax, {prctl}
    syscall
    mov edi, {set_filter}
    xor esi, esi
    lea rdx, [rip + lockstep_stub_start + {filter}]
    stub_call_or_exit {seccomp}
    cpuid                               // one of these two makes the first signal frame
    ud2

.Lstub_exit:
    mov edi, eax
    neg edi
    mov eax, {exit_group}
    syscall

// Every signal comes here. Its frame has the guest's registers, and lies in memory that the hypervisor shares.
lockstep_stub_handler:
    lea rbx, [rip + lockstep_stub_start + 4096]
    mov [rbx + {signal}], rdi
    mov [rbx + {context}], rdx
    rdfsbase rax
    mov [rbx + {bases}], rax
    rdgsbase rax
    mov [rbx + {bases} + 8], rax
    mov word ptr [rbx + {selectors}], ds
    mov word ptr [rbx + {selectors} + 2], es
    mov word ptr [rbx + {selectors} + 4], fs
    mov word ptr [rbx + {selectors} + 6], gs
    mov rbp, [rbx + {selectors}]
    xor eax, eax
.Lstub_hand_over:                       // rax: the error of a call, or 0
    mov [rbx + {error}], rax
    mov dword ptr [rbx + {turn}], 0
    lea rdi, [rbx + {turn}]
    mov esi, {futex_wake}
    mov edx, 1
    mov eax, {futex}
    syscall
    mov esi, {futex_wait}
    xor edx, edx
    xor r10d, r10d
.Lstub_wait:
    cmp dword ptr [rdi], 0
    jne .Lstub_calls
    mov eax, {futex}
    syscall
    jmp .Lstub_wait

.Lstub_calls:                           // each is a number and six arguments
    lea r12, [rbx + {calls}]
    mov r13, [rbx + {call_count}]
.Lstub_next_call:
    dec r13
    js .Lstub_called
    mov rax, [r12]
    mov rdi, [r12 + 8]
    mov rsi, [r12 + 16]
    mov rdx, [r12 + 24]
    mov r10, [r12 + 32]
    mov r8, [r12 + 40]
    mov r9, [r12 + 48]
    add r12, 56
    syscall
    test rax, rax
    jns .Lstub_next_call
    neg rax
    jmp .Lstub_hand_over
.Lstub_called:
    xor eax, eax
    cmp qword ptr [rbx + {resumes}], 0
    je .Lstub_hand_over

    // `rt_sigreturn` restores neither these registers, nor the flags ID and NT.
    cmp rbp, [rbx + {selectors}]
    je .Lstub_bases
    mov ds, word ptr [rbx + {selectors}]
    mov es, word ptr [rbx + {selectors} + 2]
    mov fs, word ptr [rbx + {selectors} + 4]
    mov gs, word ptr [rbx + {selectors} + 6]
.Lstub_bases:
    mov rax, [rbx + {bases}]
    wrfsbase rax
    mov rax, [rbx + {bases} + 8]
    wrgsbase rax
    add rsp, 8
    push qword ptr [rbx + {flags}]
    popfq
    mov eax, {rt_sigreturn}
    syscall
lockstep_stub_end:
.popsection
