//! Picks the lines of one container from the output of a pod, where each line begins with its container's name.

use std::collections::VecDeque;

use lockstep_abi::exec::pod::SEPARATOR;

/// A guest's kernel cuts lines long before they have this many bytes.
const LONGEST_LINE: usize = 64 << 10;

/// A whole line, without the name.
pub(super) struct Line {
    /// 0 for standard output, 1 for standard error.
    pub stream: usize,
    pub bytes: Vec<u8>,
    pub wall_ns: Option<u64>,
}

/// See the module.
pub(super) struct Filter {
    label: Vec<u8>,
    /// For each stream, the line that has begun and its time.
    begun: [(Vec<u8>, Option<u64>); 2],
    lines: VecDeque<Line>,
    /// While this is set, only so many of the last lines are kept, and none is given out.
    pub tail: Option<usize>,
}

impl Filter {
    pub fn new(container: &str, tail: Option<usize>) -> Self {
        Filter {
            label: [container, SEPARATOR].concat().into(),
            begun: Default::default(),
            lines: VecDeque::new(),
            tail,
        }
    }

    /// Takes a line, or a part of one, that began at this time if that is known.
    pub fn add(&mut self, stream: usize, bytes: &[u8], wall_ns: impl FnOnce() -> Option<u64>) {
        let (begun, began_ns) = &mut self.begun[stream];
        if begun.is_empty() {
            *began_ns = wall_ns();
        }
        begun.extend(&bytes[..bytes.len().min(LONGEST_LINE.saturating_sub(begun.len()))]);
        if bytes.ends_with(b"\n") {
            let own = begun.strip_prefix(&self.label[..]);
            self.lines.extend(own.map(|bytes| Line { stream, bytes: bytes.into(), wall_ns: *began_ns }));
            self.lines.drain(..self.lines.len().saturating_sub(self.tail.unwrap_or(usize::MAX)));
            begun.clear();
        }
    }

    /// Drops the lines that have begun, because their ends are missing.
    pub fn interrupt(&mut self) {
        self.begun = Default::default();
    }

    /// The next line to print.
    pub fn pop(&mut self) -> Option<Line> {
        self.lines.pop_front_if(|_| self.tail.is_none())
    }
}
