//! An ELF note with the version of lockstep that this kernel belongs to. A machine's state includes its image, so hosts
//! can read it for as long as the guest lives (`src/hypervisor/status/kernel.rs`).

core::arch::global_asm!(
    ".pushsection .note.lockstep, \"a\", @note",
    ".balign 4",
    // The sizes of the name and of the descriptor; NT_VERSION.
    ".long 9, 3f - 2f, 1",
    ".asciz \"lockstep\"",
    ".balign 4",
    concat!("2: .ascii \"", env!("LOCKSTEP_VERSION"), "\""),
    "3: .balign 4",
    ".popsection",
);
