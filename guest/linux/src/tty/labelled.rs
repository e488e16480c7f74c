//! The outputs of a container that shares the console with others. Each line begins with the container's name.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::RefCell;

use lockstep_abi::exec::pod::SEPARATOR;

use super::line::{self, Stream};
use crate::fs::files::Open;
use crate::ipc::pipe;
use crate::sched::Watcher;

/// A longer line is cut into several, as by Docker. In bytes.
const LONGEST_LINE: usize = 16 << 10;

/// The kernel's end of such an output. It ends the last line when it is dropped.
pub struct Labelled {
    reader: Rc<Open>,
    stream: Stream,
    label: Vec<u8>,
    /// The start of a line whose end has not come yet.
    begun: RefCell<Vec<u8>>,
}

impl Labelled {
    /// Also returns the program's end.
    pub fn new(name: &str, stream: Stream) -> (Rc<Self>, Rc<Open>) {
        let ((reader, writer), label) = (pipe::new(0), [name, SEPARATOR].concat().into_bytes());
        let output = Rc::new(Labelled { reader, stream, label, begun: RefCell::default() });
        output.reader.file.queue().expect("a pipe has one").add_watch(&output);
        (output, writer)
    }

    /// Writes a line, which has no line feed yet.
    pub fn write_line(&self, text: &[u8]) {
        line::write(self.stream, &[&self.label, text, b"\n"].concat());
    }
}

impl Watcher for Labelled {
    fn notify(self: Rc<Self>) {
        // Reading wakes the pipe's queue, which calls this again.
        let Ok(mut begun) = self.begun.try_borrow_mut() else { return };
        let mut buffer = [0; 1 << 10];
        while let Ok(length @ 1..) = self.reader.file.read(0, &mut buffer) {
            for part in buffer[..length].split_inclusive(|&byte| byte == b'\n') {
                begun.extend(part);
                if begun.pop_if(|byte| *byte == b'\n').is_some() || begun.len() >= LONGEST_LINE {
                    self.write_line(&begun);
                    begun.clear();
                }
            }
        }
    }
}

impl Drop for Labelled {
    fn drop(&mut self) {
        if !self.begun.borrow().is_empty() {
            self.write_line(&self.begun.borrow());
        }
    }
}
