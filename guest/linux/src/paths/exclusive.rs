//! Keeps programs from opening a file while the kernel compares and rewrites it, which may wait for a disk.

use alloc::collections::BTreeMap;
use alloc::rc::Rc;

use lockstep_runtime::single::Single;

use crate::fs::FileId;
use crate::process::thread;
use crate::sched::{self, WaitQueue};

/// For each file that is held: the number of its thread, and the queue of those that wait for it.
static HELD: Single<BTreeMap<FileId, (u32, Rc<WaitQueue>)>> = Single::new(BTreeMap::new());

/// Only the running thread can open or truncate a file, until this is dropped.
pub struct Exclusive(FileId);

impl Exclusive {
    /// Waits for an earlier holder. What is open already stays usable.
    pub fn new(file: FileId) -> Self {
        wait_for(file);
        HELD.borrow_mut().insert(file, (thread::current().id, Rc::new(WaitQueue::new())));
        Exclusive(file)
    }
}

impl Drop for Exclusive {
    fn drop(&mut self) {
        let held = HELD.borrow_mut().remove(&self.0);
        held.inspect(|(_, waiting)| waiting.wake());
    }
}

/// Waits until no other thread holds the file.
pub fn wait_for(file: FileId) {
    let of_other = || HELD.borrow_mut().get(&file).filter(|(holder, _)| *holder != thread::current().id).cloned();
    while let Some((_, waiting)) = of_other() {
        let is_released = || of_other().is_none_or(|(_, queue)| !Rc::ptr_eq(&queue, &waiting));
        sched::wait_uninterrupted(&waiting, || is_released().then_some(()));
    }
}
