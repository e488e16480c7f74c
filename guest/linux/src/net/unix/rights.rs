//! Open files on their way through unix sockets.
//!
//! A socket can be sent through itself, or through a chain of others. So this file frees sockets that only each other
//! keep open, and closes a chain without recursion.

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::any::Any;
use core::cell::Cell;
use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use lockstep_runtime::safepoint;
use lockstep_runtime::single::Single;

use super::{ALL, Peering, Unix};
use crate::errno::{Answer, ETOOMANYREFS};
use crate::fs::files::Open;
use crate::net::socket::Socket;

/// The most open files in a message, and on their way in the whole machine.
pub const MOST_RIGHTS: usize = 253;
const MOST_IN_FLIGHT: usize = 1 << 16;

static IN_FLIGHT: AtomicUsize = AtomicUsize::new(0);
/// With this many in flight, the next message first looks for garbage.
static COLLECT_AT: AtomicUsize = AtomicUsize::new(FIRST_COLLECTION);
const FIRST_COLLECTION: usize = 256;

/// The open files of one message.
pub struct Rights(Vec<Rc<Open>>);

impl Rights {
    pub fn new(files: Vec<Rc<Open>>) -> Answer<Self> {
        if IN_FLIGHT.load(Relaxed) >= COLLECT_AT.load(Relaxed) {
            collect_garbage();
            COLLECT_AT.store((2 * IN_FLIGHT.load(Relaxed)).clamp(FIRST_COLLECTION, MOST_IN_FLIGHT), Relaxed);
        }
        if IN_FLIGHT.load(Relaxed) >= MOST_IN_FLIGHT { Err(ETOOMANYREFS) } else { Ok(Rights::counted(files)) }
    }

    fn counted(files: Vec<Rc<Open>>) -> Self {
        IN_FLIGHT.fetch_add(files.len(), Relaxed);
        Rights(files)
    }

    pub fn files(&self) -> &[Rc<Open>] {
        &self.0
    }
}

impl Clone for Rights {
    fn clone(&self) -> Self {
        Rights::counted(self.0.clone())
    }
}

impl Drop for Rights {
    fn drop(&mut self) {
        static CLOSING: Single<Vec<Rc<Open>>> = Single::new(Vec::new());
        static IS_CLOSING: AtomicBool = AtomicBool::new(false);
        IN_FLIGHT.fetch_sub(self.0.len(), Relaxed);
        CLOSING.borrow_mut().append(&mut self.0);
        if !IS_CLOSING.swap(true, Relaxed) {
            let next = || CLOSING.borrow_mut().pop();
            while let Some(file) = next() {
                drop(file);
                safepoint();
            }
            IS_CLOSING.store(false, Relaxed);
        }
    }
}

fn as_unix(open: &Open) -> Option<&Unix> {
    (&*open.file.as_any().downcast_ref::<Socket>()?.0 as &dyn Any).downcast_ref()
}

/// Calls `with` for each file that a socket keeps open, also through connections that it has not accepted.
fn for_held(socket: &Unix, with: &mut dyn FnMut(&Rc<Open>)) {
    safepoint();
    socket.inbox.borrow().rights().flat_map(Rights::files).for_each(&mut *with);
    if let Peering::Listening { waiting, .. } = &*socket.link.borrow() {
        waiting.iter().for_each(|accepted| for_held(accepted, with));
    }
}

/// Empties the sockets that no process can reach any more.
fn collect_garbage() {
    // Each socket in flight, with the number of its references that are not in an inbox. The entry itself is none.
    let mut sent: BTreeMap<u64, (Rc<Open>, Cell<usize>)> = BTreeMap::new();
    let sockets: Vec<Rc<Unix>> = ALL.borrow_mut().values().filter_map(|socket| socket.upgrade()).collect();
    for socket in &sockets {
        safepoint();
        for open in socket.inbox.borrow().rights().flat_map(Rights::files) {
            let Some(number) = as_unix(open).map(|socket| socket.base.number) else { continue };
            let references = Rc::strong_count(open);
            sent.entry(number).or_insert_with(|| (open.clone(), Cell::new(references)));
        }
    }
    drop(sockets);
    let entry = |open: &Open| sent.get(&as_unix(open)?.base.number);
    // References from sockets that are not in flight themselves stay counted.
    for socket in sent.values().filter_map(|(open, _)| as_unix(open)) {
        for_held(socket, &mut |open| entry(open).iter().for_each(|(_, others)| others.set(others.get() - 1)));
    }
    let mut reached: Vec<Rc<Open>> =
        sent.values().filter(|(_, others)| others.get() > 0).map(|(open, _)| open.clone()).collect();
    while let Some(socket) = reached.pop().as_deref().and_then(as_unix) {
        for_held(socket, &mut |open| {
            if entry(open).is_some_and(|(_, others)| others.replace(1) == 0) {
                reached.push(open.clone());
            }
        });
    }
    for socket in sent.values().filter(|(_, others)| others.get() == 0).filter_map(|(open, _)| as_unix(open)) {
        drop(socket.inbox.take());
        if let Peering::Listening { waiting, .. } = &*socket.link.borrow() {
            waiting.iter().for_each(|accepted| drop(accepted.inbox.take()));
        }
    }
}
