//! Pseudo terminals. A program opens `/dev/ptmx` and acts as the user of the terminal `/dev/pts/N`.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::string::ToString;
use alloc::vec::Vec;
use core::any::Any;
use core::cell::Cell;

use linux_raw_sys::general::{POLLHUP, POLLIN, POLLOUT, SIGCONT, SIGHUP};
use linux_raw_sys::ioctl::{FIONREAD, TIOCGPGRP, TIOCGPTLCK, TIOCGPTN, TIOCSPTLCK};
use lockstep_runtime::single::Single;

use crate::errno::{Answer, EAGAIN, EIO};
use crate::fs::files::File;
use crate::fs::{Dentry, New, mode};
use crate::memory::user;
use crate::process;
use crate::process::namespace::shown;
use crate::sched::WaitQueue;
use crate::signal::{self, Sent};
use crate::tty::terminal::{Kind, Terminal};

/// Major number of the devices in `/dev/pts`.
pub const MAJOR: u64 = 136;

/// All pseudo terminals, by number.
static ALL: Single<BTreeMap<u64, Weak<Master>>> = Single::new(BTreeMap::new());
/// `/dev/pts`
static DIRECTORY: Single<Option<Rc<Dentry>>> = Single::new(None);

/// Shows the device files in this directory. All containers have the same ones.
pub fn mount(place: &Rc<Dentry>) {
    let shared = &mut *DIRECTORY.borrow_mut();
    match shared {
        Some(first) => drop(place.bind(first)),
        None => *shared = Some(place.mount(place.node.clone())),
    }
}

fn directory() -> Rc<Dentry> {
    DIRECTORY.borrow_mut().clone().expect("it is there before any program")
}

fn masters() -> Vec<Rc<Master>> {
    ALL.borrow_mut().values().filter_map(Weak::upgrade).collect()
}

/// All pseudo terminals.
pub fn all() -> Vec<Rc<Terminal>> {
    masters().iter().map(|master| master.terminal.clone()).collect()
}

/// The terminal with this number, unless it is locked.
pub fn find(number: u64) -> Answer<Rc<Terminal>> {
    let master = masters().into_iter().find(|master| master.number == number).ok_or(EIO)?;
    if master.locked.get() { Err(EIO) } else { Ok(master.terminal.clone()) }
}

/// The number of a terminal, if it is a pseudo terminal.
pub fn number(terminal: &Rc<Terminal>) -> Option<u64> {
    masters().into_iter().find(|master| Rc::ptr_eq(&master.terminal, terminal)).map(|master| master.number)
}

/// The master end of a pseudo terminal.
pub struct Master {
    terminal: Rc<Terminal>,
    number: u64,
    locked: Cell<bool>,
}

impl Master {
    /// Creates a pseudo terminal with its device file.
    pub fn new() -> Answer<Rc<Self>> {
        let number = (0..).find(|number| !ALL.borrow_mut().contains_key(number)).unwrap_or(0);
        let (user, group) = {
            let process = process::current();
            let who = process.credentials.borrow();
            (who.user, who.group)
        };
        let new = New { mode: mode::CHARACTER | 0o620, user, group, device: MAJOR << 8 | number, target: Vec::new() };
        directory().node.create(number.to_string().as_bytes(), new)?;
        let terminal = Rc::new(Terminal::new(Kind::Pseudo, [0; 4], 0));
        let master = Rc::new(Master { terminal, number, locked: Cell::new(true) });
        ALL.borrow_mut().insert(number, Rc::downgrade(&master));
        Ok(master)
    }

    /// Lets programs open its terminal. Returns that, with its device file.
    pub fn unlock(&self) -> Answer<(Rc<Terminal>, Rc<Dentry>)> {
        self.locked.set(false);
        Ok((self.terminal.clone(), directory().child(self.number.to_string().as_bytes())?))
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        ALL.borrow_mut().remove(&self.number);
        // `new` has created the file, and nothing else removes it.
        let _ = directory().node.unlink(self.number.to_string().as_bytes(), false);
        directory().forget(self.number.to_string().as_bytes());
        self.terminal.hung_up.set(true);
        let leader = process::find(self.terminal.session.replace(0));
        if let Ok(leader) = leader {
            signal::send_to_process(&leader, Sent::by_kernel(SIGHUP));
            signal::send_to_process(&leader, Sent::by_kernel(SIGCONT));
        }
        self.terminal.queue.wake();
    }
}

impl File for Master {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        let mut written = self.terminal.written.borrow_mut();
        if written.is_empty() && !to.is_empty() {
            return Err(if self.terminal.users.get() == Some(0) { EIO } else { EAGAIN });
        }
        let length = to.len().min(written.len());
        to.iter_mut().zip(written.drain(..length)).for_each(|(place, byte)| *place = byte);
        drop(written);
        self.terminal.queue.wake();
        Ok(length)
    }

    fn write(&self, _at: u64, from: &[u8]) -> Answer<usize> {
        let taken = from.iter().take_while(|_| !self.terminal.is_full()).map(|byte| self.terminal.receive(*byte));
        let length = taken.count();
        self.terminal.queue.wake();
        if length == 0 && !from.is_empty() { Err(EAGAIN) } else { Ok(length) }
    }

    fn ready(&self) -> u32 {
        let input = if self.terminal.written.borrow().is_empty() { 0 } else { POLLIN };
        let output = if self.terminal.is_full() { 0 } else { POLLOUT };
        input | output | if self.terminal.users.get() == Some(0) { POLLHUP } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.terminal.queue)
    }

    fn control(&self, request: u32, argument: u64) -> Answer {
        match request {
            TIOCGPTN => user::put(argument, self.number as u32)?,
            TIOCSPTLCK => self.locked.set(user::get::<u32>(argument)? != 0),
            TIOCGPTLCK => user::put(argument, u32::from(self.locked.get()))?,
            TIOCGPGRP => user::put(argument, shown(self.terminal.foreground.get()))?,
            FIONREAD => user::put(argument, self.terminal.written.borrow().len() as u32)?,
            _ => return self.terminal.control(request, argument),
        }
        Ok(0)
    }
}
