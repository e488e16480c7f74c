//! The entry point of system calls.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;

use lockstep_abi::safepoint::{CALLS as SHOW_CALLS, THREADS as SHOW_THREADS};
use lockstep_abi::thread;
use lockstep_runtime::report;
use lockstep_runtime::safepoint::show_event;
use lockstep_runtime::single::Single;

use super::*;
use crate::arch::entry::Registers;
use crate::errno::{Answer, ENOMEM, ENOSYS, Errno};
use crate::memory::{frames, user};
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
    // Calls that wait keep their memory, so many of them could use up the reserve before one ends.
    crate::pressure::relieve();
    let answer = match (seccomp::refusal(registers), CALLS.get(number as usize).copied().flatten()) {
        (Some(result), _) => Ok(result),
        (None, _) if frames::is_exhausted() && crate::process::thread::current().is_ending() => Err(ENOMEM),
        (None, Some(serve)) => serve(registers),
        (None, None) => {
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

/// Reports an unsupported system call.
fn report_unknown(number: u64) {
    let call = syscalls::Sysno::new(number as usize).map_or("unknown", |call| call.name());
    let why = match call {
        "mount" | "umount2" | "pivot_root" | "fsopen" | "open_tree" | "move_mount" => needs_linux("mounts"),
        "setns" => needs_linux("namespaces"),
        _ => String::new(),
    };
    report_once(format!("called unsupported system call {number} ({call}){why}"));
}

/// Reports that the running program has asked for a feature that this kernel leaves to Linux.
pub(super) fn report_missing(features: &str) {
    report_once(format!("was refused{}", needs_linux(features)));
}

fn needs_linux(features: &str) -> String {
    format!(": {features} are not part of lockstep's kernel, and need a stock Linux")
}

/// Reports what the running program did, once for each program.
fn report_once(text: String) {
    static SAID: Single<BTreeSet<String>> = Single::new(BTreeSet::new());
    /// Programs choose the numbers and their names, and must not fill the kernel's memory with them.
    const MOST_REPORTS: usize = 1000;
    let text = format!("linux: {} {text}", user::text(&crate::process::current().program.borrow().name));
    let said = &mut *SAID.borrow_mut();
    if said.len() < MOST_REPORTS && said.insert(text.clone()) {
        report!("{text}");
    }
}
