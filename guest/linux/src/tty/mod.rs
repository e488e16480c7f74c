//! Terminals. This file has the console: the machine's serial line as a terminal.

pub mod pty;
pub mod terminal;

use alloc::rc::Rc;

use lockstep_runtime::console;
use lockstep_runtime::single::Single;

use crate::process;
use crate::tty::terminal::{Kind, Terminal};

static CONSOLE: Single<Option<Rc<Terminal>>> = Single::new(None);

/// Creates the console. `interactive`: the host's end is a terminal.
pub fn init(interactive: bool) {
    let kind = if interactive { Kind::Console } else { Kind::Pipe };
    *CONSOLE.borrow_mut() = Some(Rc::new(Terminal::new(kind, [24, 80, 0, 0], process::FIRST)));
}

/// The console.
pub fn console() -> Rc<Terminal> {
    CONSOLE.borrow_mut().clone().expect("it is there from the beginning")
}

/// Handles input.
pub fn poll() {
    let Some(mut byte) = console::read_byte() else { return };
    let console = console();
    loop {
        console.receive(byte);
        match console::read_byte() {
            Some(next) => byte = next,
            None => break,
        }
    }
    console::flush();
    console.queue.wake();
}
