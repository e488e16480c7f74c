//! What the processes of one container have in common. Their numbers are unique in the machine, but they know their
//! first process as number 1: inits insist on that, and scripts write to `/proc/1/fd/1`.

use alloc::rc::{Rc, Weak};
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use super::usage::Used;
use super::{FIRST, Process};
use crate::fs::Tree;

/// See the module.
pub struct Namespace {
    /// The container's name, if the machine has several.
    pub name: String,
    /// The number that its sockets have in the network's stack, if the kernel supervises it.
    pub service: Cell<u32>,
    /// The real number of its first process.
    pub first: Cell<u32>,
    /// Its host name. Empty: the default.
    pub host_name: RefCell<Vec<u8>>,
    /// The same for its domain name.
    pub domain_name: RefCell<Vec<u8>>,
    /// The last port that it could not get because of another container, and the name of that one.
    pub conflict: RefCell<Option<(u16, String)>>,
    /// Beyond this, its processes are the first to be killed for memory.
    pub memory_limit_mib: Cell<Option<u64>>,
    /// What its processes that have ended have used.
    pub used_by_ended: Cell<Used>,
    /// Whether the LAN reaches all its sockets.
    pub opens_all_ports: Cell<bool>,
    /// Set while it runs, if the kernel supervises it.
    pub say: RefCell<Option<Weak<Say>>>,
    /// Its files last as long as its processes.
    _files: Option<Tree>,
}

/// Writes a line of the kernel to a container's log.
pub type Say = dyn Fn(&str);

impl Namespace {
    /// One whose first process is that of the machine.
    pub fn new(name: String, files: Option<Tree>) -> Rc<Self> {
        let (host_name, domain_name, conflict, memory_limit_mib, say) = Default::default();
        Rc::new(Namespace {
            name,
            service: Cell::new(0),
            first: Cell::new(FIRST),
            host_name,
            domain_name,
            conflict,
            memory_limit_mib,
            used_by_ended: Cell::new(Used::NONE),
            opens_all_ports: Cell::new(false),
            say,
            _files: files,
        })
    }

    /// The number by which its processes know a process, thread, group or session.
    pub fn shown(&self, id: u32) -> u32 {
        if id == self.first.get() { FIRST } else { id }
    }

    /// Its processes.
    pub fn processes(self: &Rc<Self>) -> Vec<Rc<Process>> {
        super::all().into_iter().filter(|process| Rc::ptr_eq(&process.namespace, self)).collect()
    }
}

/// That of the running thread.
pub fn current() -> Rc<Namespace> {
    super::current().namespace.clone()
}

/// The number by which the running program knows a process, thread, group or session.
pub fn shown(id: u32) -> u32 {
    current().shown(id)
}

/// The reverse of [`shown`].
pub fn meant(id: u32) -> u32 {
    if id == FIRST { current().first.get() } else { id }
}
