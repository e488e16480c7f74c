//! Interrupts the guest of a vCPU thread from another thread.

use nix::libc;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use nix::time::ClockId;
use nix::unistd::{Pid, getpid, gettid};

use crate::machine::process;

/// Not a real-time signal, because those are queued: a thread that receives them faster than it handles them would make
/// no progress.
pub const KICK: Signal = Signal::SIGUSR1;

extern "C" fn do_nothing(_: i32) {}

/// Lets this process take [`KICK`]. The handler does nothing; the signal itself ends `KVM_RUN`.
pub fn install_handler() -> nix::Result<()> {
    let action = SigAction::new(SigHandler::Handler(do_nothing), SaFlags::empty(), SigSet::empty());
    // SAFETY: the handler accesses nothing.
    unsafe { sigaction(KICK, &action) }.map(drop)
}

/// A thread that runs a guest. It may have ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct GuestThread {
    thread: Pid,
    clock: ClockId,
    /// The processor time that it had used before, for example in a replay.
    earlier_ns: u64,
}

impl GuestThread {
    /// The calling thread.
    pub fn current() -> Self {
        let mut clock = 0;
        // SAFETY: writes one number. It cannot fail for a thread that exists.
        unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &mut clock) };
        let thread = GuestThread { thread: gettid(), clock: ClockId::from_raw(clock), earlier_ns: 0 };
        GuestThread { earlier_ns: thread.used_ns().unwrap_or(0), ..thread }
    }

    /// The processor time that it and its guest's processes have used since [`current`](Self::current), in nanoseconds.
    pub fn used_ns(self) -> Option<u64> {
        let own = std::time::Duration::from(self.clock.now().ok()?);
        Some((own.as_nanos() as u64 + process::used_ns(Some(self.thread))).saturating_sub(self.earlier_ns))
    }

    /// Interrupts its guest, if that runs at this moment.
    pub fn kick(self) {
        // SAFETY: the call has no pointers. It fails if the thread has ended.
        unsafe { libc::syscall(libc::SYS_tgkill, getpid().as_raw(), self.thread.as_raw(), KICK as i32) };
    }
}
