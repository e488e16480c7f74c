//! Adds up what the processes of a container use.

use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;

use crate::container::Container;
use crate::{clock, sched};

/// The answer to [`USAGE`](lockstep_abi::exec::pod::USAGE).
pub(super) fn measure(container: &Container) -> String {
    sched::account();
    let (now_ns, mut processes) = (clock::now_ns(), container.namespace.processes());
    processes.retain(|process| process.has_program());
    let used = processes.iter().fold(container.namespace.used_by_ended.get(), |sum, it| sum + it.usage.own.get());
    let threads: usize = processes.iter().map(|process| process.threads.borrow().len()).sum();
    // After `vfork`, two processes have one address space.
    let mut spaces = Vec::from_iter(processes.iter().filter_map(|process| process.try_memory()));
    spaces.sort_by_key(Rc::as_ptr);
    spaces.dedup_by_key(|space| Rc::as_ptr(space));
    let memory: u64 = spaces.iter().map(|space| space.borrow().charged_bytes()).sum();
    let written = used.disk.dirtied.saturating_sub(used.disk.cancelled);
    format!("{now_ns} {} {memory} {threads} {} {written}\n", used.ns(), used.disk.read)
}
