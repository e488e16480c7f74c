// The vDSO: a shared object of one page. C libraries and Go's runtime call it to read the clock without a system call.
// It has only what they need: symbols of one version, with a hash table of one chain.

.set SYMBOLS, 4                         // the first one is undefined

.macro symbol name, code                // `Elf64_Sym`: a global function
    .long \name - vdso_names
    .byte 0x12, 0
    .short 1
    .quad \code - vdso_start, 0
.endm

.section .rodata
.balign 16
.globl vdso_start, vdso_end
vdso_start:
    .ascii "\177ELF"
    .byte 2, 1, 1, 0                    // 64 bits, little endian
    .quad 0
    .short 3, 62                        // a shared object for x86-64
    .long 1
    .quad 0, vdso_segments - vdso_start, 0
    .long 0
    .short 64, 56, 2, 0, 0, 0

vdso_segments:
    .long 1, 5                          // PT_LOAD, to read and execute
    .quad 0, 0, 0, vdso_end - vdso_start, vdso_end - vdso_start, 4096
    .long 2, 4                          // PT_DYNAMIC
    .quad vdso_dynamic - vdso_start, vdso_dynamic - vdso_start, vdso_dynamic - vdso_start
    .quad vdso_symbols - vdso_dynamic, vdso_symbols - vdso_dynamic, 8

vdso_dynamic:
    .quad 4, vdso_hash - vdso_start
    .quad 5, vdso_names - vdso_start
    .quad 6, vdso_symbols - vdso_start
    .quad 10, vdso_code - vdso_names
    .quad 11, 24
    .quad 0x6ffffff0, vdso_versions - vdso_start
    .quad 0x6ffffffc, vdso_version - vdso_start
    .quad 0x6ffffffd, 1
    .quad 0, 0

vdso_symbols:
    .quad 0, 0, 0
    symbol name_clock_gettime, vdso_clock_gettime
    symbol name_gettimeofday, vdso_gettimeofday
    symbol name_time, vdso_time

vdso_hash:                              // one bucket: all symbols, one after the other
    .long 1, SYMBOLS, 1, 0, 2, 3, 0

vdso_versions:                          // of each symbol
    .short 0, 2, 2, 2
vdso_version:                           // `Elf64_Verdef`: number 2, with the hash of its name
    .short 1, 0, 2, 1
    .long 0x3ae75f6, 20, 0
    .long name_version - vdso_names, 0

vdso_names:
    .byte 0
name_version:       .asciz "LINUX_2.6"
name_clock_gettime: .asciz "__vdso_clock_gettime"
name_gettimeofday:  .asciz "__vdso_gettimeofday"
name_time:          .asciz "__vdso_time"

.balign 16
vdso_code:
// Like `clock::now_ns`: the time in rax, the time record's address in r9. A thread that is interrupted here
// begins again. The page has no fixed address, so it accesses the kernel's words by their absolute addresses.
.globl vdso_now, vdso_now_end
vdso_now:
    mov r9d, offset {page}              // the safepoint of `safepoint::before_time`
    mov r8d, {doorbell}
    mov rax, [r9]
    inc rax
    mov [r9], rax
    mov [r9 + {time_read}], rax
    cmp qword ptr [r9 + {is_old}], 0
    jne 1f
    cmp rax, [r9 + {limit}]
    jb 2f
1:  cmp rax, rax
    mov dword ptr [r8], 1
2:  mov r8d, offset {told}
    mov r9d, offset {record}
    mov rax, [r8]
    add rax, {step}
.rept {delay}                           // the next read waits for this one, so the clock cannot run ahead
    imul rax, rax, 1
.endr
    mov rdx, [r9]
    cmp rax, rdx
    cmovb rax, rdx
    mov [r8], rax
vdso_now_end:
    ret

vdso_wall:                              // like `clock::wall_ns_for_program`: the time in rax
    call vdso_now
    add rax, [r9 + 8]
    mov r8d, offset {microsecond}
    mov rdx, rax
    sub rdx, [r8]
    cmp rdx, 1000
    jb 2f
    cmp rdx, 2000
    jae 1f
    cmp qword ptr [r8 + 8], {max_reads}
    ja vdso_wall
1:  mov r9, rax
    xor edx, edx
    mov ecx, 1000
    div rcx
    mov rax, r9
    sub r9, rdx
    mov [r8], r9
    mov qword ptr [r8 + 8], 0
2:  add qword ptr [r8 + 8], 1
    ret

vdso_clock_gettime:                     // edi: the clock, rsi: pointer to the result
    cmp edi, 7
    ja 3f
    mov ecx, edi
    mov edx, 1
    shl edx, cl
    test dl, 0xd2                       // CLOCK_MONOTONIC, _RAW, _COARSE, CLOCK_BOOTTIME
    jnz 1f
    test dl, 0x21                       // CLOCK_REALTIME, _COARSE
    jz 3f
    call vdso_wall
    jmp 2f
1:  call vdso_now
2:  xor edx, edx
    mov ecx, 1000000000
    div rcx
    mov [rsi], rax
    mov [rsi + 8], rdx
    xor eax, eax
    ret
3:  mov eax, 228                        // other clocks: make the system call
    lea rcx, [rip + 4f]
    mov r11d, offset system_call_entry
    jmp r11
4:  ret

vdso_gettimeofday:                      // rdi: pointer to the result or null; rsi: pointer to the time zone or null
    test rdi, rdi
    jz 1f
    call vdso_wall
    xor edx, edx
    mov ecx, 1000000000
    div rcx
    mov [rdi], rax
    mov eax, edx
    xor edx, edx
    mov ecx, 1000
    div ecx
    mov [rdi + 8], rax
1:  test rsi, rsi
    jz 2f
    mov qword ptr [rsi], 0
2:  xor eax, eax
    ret

vdso_time:                              // rdi: pointer to a second copy of the result, or null
    call vdso_now
    add rax, [r9 + 8]
    xor edx, edx
    mov ecx, 1000000000
    div rcx
    test rdi, rdi
    jz 1f
    mov [rdi], rax
1:  ret
vdso_end:
