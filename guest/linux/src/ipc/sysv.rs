//! What System V's message queues, semaphores and shared memory have in common: keys, identifiers and permissions.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ops::Deref;
use core::sync::atomic::{AtomicU32, Ordering::Relaxed};

use linux_raw_sys::general::{CAP_IPC_OWNER, CAP_SYS_ADMIN};
use lockstep_runtime::single::Single;

use crate::clock;
use crate::errno::{Answer, EACCES, EEXIST, EINVAL, ENOENT, ENOMEM, ENOSPC};
use crate::fs::READ;
use crate::memory::{fallible, frames, user};
use crate::process::credentials;

/// `IPC_PRIVATE`: a new object that has no key.
const PRIVATE: u32 = 0;
/// Flags.
const CREATE: u32 = 0o1000;
const EXCLUSIVE: u32 = 0o2000;
pub const NO_WAIT: u32 = 0o4000;

/// Commands for all kinds of objects.
pub const REMOVE: u32 = 0;
pub const SET: u32 = 1;
const STAT: u32 = 2;
const INFO: u32 = 3;

/// An identifier is an index below this, plus a multiple of it that changes when the indices begin again.
pub const INDICES: u32 = 1 << 15;

/// Seconds since 1970 UTC.
pub fn now_s() -> u64 {
    clock::wall_ns() / 1_000_000_000
}

/// Two fields of 32 bits as one word.
pub fn pair(low: u32, high: u32) -> u64 {
    u64::from(low) | u64::from(high) << 32
}

/// A kind of object.
pub trait Kind: Sized + 'static {
    /// Its number for the command `…_STAT`. `…_INFO` and `…_STAT_ANY` follow.
    const STAT_BY_INDEX: u32;

    /// The fields that follow the permissions in the result of `IPC_STAT`.
    fn status(object: &Object<Self>) -> Vec<u64>;

    /// The result of `IPC_INFO`, or of `…_INFO` if it is given the objects.
    fn info(objects: Option<&[Rc<Object<Self>>]>) -> Vec<u64>;
}

/// An object with its owner.
pub struct Object<T> {
    pub id: u32,
    key: Cell<u32>,
    /// User and group.
    owner: Cell<[u32; 2]>,
    creator: [u32; 2],
    /// Permissions, and flags of its kind.
    pub mode: Cell<u32>,
    /// When it was last changed.
    pub changed_s: Cell<u64>,
    /// Whether it was removed. Calls that wait for it still hold it then.
    pub removed: Cell<bool>,
    body: T,
}

impl<T> Deref for Object<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.body
    }
}

impl<T> Object<T> {
    /// Checks that the running thread has this access: bits of `fs::{READ, WRITE, EXECUTE}`.
    pub fn permit(&self, wanted: u32) -> Answer<()> {
        let (who, [user, group]) = (credentials::current(), self.owner.get());
        let shift = if [user, self.creator[0]].contains(&who.user) {
            6
        } else if who.is_in(group) || who.is_in(self.creator[1]) {
            3
        } else {
            0
        };
        if wanted & !(self.mode.get() >> shift) & 7 == 0 || who.may(CAP_IPC_OWNER) { Ok(()) } else { Err(EACCES) }
    }

    /// Checks that the running thread is its owner or creator, or has this capability.
    pub fn permit_owner(&self, capability: u32) -> Answer<()> {
        let is_owner = [self.owner.get()[0], self.creator[0]].contains(&credentials::current().user);
        if is_owner { Ok(()) } else { credentials::require(capability) }
    }

    /// `IPC_SET`, from the first words of `struct ipc64_perm`.
    pub fn set(&self, [key_and_user, group, mode]: [u64; 3]) -> Answer {
        self.permit_owner(CAP_SYS_ADMIN)?;
        let owner = [(key_and_user >> 32) as u32, group as u32];
        if owner.contains(&u32::MAX) {
            return Err(EINVAL);
        }
        self.owner.set(owner);
        self.mode.update(|old| old & !0o777 | (mode >> 32) as u32 & 0o777);
        self.changed_s.set(now_s());
        Ok(0)
    }

    /// Its line in `/proc/sysvipc`, with the columns of its kind before and after those of the owners.
    pub fn line(&self, before: &[u64], after: &[u64]) -> String {
        let owners = [self.owner.get(), self.creator].concat().into_iter().map(u64::from);
        let columns = before.iter().copied().chain(owners).chain(after.iter().copied());
        let columns: String = columns.map(|column| format!(" {column:10}")).collect();
        format!("{:10} {:10}  {:4o}{columns}\n", self.key.get() as i32, self.id, self.mode.get())
    }
}

/// The objects of one kind.
pub struct Table<T> {
    by_index: Single<BTreeMap<u32, Rc<Object<T>>>>,
    /// The identifiers by key.
    keys: Single<BTreeMap<u32, u32>>,
    next_id: AtomicU32,
}

