//! Tells the host of incidents: crashes of processes, and changes of the guest's health.

pub use lockstep_abi::incident::Kind;
use lockstep_abi::incident::{NAME_BYTES, Record};
use lockstep_abi::pv::INCIDENT;
use lockstep_runtime::pv;
use lockstep_runtime::single::Single;

use crate::arch::entry::Registers;
use crate::process::thread::Thread;

static RECORD: Single<Record> =
    Single::new(Record { kind: 0, signal: 0, process: 0, thread: 0, registers: 0, program: [0; NAME_BYTES] });

/// Tells the host of an incident of the running thread.
pub fn tell(kind: Kind, thread: &Thread, signal: u32) {
    if !pv::present() {
        return;
    }
    let mut program = [0; NAME_BYTES];
    program.iter_mut().zip(&thread.process.program.borrow().name).for_each(|(to, from)| *to = *from);
    let registers = thread.stack.top() - size_of::<Registers>() as u64;
    let record = &mut *RECORD.borrow_mut();
    *record = Record { kind: kind as u32, signal, process: thread.process.id, thread: thread.id, registers, program };
    pv::write(INCIDENT, lockstep_runtime::memory::physical(&raw const *record as u64));
}

/// Tells of the crash of the running thread's process, unless another of its threads has. The process must still have
/// its memory, so that a debugger can look at it.
pub fn tell_crash(thread: &Thread) {
    if let Some((kind, signal)) = thread.process.untold_crash.take() {
        tell(kind, thread, signal);
    }
}
