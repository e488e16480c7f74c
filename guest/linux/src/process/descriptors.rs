//! The table of a process's file descriptors.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::RefCell;

use linux_raw_sys::general::O_CLOEXEC;

use crate::errno::{Answer, EBADF, EMFILE};
use crate::fs::files::Open;
use crate::process;

#[derive(Clone)]
struct Slot {
    open: Rc<Open>,
    close_on_exec: bool,
}

/// The descriptors of a process.
#[derive(Default)]
pub struct Files {
    slots: RefCell<Vec<Option<Slot>>>,
}

impl Files {
    /// The descriptors of the running process.
    pub fn current() -> Rc<Files> {
        process::current().files.borrow().clone()
    }

    /// The open file for a descriptor of the running process.
    pub fn get(descriptor: u64) -> Answer<Rc<Open>> {
        Self::current().open(descriptor)
    }

    /// The number of descriptors that the table has room for.
    pub fn size(&self) -> usize {
        self.slots.borrow().capacity()
    }

    /// The open file for a descriptor.
    pub fn open(&self, descriptor: u64) -> Answer<Rc<Open>> {
        let slots = self.slots.borrow();
        let slot = slots.get(descriptor as u32 as usize).and_then(Option::as_ref);
        slot.map(|slot| slot.open.clone()).ok_or(EBADF)
    }

    /// Adds a file at the lowest free descriptor from `least` on. Of `flags`, only `O_CLOEXEC` is used.
    pub fn add_from(&self, least: u64, open: Rc<Open>, flags: u32) -> Answer {
        let most = process::limits::soft(linux_raw_sys::general::RLIMIT_NOFILE);
        let mut slots = self.slots.borrow_mut();
        let free = (least as usize..slots.len()).find(|&index| slots[index].is_none());
        let index = free.unwrap_or(slots.len().max(least as usize));
        if index as u64 >= most {
            return Err(EMFILE);
        }
        if slots.len() <= index {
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
        self.slots.borrow_mut().get_mut(descriptor as u32 as usize).and_then(Option::take)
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
    pub fn copy(&self) -> Files {
        Files { slots: self.slots.clone() }
    }

    /// All descriptors, with their files.
    pub fn all(&self) -> Vec<(u64, Rc<Open>)> {
        let slots = self.slots.borrow();
        let open = |(index, slot): (usize, &Option<Slot>)| slot.as_ref().map(|slot| (index as u64, slot.open.clone()));
        slots.iter().enumerate().filter_map(open).collect()
    }
}
