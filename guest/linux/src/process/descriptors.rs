//! The table of a process's file descriptors.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{O_CLOEXEC, RLIMIT_NOFILE};
use lockstep_heap::TryGrow;

use crate::errno::{Answer, EBADF, EMFILE, ENOMEM};
use crate::fs::files::Open;
use crate::fs::locks;
use crate::process::{self, limits};

#[derive(Clone)]
struct Slot {
    open: Rc<Open>,
    close_on_exec: bool,
}

/// The descriptors of a process.
#[derive(Default)]
pub struct Files {
    slots: RefCell<Vec<Option<Slot>>>,
    /// No descriptor below this one is free.
    first_free: Cell<usize>,
}

impl Files {
    /// The descriptors of the running process.
    pub fn current() -> Rc<Files> {
        process::current().files.borrow().clone()
    }

    /// The open file for a descriptor of the running process. One that only names a file (`O_PATH`) does not count.
    pub fn get(descriptor: u64) -> Answer<Rc<Open>> {
        Some(Self::get_any(descriptor)?).filter(|open| !open.is_path()).ok_or(EBADF)
    }

    /// The same for calls that accept `O_PATH`.
    pub fn get_any(descriptor: u64) -> Answer<Rc<Open>> {
        Self::current().open(descriptor)
    }

    /// The number of descriptors that the table has room for.
    pub fn size(&self) -> usize {
        self.slots.borrow().len().next_power_of_two().max(64)
    }

    /// The open file for a descriptor.
    pub fn open(&self, descriptor: u64) -> Answer<Rc<Open>> {
        let slots = self.slots.borrow();
        let slot = slots.get(descriptor as u32 as usize).and_then(Option::as_ref);
        slot.map(|slot| slot.open.clone()).ok_or(EBADF)
    }

    /// The lowest free descriptor from `least` on.
    pub fn free_from(&self, least: usize) -> Answer<usize> {
        let slots = self.slots.borrow();
        let free_from =
            |least: usize| (least..slots.len()).find(|&at| slots[at].is_none()).unwrap_or(slots.len().max(least));
        self.first_free.set(free_from(self.first_free.get()));
        let index = free_from(least.max(self.first_free.get()));
        if (index as u64) < limits::soft(RLIMIT_NOFILE) { Ok(index) } else { Err(EMFILE) }
    }

    /// Adds a file at the lowest free descriptor from `least` on. Of `flags`, only `O_CLOEXEC` is used.
    pub fn add_from(&self, least: u64, open: Rc<Open>, flags: u32) -> Answer {
        let index = self.free_from(least as usize)?;
        let mut slots = self.slots.borrow_mut();
        if let Some(more) = (index + 1).checked_sub(slots.len()) {
            slots.try_grow(more).map_err(|_| ENOMEM)?;
            slots.resize(index + 1, None);
        }
        slots[index] = Some(Slot { open, close_on_exec: flags & O_CLOEXEC != 0 });
        Ok(index as u64)
    }

    /// Adds a file at the lowest free descriptor.
    pub fn add(open: Rc<Open>) -> Answer {
        let flags = open.flags.get();
        open.flags.set(flags & !O_CLOEXEC);
        Self::current().add_from(0, open, flags)
    }

    /// Puts a file at exactly this descriptor, and closes the previous one.
    pub fn set(&self, descriptor: u64, open: Rc<Open>, flags: u32) -> Answer {
        let old = self.take(descriptor);
        let result = self.add_from(descriptor, open, flags);
        drop(old);
        result
    }

    fn take(&self, descriptor: u64) -> Option<Slot> {
        let index = descriptor as u32 as usize;
        let slot = self.slots.borrow_mut().get_mut(index)?.take()?;
        self.first_free.set(self.first_free.get().min(index));
        locks::forget_descriptor(process::current().id, &slot.open);
        Some(slot)
    }

    /// Closes a descriptor.
    pub fn close(&self, descriptor: u64) -> Answer {
        // Dropping a file may run code that reads this table, so the table must not be borrowed then.
        self.take(descriptor).map(|_| 0).ok_or(EBADF)
    }

    /// Whether the descriptor is closed at `execve`. `new` changes it.
    pub fn close_on_exec(&self, descriptor: u64, new: Option<bool>) -> Answer<bool> {
        let mut slots = self.slots.borrow_mut();
        let slot = slots.get_mut(descriptor as u32 as usize).and_then(Option::as_mut).ok_or(EBADF)?;
        let old = slot.close_on_exec;
        slot.close_on_exec = new.unwrap_or(old);
        Ok(old)
    }

    /// Closes the descriptors that must not stay open at `execve`.
    pub fn exec(&self) {
        let count = self.slots.borrow().len();
        for index in 0..count {
            let closes = self.slots.borrow()[index].as_ref().is_some_and(|slot| slot.close_on_exec);
            if closes {
                drop(self.take(index as u64));
            }
        }
    }

    /// A copy for another process, with the same open files.
    pub fn copy(&self) -> Answer<Rc<Files>> {
        let (slots, mut copy) = (self.slots.borrow(), Vec::new());
        copy.try_grow_exact(slots.len()).map_err(|_| ENOMEM)?;
        copy.extend_from_slice(&slots);
        Ok(Rc::new(Files { slots: RefCell::new(copy), first_free: self.first_free.clone() }))
    }

    /// The open descriptors from `first` on. The table may change between them.
    pub fn starting_at(&self, first: u64) -> impl Iterator<Item = u64> {
        (first..self.slots.borrow().len() as u64)
            .filter(|&descriptor| self.slots.borrow()[descriptor as usize].is_some())
    }
}
