//! Tells listeners what happens to files. Events are the bits of `inotify(7)`.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{IN_DELETE_SELF, IN_ISDIR, IN_MOVE_SELF, IN_MOVED_FROM, IN_MOVED_TO};
use lockstep_runtime::single::Single;

use super::{Dentry, FileId};

/// The limits of `inotify`: events in a queue, and the queues and watches of one user.
pub static MOST_EVENTS: AtomicU64 = AtomicU64::new(16_384);
/// See [`MOST_EVENTS`].
pub static MOST_QUEUES: AtomicU64 = AtomicU64::new(128);
/// See [`MOST_EVENTS`].
pub static MOST_WATCHES: AtomicU64 = AtomicU64::new(65_536);

/// An event of a directory: a file has got another name in it.
pub const RENAMED_WITHIN: u32 = 1 << 28;

/// What has happened to a watched file, or to one in a watched directory.
#[derive(Clone, Copy, Default)]
pub struct Event<'a> {
    pub mask: u32,
    /// The name in the directory; empty for the watched file itself.
    pub name: &'a [u8],
    /// The same in both events of a rename.
    pub cookie: u32,
    /// Whether it has happened through a name that was removed.
    pub unlinked: bool,
}

/// Watches a file.
pub trait Listener {
    /// Called after the event. Must not wait.
    fn hear(self: Rc<Self>, event: Event);
}

static LISTENERS: Single<BTreeMap<FileId, Vec<Weak<dyn Listener>>>> = Single::new(BTreeMap::new());

/// A field of a listener, which removes it from the table when it is dropped.
pub struct Subscription(FileId);

impl Subscription {
    /// Makes a listener hear the events of a file.
    pub fn new(file: FileId, listener: Weak<dyn Listener>) -> Self {
        LISTENERS.borrow_mut().entry(file).or_default().push(listener);
        Subscription(file)
    }

    /// The watched file.
    pub fn file(&self) -> FileId {
        self.0
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let all = &mut *LISTENERS.borrow_mut();
        let Some(listeners) = all.get_mut(&self.0) else { return };
        listeners.retain(|listener| listener.strong_count() > 0);
        if listeners.is_empty() {
            all.remove(&self.0);
        }
    }
}

fn tell(file: &Dentry, event: Event) {
    let listeners = LISTENERS.borrow_mut().get(&file.node.attributes().id()).cloned();
    listeners.iter().flatten().filter_map(Weak::upgrade).for_each(|listener| listener.hear(event));
}

fn kind(file: &Dentry) -> u32 {
    if file.is_directory() { IN_ISDIR } else { 0 }
}

/// Reports an event of a file to its directory and to itself.
pub fn file(file: &Dentry, mask: u32) {
    if LISTENERS.borrow_mut().is_empty() {
        return;
    }
    let event = Event { mask: mask | kind(file), unlinked: file.is_removed(), ..Event::default() };
    let system = file.node.attributes().system;
    if let Some((parent, name)) = file.place().filter(|(parent, _)| parent.node.attributes().system == system) {
        tell(&parent, Event { name: &name, ..event });
    }
    tell(file, event);
}

/// Reports an event only to the file itself.
pub fn itself(file: &Dentry, mask: u32) {
    tell(file, Event { mask, ..Event::default() });
}

/// Reports a new or removed name to its directory.
pub fn name(directory: &Dentry, name: &[u8], mask: u32, is_directory: bool) {
    tell(directory, Event { mask: mask | if is_directory { IN_ISDIR } else { 0 }, name, ..Event::default() });
}

/// Reports that a file has moved from one directory and name to another.
pub fn moved(file: &Dentry, from: (&Dentry, &[u8]), to: (&Dentry, &[u8])) {
    /// Starts just before the cookies wrap, so that every guest gets there.
    static MOVES: AtomicU64 = AtomicU64::new(u32::MAX as u64 - 8);
    // 0 means that an event has no partner.
    let event = Event { cookie: (MOVES.fetch_add(1, Relaxed) % u64::from(u32::MAX)) as u32 + 1, ..Event::default() };
    let within = if core::ptr::eq(from.0, to.0) { RENAMED_WITHIN } else { 0 };
    tell(from.0, Event { mask: IN_MOVED_FROM | within | kind(file), name: from.1, ..event });
    tell(to.0, Event { mask: IN_MOVED_TO | kind(file), name: to.1, ..event });
    itself(file, IN_MOVE_SELF);
}

/// Reports that a file has no name and no user any more.
pub(super) fn gone(file: &Dentry) {
    itself(file, IN_DELETE_SELF);
}
