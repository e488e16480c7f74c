//! Turns a new process into a stub.
//!
//! A guest can take control of its stubs, so these limits are the boundary. A stub's files have only memory and images
//! of its own guest. It can only map them, trap `cpuid`, wait for the hypervisor, and return from a signal.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::NonZero;

use nix::errno::Errno;
use nix::libc::{self, c_long};
use nix::sys::mman::{MapFlags, ProtFlags, mmap_anonymous, mprotect};
use nix::sys::signal::{SigEvent, SigSet, SigevNotify, Signal};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    TargetArch, sock_filter,
};

use super::layout::{self, ARCH_SET_CPUID, FILTER, OWN, SLOT, STACK};
use crate::machine::safepoint::PAGE;

/// Interrupts the guest. Other processes ignore this signal, so it does no harm if a stub's number was used again.
pub const KICK: Signal = Signal::SIGURG;

/// The longest that a stub computes without its hypervisor. So it rests while that is stopped, as after Ctrl-Z.
const MAX_TURN: libc::timespec = libc::timespec { tv_sec: 0, tv_nsec: 250_000_000 };

/// The signals that stop the guest.
const HANDLED: [Signal; 7] =
    [Signal::SIGSEGV, Signal::SIGBUS, Signal::SIGILL, Signal::SIGFPE, Signal::SIGTRAP, Signal::SIGSYS, KICK];

/// The signals that are blocked while the guest runs, one bit each.
pub fn blocked() -> u64 {
    HANDLED.into_iter().fold(u64::MAX, |mask, signal| mask & !(1 << (signal as u32 - 1)))
}

/// The page of code of every stub.
pub struct CodePage([u8; PAGE as usize]);

/// The guest's system calls become signals. The stub's own may be only these; any other ends it.
fn filter() -> BpfProgram {
    let rule = |index, value: i32| {
        let condition = SeccompCondition::new(index, SeccompCmpArgLen::Qword, SeccompCmpOp::Eq, value as u64);
        SeccompRule::new(vec![condition.expect("a call has arguments 0 to 5")]).expect("there is one condition")
    };
    // No anonymous or private memory, which would not count as the guest's.
    let shared = libc::MAP_SHARED | libc::MAP_FIXED;
    let rules = BTreeMap::from([
        (libc::SYS_arch_prctl, vec![rule(0, ARCH_SET_CPUID as i32)]),
        (libc::SYS_futex, vec![rule(1, libc::FUTEX_WAIT), rule(1, libc::FUTEX_WAKE)]),
        (libc::SYS_mmap, vec![rule(3, shared), rule(3, shared | libc::MAP_POPULATE)]),
        (libc::SYS_mprotect, Vec::new()),
        (libc::SYS_munmap, Vec::new()),
        (libc::SYS_rt_sigreturn, Vec::new()),
    ]);
    let own = SeccompFilter::new(rules, SeccompAction::KillProcess, SeccompAction::Allow, TargetArch::x86_64);
    let own: BpfProgram = own.and_then(TryInto::try_into).expect("the rules are constant");

    // seccompiler cannot compare the instruction pointer, which is at offset 8 of `seccomp_data`.
    let statement = |code: u32, k, jt, jf| sock_filter { code: code as u16, jt, jf, k };
    let load = |offset| statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0, 0);
    let skip = |value, if_equal, otherwise| statement(libc::BPF_JMP | libc::BPF_JEQ, value, if_equal, otherwise);
    let mut filter = vec![
        load(12),
        skip((OWN.start >> 32) as u32, 0, 3),
        load(8),
        statement(libc::BPF_ALU | libc::BPF_AND, !(PAGE as u32 - 1), 0, 0),
        skip(OWN.start as u32, 1, 0),
        statement(libc::BPF_RET, libc::SECCOMP_RET_TRAP, 0, 0),
    ];
    filter.extend(own);
    filter
}

impl CodePage {
    pub fn new() -> Self {
        let (mut page, code, filter) = ([0; PAGE as usize], layout::code(), filter());
        page[..FILTER][..code.len()].copy_from_slice(code);
        let mut program = [filter.len() as u64, OWN.start + FILTER as u64 + 16].map(u64::to_le_bytes).concat();
        for sock_filter { code, jt, jf, k } in filter {
            program.extend([&code.to_le_bytes()[..], &[jt, jf], &k.to_le_bytes()].concat());
        }
        page[FILTER..][..program.len()].copy_from_slice(&program);
        CodePage(page)
    }
}

