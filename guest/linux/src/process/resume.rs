//! The way from the kernel back to a program: signals and ticks are handled first.

use lockstep_abi::thread::RETURNS;

use crate::arch::entry::Registers;
use crate::process::thread;
use crate::sched::{self, Task};
use crate::signal;

/// Whether the running thread has signals to handle before it returns to its program.
fn has_signals() -> bool {
    let thread = thread::current();
    thread.interrupted() || thread.blocked_before.get().is_some()
}

/// Handles the running thread's signals before it returns to its program. Returns true if the program must continue
/// with exactly these registers.
///
/// All ticks must be handled when this returns. A safepoint in the program checks for ticks only where a host stops the
/// guest, and a backup stops at other safepoints than its primary.
pub fn leave(registers: &mut Registers) -> bool {
    let mut changed = false;
    loop {
        // Another thread may have taken the signal that interrupted this call; the call must be restarted even then.
        changed |= (has_signals() || signal::is_interrupted(registers)) && signal::deliver(registers);
        sched::check_alarm();
        if !sched::is_slice_over() {
            return changed;
        }
        sched::yield_now();
    }
}

/// Called for a program after a tick, by a safepoint.
pub extern "C" fn preempt(registers: &mut Registers) {
    after_turn(registers, || ());
}

/// Ends the turn of a program after a tick. Calls `on_next_turn` before the program continues.
pub fn after_turn(registers: &mut Registers, on_next_turn: impl FnOnce()) {
    thread::current().is_preempted.set(true);
    sched::yield_now();
    on_next_turn();
    leave(registers);
    returns();
}

/// The kernel returns to the running thread's program, and not from a system call.
pub fn returns() {
    thread::current().stack.show(RETURNS);
}
