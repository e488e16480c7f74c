//! Resource limits (`getrlimit(2)`). Each subsystem enforces its own.

use core::cell::Cell;

use linux_raw_sys::general::{
    CAP_SYS_RESOURCE, RLIM_NLIMITS, RLIMIT_CORE, RLIMIT_MEMLOCK, RLIMIT_MSGQUEUE, RLIMIT_NICE, RLIMIT_NOFILE,
    RLIMIT_NPROC, RLIMIT_RTPRIO, RLIMIT_SIGPENDING, RLIMIT_STACK,
};

use crate::errno::{Answer, EINVAL, EPERM};
use crate::process::credentials::may;
use crate::process::{self, thread};

/// No limit.
pub const INFINITE: u64 = u64::MAX;

/// The highest limit of descriptors, even for root.
pub const MOST_FILES: u64 = 1 << 20;

/// The limit in force for the running process. `resource` is one of `RLIMIT_…`.
pub fn soft(resource: u32) -> u64 {
    process::current().limits.soft(resource)
}

/// `struct rlimit`
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    /// The limit in force.
    pub soft: u64,
    /// How far an unprivileged process may raise it.
    pub hard: u64,
}

/// The limits of a process, which its children inherit.
#[derive(Clone, Debug)]
pub struct Limits([Cell<Limit>; RLIM_NLIMITS as usize]);

impl Default for Limits {
    /// The limits with which Linux starts its first process.
    fn default() -> Self {
        let tasks = thread::most() / 2;
        Limits(core::array::from_fn(|resource| {
            let (soft, hard) = match resource as u32 {
                RLIMIT_STACK => (8 << 20, INFINITE),
                RLIMIT_CORE => (0, INFINITE),
                RLIMIT_NPROC | RLIMIT_SIGPENDING => (tasks, tasks),
                RLIMIT_NOFILE => (1024, MOST_FILES),
                RLIMIT_MEMLOCK => (8 << 20, 8 << 20),
                RLIMIT_MSGQUEUE => (819_200, 819_200),
                RLIMIT_NICE | RLIMIT_RTPRIO => (0, 0),
                _ => (INFINITE, INFINITE),
            };
            Cell::new(Limit { soft, hard })
        }))
    }
}

impl Limits {
    /// The limit in force. `resource` is one of `RLIMIT_…`.
    pub fn soft(&self, resource: u32) -> u64 {
        self.0[resource as usize].get().soft
    }

    /// Both limits of a resource that a program names.
    pub fn get(&self, resource: u32) -> Answer<Limit> {
        self.0.get(resource as usize).map(Cell::get).ok_or(EINVAL)
    }

    /// Changes a limit, if the running thread may.
    pub fn set(&self, resource: u32, new: Limit) -> Answer<()> {
        let old = self.get(resource)?;
        if new.soft > new.hard {
            return Err(EINVAL);
        }
        if resource == RLIMIT_NOFILE && new.hard > MOST_FILES || new.hard > old.hard && !may(CAP_SYS_RESOURCE) {
            return Err(EPERM);
        }
        self.0[resource as usize].set(new);
        Ok(())
    }
}