/// Makes a system call whose arguments are numbers, or addresses of what it only reads.
fn call(number: c_long, [first, second, third, fourth]: [u64; 4]) -> nix::Result<()> {
    // SAFETY: the callers' calls write to no memory of this process.
    Errno::result(unsafe { libc::syscall(number, first, second, third, fourth, 0) }).map(drop)
}

/// Makes this process kick itself after each [`MAX_TURN`] of its processor time.
fn start_turn_timer() -> nix::Result<()> {
    let event = SigEvent::new(SigevNotify::SigevSignal { signal: KICK, si_value: 0 }).sigevent();
    let mut timer: libc::c_int = 0;
    // SAFETY: the call reads `event` and writes `timer`. The C library's own function may allocate.
    Errno::result(unsafe {
        libc::syscall(libc::SYS_timer_create, libc::CLOCK_THREAD_CPUTIME_ID, &raw const event, &raw mut timer)
    })?;
    let times = libc::itimerspec { it_interval: MAX_TURN, it_value: MAX_TURN };
    call(libc::SYS_timer_settime, [timer as u64, 0, &raw const times as u64, 0])
}

/// Whether the kernel seals the vDSO of each process. A stub could not unmap it, and its guest would see it.
pub fn is_vdso_sealed() -> bool {
    // SAFETY: reads an entry of the process's auxiliary vector.
    let vdso = unsafe { libc::getauxval(libc::AT_SYSINFO_EHDR) };
    // It has these rights already.
    let rights = (libc::PROT_READ | libc::PROT_EXEC) as u64;
    vdso != 0 && call(libc::SYS_mprotect, [vdso, PAGE, rights, 0]) == Err(Errno::EPERM)
}

/// Continues as the stub with this slot. It does not allocate.
///
/// # Safety
/// The process must have one thread, no `rseq` area, blocked signals, and only the files of a stub. It loses its memory.
pub unsafe fn become_stub(page: &CodePage, slot: usize) -> nix::Result<Infallible> {
    const SA_RESTORER: u64 = 0x0400_0000;
    /// Far from the stub's own addresses, near which the host would put the pages by itself.
    const FIRST_PLACE: usize = 1 << 44;
    let bytes = NonZero::new(2 * PAGE as usize).ok_or(Errno::EINVAL)?;
    // SAFETY: a new mapping, which gets the code twice.
    let pages = unsafe {
        let pages = mmap_anonymous(NonZero::new(FIRST_PLACE), bytes, ProtFlags::PROT_WRITE, MapFlags::MAP_PRIVATE)?;
        (0..2).for_each(|index| pages.cast().add(index).write(page.0));
        mprotect(pages, bytes.get(), ProtFlags::PROT_READ | ProtFlags::PROT_EXEC)?;
        pages.as_ptr() as u64
    };

    // The kernel's own structures, because the C library would add a restorer of its own.
    let stack = [SLOT + STACK.start, 0, STACK.end - STACK.start];
    call(libc::SYS_sigaltstack, [stack.as_ptr() as u64, 0, 0, 0])?;
    let action = [layout::handler(), (libc::SA_SIGINFO | libc::SA_ONSTACK) as u64 | SA_RESTORER, OWN.start, u64::MAX];
    for signal in HANDLED {
        call(libc::SYS_rt_sigaction, [signal as u64, action.as_ptr() as u64, 0, 8])?;
    }
    // The handler makes the calls in its mailbox, which the guest's other stubs can write. So no kick may start it before
    // the filter is there. The hypervisor unblocks the other signals in the first frame.
    SigSet::from_iter([Signal::SIGILL, Signal::SIGSEGV]).thread_unblock()?;
    // The guest also runs without it, if its user may have no more timers.
    let _ = start_turn_timer();
    call(libc::SYS_prctl, [libc::PR_SET_NO_NEW_PRIVS as u64, 1, 0, 0])?;
    call(libc::SYS_prctl, [libc::PR_SET_TSC as u64, libc::PR_TSC_SIGSEGV as u64, 0, 0])?;
    // Not every processor can do this. The first signal shows whether it works.
    let _ = call(libc::SYS_arch_prctl, [ARCH_SET_CPUID, 0, 0, 0]);
    // SAFETY: `code.s` begins with a function of these arguments, which does not return.
    let start: extern "C" fn(u64, u64) -> ! = unsafe { std::mem::transmute(pages) };
    start(pages, layout::slot_offset(slot))
}
