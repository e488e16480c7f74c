//! Character devices, by their numbers.

use alloc::rc::Rc;
use core::any::Any;

use linux_raw_sys::general::O_NOCTTY;

use crate::errno::{Answer, ENOSPC, ENXIO};
use crate::fs::files::{File, MOST_BYTES};
use crate::memory::pages::{Pages, Source};
use crate::tty::console;
use crate::tty::pty::{self, Master};
use crate::tty::terminal::{self, Terminal, TerminalFile};
use crate::{process, random};

/// A device without state.
enum Memory {
    Null,
    Zero,
    Full,
    Random,
}

/// Opens the character device of this number.
pub fn open(device: u64, flags: u32) -> Answer<Rc<dyn File>> {
    // Major and minor number, from the lower bits of Linux's encoding.
    Ok(match (device >> 8 & 0xfff, device & 0xff) {
        (1, 3) => Rc::new(Memory::Null),
        (1, 5) => Rc::new(Memory::Zero),
        (1, 7) => Rc::new(Memory::Full),
        (1, 8 | 9) => Rc::new(Memory::Random),
        (5, 0) => Rc::new(TerminalFile::new(terminal::of_session(process::current().session.get()).ok_or(ENXIO)?)),
        (5, 1) | (4, 64) => console::open(),
        (5, 2) => Master::new()?,
        (pty::MAJOR, number) => {
            let terminal = pty::find(number)?;
            if flags & O_NOCTTY == 0 {
                // A failure is no error here, as on Linux.
                let _ = terminal.take_session();
            }
            Rc::new(TerminalFile::new(terminal))
        }
        _ => return Err(ENXIO),
    })
}

/// The device number of a terminal.
pub fn of_terminal(terminal: &Rc<Terminal>) -> u64 {
    pty::number(terminal).map_or(5 << 8 | 1, |number| pty::MAJOR << 8 | number)
}

impl File for Memory {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        match self {
            Memory::Null => return Ok(0),
            Memory::Zero | Memory::Full => to.fill(0),
            Memory::Random => random::fill(to),
        }
        Ok(to.len())
    }

    fn write(&self, _at: u64, from: &[u8]) -> Answer<usize> {
        if matches!(self, Memory::Full) { Err(ENOSPC) } else { Ok(from.len()) }
    }

    fn size(&self) -> Option<u64> {
        Some(MOST_BYTES)
    }

    fn pages(&self) -> Option<Rc<Pages>> {
        matches!(self, Memory::Zero).then(|| Rc::new(Pages::new(Source::Zero)))
    }
}
