// Switches between a program and the kernel. Both run at ring 3, so most switches stay there.
//
// Exceptions enter ring 0. A KVM without hardware virtualisation emulates ring 0 instruction by instruction, so the
// handlers there return at once to the handlers at ring 3. These read what the processor has pushed from the top of
// ring 0's stack, which ring 3 can access.

.set TOP, ring0_stack_top               // below it: ss, rsp, flags, cs, rip, error code

.macro trap_return_to label             // for `iretq`; the code at the label sets the stack pointer
    .quad \label, 0x33, 0x202, 0, 0x2b
.endm

// ---------------------------------------------------------------------------------------------
// Ring 0.

.data
.balign 16
to_page_fault:      trap_return_to page_fault
to_system_call:     trap_return_to system_call_trapped
.irp vector, 0, 1, 3, 6, 11, 12, 13, 16, 17, 19, 32
to_trap_\vector:    trap_return_to trap_\vector
.endr

.text
.globl ring0_breakpoint, ring0_page_fault, ring0_syscall, ring0_timer
.irp vector, 0, 1, 3, 6, 11, 12, 13, 16, 17, 19
.globl ring0_trap_\vector
ring0_trap_\vector:
    mov esp, offset to_trap_\vector
    iretq
.endr

ring0_breakpoint:                       // only the kernel may use the gate
    cmp qword ptr [rsp], offset gate_return
    jne ring0_trap_3
    jmp [gate_table + rax * 8]

ring0_page_fault:
    mov [trap_rax], rax
    mov rax, cr2
    mov esp, offset to_page_fault
    iretq

ring0_timer:                            // the kernel only counts ticks; a program enters the kernel
    cmp qword ptr [rsp], offset stack_guard
    jb 1f
    cmp qword ptr [rsp], offset image_end
    jb irq_timer
1:  inc qword ptr [LOCKSTEP_INTERRUPTS]
    mov esp, offset to_trap_32
    iretq

ring0_syscall:
    mov [program_rsp], rsp
    mov esp, offset to_system_call
    iretq

.bss
.balign 8
trap_rax:       .skip 8
trap_number:    .skip 8
program_rsp:    .skip 8
.globl kernel_stack, fault_address, safepoint_words
kernel_stack:   .skip 8                 // top of the running thread's kernel stack
fault_address:  .skip 8

.data
.balign 4096
safepoint_words:                        // the rewriter's `scratch`; the fourth word is the program's next address
    .skip 4096 - 8
    .quad {scratch_mark}

// ---------------------------------------------------------------------------------------------
// Ring 3. Each entry builds `Registers` on the thread's kernel stack.

.macro save_registers                   // on the stack already: ss, rsp, flags, cs, rip, number
    push rdi
    push rsi
    push rdx
    push rcx
    push rax
    push r8
    push r9
    push r10
    push r11
    push rbx
    push rbp
    push r12
    push r13
    push r14
    push r15
    sub rsp, 264
    .irp r, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15
    movaps [rsp + 16 * \r], xmm\r
    .endr
    test dword ptr [rsp + 408], 0x44000 // the program's flags AC and NT would make the kernel fault
    jz 9f
    push 0x202
    popfq
9:  cld
    xor r11d, r11d                      // it may have undefined flags
    mov rdi, rsp
.endm

.macro restore_registers                // leaves the stack pointer at `number`
    .irp r, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15
    movaps xmm\r, [rsp + 16 * \r]
    .endr
    add rsp, 264
    pop r15
    pop r14
    pop r13
    pop r12
    pop rbp
    pop rbx
    pop r11
    pop r10
    pop r9
    pop r8
    pop rax
    pop rcx
    pop rdx
    pop rsi
    pop rdi
.endm

.text
// From ring 0, for a `syscall` instruction that was not rewritten. The processor has put the return address into rcx,
// and the flags into r11.
system_call_trapped:
    mov rsp, [kernel_stack]
    push 0x2b
    push qword ptr [program_rsp]
    jmp 1f

// A system call: number in rax, return address in rcx. r11 is free. As on Linux, the program gets its flags back, also
// in r11.
.globl system_call_entry
system_call_entry:
    mov r11, rsp
    mov rsp, [kernel_stack]
    push 0x2b
    push r11
    pushfq
    pop r11
1:  and r11d, 0x244cd5                  // those that a program can set; the others may be the host's
    or r11d, 0x202
    push r11
    push 0x33
    push rcx
    push rax
    save_registers
    call {system_call}
    test al, al
    jnz return_to_program
    restore_registers
    mov rcx, [rsp + 8]
    add rsp, 24
    popfq
    mov rsp, [rsp]
    jmp rcx

// Returns to the program with all registers from the `Registers` at the stack pointer.
.globl return_to_program
return_to_program:
    restore_registers
    add rsp, 8
    iretq

.macro entry_from_stub name, handler    // all registers have the program's values
.globl \name
\name:
    mov [program_rsp], rsp
    mov rsp, [kernel_stack]
    push 0x2b
    push qword ptr [program_rsp]
    pushfq
    push 0x33
    push qword ptr [safepoint_words + 24]
    push -1
    save_registers
    call \handler
    jmp return_to_program
.endm
entry_from_stub preempt_entry, {preempt}
entry_from_stub emulation_entry, {emulation}

// A rewritten `cpuid`: the program continues at rbx. rdx is free.
.globl cpuid_entry
cpuid_entry:
    mov rdx, rsp
    mov rsp, [kernel_stack]
    push 0x2b
    push rdx
    pushfq
    push 0x33
    push rbx
    push -1
    save_registers
    call {cpuid}
    jmp return_to_program

page_fault:                             // rax is the address; its own value was saved
    mov [fault_address], rax
    mov qword ptr [trap_number], 14
    jmp trap

.irp vector, 0, 1, 3, 6, 11, 12, 13, 16, 17, 19, 32
trap_\vector:
    mov [trap_rax], rax
    mov qword ptr [trap_number], \vector
    jmp trap
.endr

trap:
    and qword ptr [TOP - 24], ~(1 << 16)    // the resume flag is missing if KVM had to deliver the fault again
    mov rax, [TOP - 40]
    cmp rax, offset text_start
    jb 1f
    cmp rax, offset text_end
    jae 1f
    mov rsp, [TOP - 16]                 // a fault in the kernel: keep its stack and red zone for the report
    sub rsp, 128
    and rsp, -16
    jmp 2f
1:  mov rsp, [kernel_stack]
2:  push qword ptr [TOP - 8]
    push qword ptr [TOP - 16]
    push qword ptr [TOP - 24]
    push qword ptr [TOP - 32]
    push qword ptr [TOP - 40]
    push qword ptr [trap_number]
    mov rax, [trap_rax]
    save_registers
    cmp qword ptr [trap_number], 14
    jne 3f
    test byte ptr [TOP - 48], 16        // after a failed fetch, there is no instruction
    jnz 3f
    mov rdi, [TOP - 40]
    call {modifies_memory}
    add al, al
    or [TOP - 48], al                   // before the processor's own bit for a write leaves a trace
    mov rdi, rsp
3:  mov rsi, [TOP - 48]
    call {trap}
    jmp return_to_program

// extern "C" fn switch_stack(save: *mut u64, to: u64): saves this kernel stack, and returns on the one at `to`.
.globl switch_stack
switch_stack:
    push rbx
    push rbp
    push r12
    push r13
    push r14
    push r15
    mov [rdi], rsp
    mov rsp, rsi
    pop r15
    pop r14
    pop r13
    pop r12
    pop rbp
    pop rbx
    ret
