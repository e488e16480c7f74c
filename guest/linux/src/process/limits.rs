//! Resource limits (`getrlimit(2)`). Each subsystem enforces its own.

use alloc::collections::BTreeMap;
use core::cell::Cell;

use linux_raw_sys::general::{
    CAP_SYS_RESOURCE, RLIM_NLIMITS, RLIMIT_CORE, RLIMIT_MEMLOCK, RLIMIT_MSGQUEUE, RLIMIT_NICE, RLIMIT_NOFILE,
    RLIMIT_NPROC, RLIMIT_RTPRIO, RLIMIT_SIGPENDING, RLIMIT_STACK,
};
use lockstep_runtime::single::Single;

use crate::errno::{Answer, EINVAL, EPERM};
use crate::process::credentials::may;
use crate::process::{self, ids};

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
        let tasks = ids::most() / 2;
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

    /// How far an unprivileged process may raise that limit.
    pub fn hard(&self, resource: u32) -> u64 {
        self.0[resource as usize].get().hard
    }

    /// Raises the limit in force, at most to the hard one.
    pub(super) fn raise_soft(&self, resource: u32, by: u64) {
        self.0[resource as usize]
            .update(|limit| Limit { soft: limit.soft.saturating_add(by).min(limit.hard), ..limit });
    }

    /// Both limits of a resource that a program names.
    pub fn get(&self, resource: u32) -> Answer<Limit> {
        self.0.get(resource as usize).map(Cell::get).ok_or(EINVAL)
    }

    /// Sets a limit that the machine's operator has given.
    pub fn impose(&self, resource: u32, Limit { soft, hard }: Limit) {
        let hard = if resource == RLIMIT_NOFILE { hard.min(MOST_FILES) } else { hard };
        self.0.get(resource as usize).inspect(|limit| limit.set(Limit { soft: soft.min(hard), hard }));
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

/// What each user has of the resources that are limited per user.
static CHARGED: Single<BTreeMap<(u32, u32), u64>> = Single::new(BTreeMap::new());

/// How much of a resource all processes of a user have.
pub fn charged(user: u32, resource: u32) -> u64 {
    CHARGED.borrow_mut().get(&(user, resource)).copied().unwrap_or(0)
}

/// An amount of a resource that counts for a user until it is dropped.
pub struct Charge {
    account: (u32, u32),
    amount: u64,
}

impl Charge {
    /// Returns `None` if the user would then have more than `limit`.
    pub fn new(user: u32, resource: u32, amount: u64, limit: u64) -> Option<Self> {
        let sum = charged(user, resource).checked_add(amount).filter(|&sum| sum <= limit)?;
        CHARGED.borrow_mut().insert((user, resource), sum);
        Some(Charge { account: (user, resource), amount })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let all = &mut *CHARGED.borrow_mut();
        if let Some(sum) = all.remove(&self.account).filter(|&sum| sum > self.amount) {
            all.insert(self.account, sum - self.amount);
        }
    }
}
