//! `pidfd`: open files that refer to processes. Unlike a process number, they are never reused for another process.

use alloc::rc::Rc;
use core::any::Any;

use linux_raw_sys::general::POLLIN;

use crate::errno::{Answer, EBADF};
use crate::fs::files::File;
use crate::process::Process;
use crate::process::descriptors::Files;
use crate::procfs::ProcNode;
use crate::sched::WaitQueue;

/// A process as an open file. It becomes readable when the process ends.
pub struct ProcessFile(pub Rc<Process>);

impl ProcessFile {
    /// The process for a descriptor, which may also be the process's directory in `/proc`.
    pub fn get(descriptor: u64) -> Answer<Rc<Process>> {
        let open = Files::get(descriptor)?;
        let file = open.file.as_any().downcast_ref::<ProcessFile>().map(|file| file.0.clone());
        let directory = || open.dentry.as_ref()?.node.as_any().downcast_ref::<ProcNode>()?.process();
        file.or_else(directory).ok_or(EBADF)
    }
}

impl File for ProcessFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn label(&self) -> &'static str {
        "[pidfd]"
    }

    fn ready(&self) -> u32 {
        if self.0.status.get().is_some() { POLLIN } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.0.signalled)
    }
}
