//! Picks the lines of one container from the output of a pod, where each line begins with its container's name.

use std::collections::VecDeque;

use lockstep_abi::exec::pod::SEPARATOR;
use lockstep_hypervisor::console::archive::Run;
use lockstep_machine::machine::interface::Stream;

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
    /// The boot and the position after the container's last line. A line may come from a segment and from an archive.
    end: (u64, u64),
    /// While this is set, only so many of the last lines are kept, and none is given out.
    pub tail: Option<usize>,
}

impl Filter {
    pub fn new(container: &str, tail: Option<usize>) -> Self {
        Filter {
            label: [container, SEPARATOR].concat().into(),
            begun: Default::default(),
            lines: VecDeque::new(),
            end: (0, 0),
            tail,
        }
    }

    /// Takes a line, or a part of one, with the position after it. It began at this time if that is known.
    pub fn add(&mut self, stream: usize, bytes: &[u8], end: (u64, u64), wall_ns: impl FnOnce() -> Option<u64>) {
        let (begun, began_ns) = &mut self.begun[stream];
        if begun.is_empty() {
            *began_ns = wall_ns();
        }
        begun.extend(&bytes[..bytes.len().min(LONGEST_LINE.saturating_sub(begun.len()))]);
        if bytes.ends_with(b"\n") {
            let (mut line, wall_ns) = (std::mem::take(begun), *began_ns);
            self.add_whole(stream, &line, end, wall_ns);
            line.clear();
            self.begun[stream].0 = line;
        }
    }

    /// Takes archived lines.
    pub(crate) fn add_run(&mut self, run: &Run) {
        let mut end = run.start;
        for line in run.bytes.split_inclusive(|byte| *byte == b'\n') {
            end.1 += line.len() as u64;
            self.add_whole(usize::from(run.stream == Stream::Error), line, end, run.wall_ns);
        }
    }

    fn add_whole(&mut self, stream: usize, line: &[u8], end: (u64, u64), wall_ns: Option<u64>) {
        if let Some(bytes) = line.strip_prefix(&self.label[..]).filter(|_| end > self.end) {
            self.end = end;
            self.lines.push_back(Line { stream, bytes: bytes.into(), wall_ns });
            self.lines.drain(..self.lines.len().saturating_sub(self.tail.unwrap_or(usize::MAX)));
        }
    }

    /// Drops the lines that have begun, because their ends are missing.
    pub fn interrupt(&mut self) {
        self.begun = Default::default();
    }

    /// The lines that have not been given out.
    pub fn kept(&self) -> impl DoubleEndedIterator<Item = &Line> {
        self.lines.iter()
    }

    /// The next line to print.
    pub fn pop(&mut self) -> Option<Line> {
        self.lines.pop_front_if(|_| self.tail.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_in_a_segment_and_in_the_archives_of_two_hosts_comes_once() {
        let mut filter = Filter::new("a", None);
        filter.add(0, b"a | 1\n", (7, 6), || None);
        for (position, text) in [(0, "a | 1\na | 2\n"), (6, "a | 2\na | 3\n")] {
            filter.add_run(&Run { start: (7, position), wall_ns: None, stream: Stream::Output, bytes: text.into() });
        }
        filter.add(0, b"a | 3\n", (7, 18), || None);
        filter.add(0, b"a | 4\n", (8, 6), || None);
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| filter.pop()).flat_map(|line| line.bytes)), b"1\n2\n3\n4\n");
    }
}
