//! The entry point of system calls.

use lockstep_abi::safepoint::{CALLS as SHOW_CALLS, THREADS as SHOW_THREADS};
use lockstep_abi::thread;
use lockstep_runtime::report;
use lockstep_runtime::safepoint::show_event;
use lockstep_runtime::single::Single;

use super::*;
use crate::arch::entry::Registers;
use crate::errno::{Answer, ENOSYS, Errno};
use crate::memory::user;
use crate::process::resume;
use crate::sched;

/// Serves a system call.
type Serve = fn(&mut Registers) -> Answer;

/// More than the highest number.
const COUNT: usize = 470;

macro_rules! system_calls {
    ($($number:literal $name:ident($($argument:ident)*) $serve:path $(, $note:literal)?;)*) => {
        static CALLS: [Option<Serve>; COUNT] = {
            let mut calls: [Option<Serve>; COUNT] = [None; COUNT];
            $(calls[$number] = Some($serve);)*
            calls
        };
    };
}
include!("table.rs");

/// `entry.s` calls this for every system call. Returns true if the program must continue with exactly these registers,
/// and false if it simply returns from its call.
pub extern "C" fn system_call(registers: &mut Registers) -> bool {
    let shown = &raw const *registers as u64;
    let number = registers.number;
    show_event(SHOW_CALLS, shown, thread::BEGINS_CALL, Some(number));
    sched::begin_call();
    let answer = match CALLS.get(number as usize).copied().flatten() {
        Some(serve) => serve(registers),
        None => {
            report_unknown(number);
            Err(ENOSYS)
        }
    };
    // A call that replaces all registers also changes `number`.
    let replaced = registers.number != number;
    if !replaced {
        registers.rax = answer.unwrap_or_else(|Errno(error)| u64::from(error).wrapping_neg());
    }
    show_event(SHOW_CALLS, shown, thread::ENDS_CALL, Some(number));
    crate::pressure::relieve();
    let delivered = resume::leave(registers);
    registers.number = u64::MAX;
    show_event(SHOW_THREADS, shown, thread::RETURNS, None);
    replaced || delivered
}

/// Reports an unsupported system call, once for each program.
fn report_unknown(number: u64) {
    static SAID: Single<alloc::collections::BTreeSet<(u64, alloc::vec::Vec<u8>)>> =
        Single::new(alloc::collections::BTreeSet::new());
    /// Programs choose the numbers and their names, and must not fill the kernel's memory with them.
    const MOST_REPORTS: usize = 1000;
    let name = crate::process::current().program.borrow().name.clone();
    let said = &mut *SAID.borrow_mut();
    if said.len() < MOST_REPORTS && said.insert((number, name.clone())) {
        let call = syscalls::Sysno::new(number as usize).map_or("unknown", |call| call.name());
        report!("linux: {} called unsupported system call {number} ({call})", user::text(&name));
    }
}
