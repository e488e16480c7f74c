//! Leases (`F_SETLEASE`): the holder gets a signal before another process opens the file, and time to give it up.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::cell::Cell;
use core::sync::atomic::Ordering::Relaxed;

use linux_raw_sys::general::{CAP_LEASE, F_RDLCK, F_UNLCK, F_WRLCK, O_WRONLY, POLL_MSG};
use lockstep_runtime::single::Single;

use super::sigio::Owner;
use crate::clock;
use crate::errno::{Answer, EACCES, EAGAIN, EINVAL};
use crate::fs::files::{Open, Regular};
use crate::fs::users::{self, Purpose};
use crate::fs::{FileId, locks};
use crate::process::credentials;
use crate::sched::{self, WaitQueue};

static LEASES: Single<BTreeMap<FileId, Vec<Weak<Lease>>>> = Single::new(BTreeMap::new());

/// It is attached to the open file of its holder.
struct Lease {
    file: FileId,
    owner: Rc<Owner>,
    descriptor: u64,
    /// `F_RDLCK`, `F_WRLCK`, or `F_UNLCK` after the holder has let the time pass.
    kind: Cell<u32>,
    /// The kind that another process waits for, and until when.
    demand: Cell<Option<(u32, u64)>>,
    changed: Rc<WaitQueue>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut all = LEASES.borrow_mut();
        if let Some(leases) = all.get_mut(&self.file) {
            leases.retain(|lease| lease.strong_count() > 0);
            if leases.is_empty() {
                all.remove(&self.file);
            }
        }
        drop(all);
        self.changed.wake();
    }
}

impl Lease {
    /// The kind now: a demand is met by force when its time has passed.
    fn kind(&self) -> u32 {
        if let Some((kind, _)) = self.demand.get().filter(|(_, end)| clock::now_ns() >= *end) {
            self.kind.set(kind);
            self.demand.set(None);
        }
        self.kind.get()
    }
}

/// `F_GETLEASE`
pub fn get(open: &Open) -> u32 {
    let Some(lease) = open.attached::<Lease>() else { return F_UNLCK };
    let kind = lease.kind();
    lease.demand.get().map_or(kind, |(demanded, _)| demanded)
}

/// `F_SETLEASE`
pub fn set(open: &Open, descriptor: u64, kind: u32) -> Answer {
    let (attributes, who) = (open.attributes(), credentials::current());
    if attributes.user != who.fs_user && !who.may(CAP_LEASE) {
        return Err(EACCES);
    }
    let file = attributes.id();
    let (readers, writers) = (users::count(file, Purpose::Read), users::count(file, Purpose::Write));
    match kind {
        _ if !open.file.as_any().is::<Regular>() => return Err(EINVAL),
        F_UNLCK => return open.detach::<Lease>().map(|_| 0).ok_or(EAGAIN),
        F_RDLCK if writers > 0 || open.permit(O_WRONLY).is_ok() => return Err(EAGAIN),
        F_WRLCK if readers + writers > 1 => return Err(EAGAIN),
        F_RDLCK | F_WRLCK => {}
        _ => return Err(EINVAL),
    }
    let lease = open.attached().unwrap_or_else(|| {
        let (owner, kind, demand) = (Owner::of(open), Cell::new(kind), Cell::new(None));
        let lease = Rc::new(Lease { file, owner, descriptor, kind, demand, changed: Rc::default() });
        LEASES.borrow_mut().entry(file).or_default().push(Rc::downgrade(&lease));
        open.attach(lease)
    });
    lease.owner.claim();
    lease.kind.set(kind);
    lease.demand.set(lease.demand.get().filter(|(demanded, _)| *demanded != kind));
    lease.changed.wake();
    Ok(0)
}

/// Asks the holders of leases to allow an access to a file, and waits until they have. Without `waits`, fails instead.
pub fn break_all(file: FileId, writes: bool, waits: bool) -> Answer<()> {
    let demanded = if writes { F_UNLCK } else { F_RDLCK };
    let is_in_the_way = |lease: &Rc<Lease>| lease.kind() == F_WRLCK || writes && lease.kind() == F_RDLCK;
    loop {
        let all = LEASES.borrow_mut().get(&file).cloned().unwrap_or_default();
        let mut first = None;
        for lease in all.iter().filter_map(Weak::upgrade).filter(is_in_the_way) {
            let end = match lease.demand.get() {
                Some((kind, end)) if kind == F_UNLCK || kind == demanded => end,
                _ => {
                    let end = clock::now_ns() + locks::LEASE_BREAK_S.load(Relaxed) * 1_000_000_000;
                    lease.demand.set(Some((demanded, end)));
                    lease.owner.send(POLL_MSG, lease.descriptor);
                    end
                }
            };
            first = first.or(Some((lease.changed.clone(), end)));
        }
        let Some((changed, end)) = first else { return Ok(()) };
        if !waits {
            return Err(EAGAIN);
        }
        let mut has_waited = false;
        sched::wait(&[&changed], Some(end), || core::mem::replace(&mut has_waited, true).then_some(()))?;
    }
}