impl<T: Kind> Table<T> {
    pub const fn new() -> Self {
        Table { by_index: Single::new(BTreeMap::new()), keys: Single::new(BTreeMap::new()), next_id: AtomicU32::new(0) }
    }

    /// All objects, by index.
    pub fn all(&self) -> Vec<Rc<Object<T>>> {
        self.by_index.borrow_mut().values().cloned().collect()
    }

    /// Its file in `/proc/sysvipc`.
    pub fn list(&self, title: &str, line: impl Fn(Rc<Object<T>>) -> String) -> Answer<String> {
        fallible::text(title, self.all().into_iter().map(line))
    }

    fn at(&self, index: u32) -> Answer<Rc<Object<T>>> {
        self.by_index.borrow_mut().get(&(index % INDICES)).cloned().ok_or(EINVAL)
    }

    /// The object with this identifier.
    pub fn find(&self, id: u32) -> Answer<Rc<Object<T>>> {
        self.at(id).and_then(|object| if object.id == id { Ok(object) } else { Err(EINVAL) })
    }

    /// Returns the identifier for a key. An existing object must `fit`; `create` makes a new one, of at most `most`.
    pub fn get(
        &self,
        (key, flags): (u32, u32),
        most: u64,
        fits: impl FnOnce(&T) -> bool,
        create: impl FnOnce() -> Answer<T>,
    ) -> Answer {
        let known = self.keys.borrow_mut().get(&key).copied();
        match known.map(|id| self.find(id)).transpose()? {
            Some(_) if flags & (CREATE | EXCLUSIVE) == CREATE | EXCLUSIVE => return Err(EEXIST),
            Some(object) if !fits(&object) => return Err(EINVAL),
            Some(object) => return object.permit(flags >> 6 | flags >> 3 | flags).map(|()| object.id.into()),
            None if key != PRIVATE && flags & CREATE == 0 => return Err(ENOENT),
            None if !frames::has_room(0) => return Err(ENOMEM),
            None => {}
        }
        let (body, who) = (create()?, credentials::current());
        let by_index = &mut *self.by_index.borrow_mut();
        let ids = (self.next_id.load(Relaxed)..1 << 31).chain(0..);
        let id = ids.take(INDICES as usize).find(|id| !by_index.contains_key(&(id % INDICES)));
        let id = id.filter(|_| (by_index.len() as u64) < most).ok_or(ENOSPC)?;
        self.next_id.store(id + 1, Relaxed);
        if key != PRIVATE {
            self.keys.borrow_mut().insert(key, id);
        }
        let object = Object {
            id,
            key: Cell::new(key),
            owner: Cell::new([who.user, who.group]),
            creator: [who.user, who.group],
            mode: Cell::new(flags & 0o777),
            changed_s: Cell::new(now_s()),
            removed: Cell::new(false),
            body,
        };
        by_index.insert(id % INDICES, Rc::new(object));
        Ok(id.into())
    }

    /// Frees an object's key, if the running thread may remove it. Its identifier stays valid.
    pub fn hide(&self, id: u32) -> Answer<Rc<Object<T>>> {
        let object = self.find(id)?;
        object.permit_owner(CAP_SYS_ADMIN)?;
        self.keys.borrow_mut().remove(&object.key.replace(PRIVATE));
        Ok(object)
    }

    /// Removes an object that is [hidden](Self::hide).
    pub fn remove(&self, object: &Object<T>) {
        self.by_index.borrow_mut().remove(&(object.id % INDICES));
        object.removed.set(true);
    }

    /// Executes the commands that only report. Fails with EINVAL for any other.
    pub fn report(&self, id: u32, command: u32, at: u64) -> Answer {
        let put = |words: Vec<u64>| {
            let bytes: Vec<u8> = words.into_iter().flat_map(u64::to_le_bytes).collect();
            user::put_bytes(at, bytes.len(), &bytes)
        };
        let (usage, any) = (T::STAT_BY_INDEX + 1, T::STAT_BY_INDEX + 2);
        let object = match command {
            _ if (id as i32) < 0 => return Err(EINVAL),
            _ if command == INFO || command == usage => {
                let all = self.all();
                put(T::info((command == usage).then_some(&all)))?;
                return Ok(all.last().map_or(0, |last| last.id % INDICES).into());
            }
            STAT => self.find(id)?,
            _ if command == T::STAT_BY_INDEX || command == any => self.at(id)?,
            _ => return Err(EINVAL),
        };
        object.permit(if command == any { 0 } else { READ })?;
        let ([user, group], creator) = (object.owner.get(), object.creator);
        let owners = [pair(object.key.get(), user), pair(group, creator[0]), pair(creator[1], object.mode.get())];
        put([&owners[..], &[(object.id / INDICES).into(), 0, 0], &T::status(&object)].concat())?;
        Ok(if command == STAT { 0 } else { object.id.into() })
    }
}
