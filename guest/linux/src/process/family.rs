//! What a process's end, stop or continuation means for its parent, its children and its group.

use alloc::rc::{Rc, Weak};

use linux_raw_sys::general::{
    CLD_CONTINUED, CLD_DUMPED, CLD_EXITED, CLD_KILLED, CLD_STOPPED, SIGCHLD, SIGCONT, SIGHUP,
};

use crate::process::{Process, ids};
use crate::signal::{self, FROM_USER, Sent};

/// The `wait` status of a process that has continued.
pub const CONTINUED: u32 = 0xffff;
/// The bit of a `wait` status that says that the core was dumped.
pub(super) const DUMPED: u32 = 0x80;
/// The low byte of the `wait` status of a stopped process.
const STOPPED: u32 = 0x7f;

/// Converts a `wait` status to `si_code` and `si_status`.
pub fn code_and_status(status: u32) -> (u32, u32) {
    match status & 0xff {
        _ if status == CONTINUED => (CLD_CONTINUED, SIGCONT),
        0 => (CLD_EXITED, status >> 8),
        STOPPED => (CLD_STOPPED, status >> 8),
        signal @ DUMPED.. => (CLD_DUMPED, signal - DUMPED),
        signal => (CLD_KILLED, signal),
    }
}

/// Whether no shell can continue a process group: no member has a parent in another group of the session.
pub fn is_orphaned(group: u32) -> bool {
    !ids::group(group).iter().any(|member| member.status.get().is_none() && member.is_job_of_parent())
}

/// Hangs up on a group with stopped members that has just lost its shell.
fn hang_up_if_orphaned(group: u32) {
    if ids::group(group).iter().any(|member| member.stopped.get()) && is_orphaned(group) {
        signal::send_to_group(group, SIGHUP);
        signal::send_to_group(group, SIGCONT);
    }
}

impl Process {
    /// The process that may wait for it.
    pub fn parent(&self) -> Option<Rc<Process>> {
        self.parent.borrow().upgrade()
    }

    /// The number of its parent. Orphans see the first process, although the kernel waits for them in its place.
    pub fn parent_id(&self) -> u32 {
        self.parent().map_or(if self.is_first() { 0 } else { self.namespace.first.get() }, |parent| parent.id)
    }

    /// Makes it a child of `parent`.
    pub fn adopt(self: &Rc<Self>, parent: &Rc<Process>) {
        self.parent.replace(Rc::downgrade(parent));
        parent.children.borrow_mut().push(self.clone());
    }

    fn is_job_of(&self, other: &Process) -> bool {
        other.group != self.group && other.session == self.session
    }

    fn is_job_of_parent(&self) -> bool {
        self.parent().is_some_and(|parent| self.is_job_of(&parent))
    }

    /// Stops all threads.
    pub fn stop(self: &Rc<Self>, signal: u32) {
        self.stopped.set(true);
        self.threads.borrow().iter().for_each(|thread| thread.interrupt());
        self.tell_news(signal << 8 | STOPPED);
    }

    /// Continues the threads if they are stopped.
    pub fn go_on(self: &Rc<Self>) {
        if self.stopped.replace(false) {
            self.continued.wake();
            self.tell_news(CONTINUED);
        }
    }

    /// Reports a stop or continuation to the parent: with SIGCHLD, and with a `wait` status.
    fn tell_news(&self, status: u32) {
        self.news.set(Some(status));
        let Some(parent) = self.parent() else { return };
        if signal::hears_of_stops(&parent) {
            signal::send_to_process(&parent, Sent::child(self, status, SIGCHLD));
        }
        parent.child_changed.wake();
    }

    /// Reports its end to the parent, and removes it if nobody will wait for it.
    fn tell_end(self: &Rc<Self>, status: u32) {
        let Some(parent) = self.parent() else { return self.forget() };
        let signal = self.exit_signal.get();
        if signal == SIGCHLD && signal::ignores_children(&parent) {
            self.forget();
        }
        // `clone` accepts numbers that are no signals.
        if (1..=signal::LAST).contains(&signal) {
            signal::send_to_process(&parent, Sent::child(self, status, signal));
        }
        parent.child_changed.wake();
    }

    /// Called when it has ended. The nearest subreaper gets its children.
    pub(super) fn leave_family(self: &Rc<Self>, status: u32) {
        let reaper = core::iter::successors(self.parent(), |above| above.parent()).find(|above| above.subreaper.get());
        for orphan in self.children.take() {
            orphan.parent.replace(Weak::new());
            orphan.exit_signal.set(SIGCHLD);
            reaper.iter().for_each(|reaper| orphan.adopt(reaper));
            if let signal @ 1.. = orphan.orphaned_signal.get() {
                signal::send_to_process(&orphan, Sent::by(self, signal, FROM_USER));
            }
            if let Some(status) = orphan.status.get() {
                orphan.tell_end(status);
            }
            if orphan.is_job_of(self) {
                hang_up_if_orphaned(orphan.group.get());
            }
        }
        if self.is_job_of_parent() {
            hang_up_if_orphaned(self.group.get());
        }
        self.tell_end(status);
    }

    /// Removes a process that has ended.
    pub fn forget(&self) {
        if let Some(parent) = self.parent.take().upgrade() {
            parent.children.borrow_mut().retain(|child| child.id != self.id);
        }
        ids::PROCESSES.borrow_mut().remove(&self.id);
    }
}
