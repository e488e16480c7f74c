//! What a stub has in its address space besides the guest's pages: a page of code, and a *slot* that it shares with the
//! hypervisor. The slot has its [`Mailbox`], and behind that the stack for its signals.

use std::mem::offset_of;
use std::ops::Range;

use nix::libc;

use crate::machine::process::physical::{EXTRA_BYTES, Source};
use crate::machine::safepoint::PAGE;

/// The addresses that a process can map. Linux usually keeps the first 64 KiB empty.
pub(crate) const MAPPABLE: Range<u64> = 64 << 10..0x7fff_ffff_f000;
/// The stub's own addresses. No release of our Linux kernel maps anything there.
pub const OWN: Range<u64> = 0x7f00_e000_0000..0x7f00_e000_0000 + PAGE + SLOT_BYTES;
pub const SLOT: u64 = OWN.start + PAGE;
pub const SLOT_BYTES: u64 = 64 << 10;
/// The offsets of the stack in a slot.
pub(crate) const STACK: Range<u64> = 32 << 10..SLOT_BYTES;
/// The most stubs of one machine.
pub(crate) const SLOTS: usize = 64;
/// The most calls in a mailbox.
pub const MOST_CALLS: usize = 512;
/// The offset of the filter's `sock_fprog` in the page of code. Its instructions follow.
pub(crate) const FILTER: usize = 2048;

/// The offset of a slot in [`Source::Extra`].
pub(crate) const fn slot_offset(slot: usize) -> u64 {
    EXTRA_BYTES + slot as u64 * SLOT_BYTES
}

/// A system call that a stub makes for the hypervisor: its number and arguments.
pub type Call = [u64; 7];

/// The stub may write all of this at any time.
#[repr(C)]
pub struct Mailbox {
    /// A futex: 0 while the stub waits.
    pub turn: u32,
    pub signal: u64,
    /// The address of the signal's `ucontext_t`.
    pub context: u64,
    /// The error of the call that has failed, or 0.
    pub error: u64,
    /// Of `fs` and `gs`.
    pub bases: [u64; 2],
    /// Of `ds`, `es`, `fs` and `gs`.
    pub selectors: [u16; 4],
    pub flags: u64,
    /// Not 0: the guest runs after the calls.
    pub resumes: u64,
    pub call_count: u64,
    pub calls: [Call; MOST_CALLS],
}

const _: () = assert!(size_of::<Mailbox>() as u64 <= STACK.start);

/// For `arch_prctl`. With the argument 0, `cpuid` faults.
pub(crate) const ARCH_SET_CPUID: u64 = 0x1012;
const PR_SET_SYSCALL_USER_DISPATCH: u32 = 59;

std::arch::global_asm!(
    include_str!("code.s"),
    address = const OWN.start,
    highest = const MAPPABLE.end,
    slot_bytes = const SLOT_BYTES,
    filter = const FILTER,
    extra_file = const Source::Extra.descriptor(),
    turn = const offset_of!(Mailbox, turn),
    signal = const offset_of!(Mailbox, signal),
    context = const offset_of!(Mailbox, context),
    error = const offset_of!(Mailbox, error),
    bases = const offset_of!(Mailbox, bases),
    selectors = const offset_of!(Mailbox, selectors),
    flags = const offset_of!(Mailbox, flags),
    resumes = const offset_of!(Mailbox, resumes),
    call_count = const offset_of!(Mailbox, call_count),
    calls = const offset_of!(Mailbox, calls),
    exit_group = const libc::SYS_exit_group,
    futex = const libc::SYS_futex,
    mmap = const libc::SYS_mmap,
    mremap = const libc::SYS_mremap,
    munmap = const libc::SYS_munmap,
    prctl = const libc::SYS_prctl,
    rt_sigreturn = const libc::SYS_rt_sigreturn,
    seccomp = const libc::SYS_seccomp,
    futex_wait = const libc::FUTEX_WAIT,
    futex_wake = const libc::FUTEX_WAKE,
    move_to = const libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED,
    read_write = const libc::PROT_READ | libc::PROT_WRITE,
    shared_fixed = const libc::MAP_SHARED | libc::MAP_FIXED,
    user_dispatch = const PR_SET_SYSCALL_USER_DISPATCH,
    set_filter = const libc::SECCOMP_SET_MODE_FILTER,
);

unsafe extern "C" {
    static lockstep_stub_start: u8;
    static lockstep_stub_handler: u8;
    static lockstep_stub_end: u8;
}

/// The stub's code, which begins with its entry.
pub fn code() -> &'static [u8] {
    let (start, end) = (&raw const lockstep_stub_start, &raw const lockstep_stub_end);
    // SAFETY: `code.s` has put read-only bytes between these labels.
    unsafe { std::slice::from_raw_parts(start, end as usize - start as usize) }
}

/// The address of the handler of signals, in a stub.
pub fn handler() -> u64 {
    OWN.start + (&raw const lockstep_stub_handler as u64 - &raw const lockstep_stub_start as u64)
}
