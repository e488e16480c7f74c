//! The accesses of one instruction to ports, and to addresses without memory. Each is an exit.

use std::collections::VecDeque;

use super::{Abort, Stop};
use crate::machine::vcpu::Exit;

/// Where an access goes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Target {
    /// A port, and the bytes of an element.
    Port(u16, usize),
    /// A guest-physical address.
    Memory(u64),
}

struct Access {
    target: Target,
    is_write: bool,
    data: Vec<u8>,
}

/// The accesses of the current instruction.
#[derive(Default)]
pub struct Accesses {
    /// Those that are not complete: one read, or the writes of an instruction that has been executed.
    pending: VecDeque<Access>,
    /// The answers to its reads so far, and how many of them this execution has taken.
    answers: Vec<Vec<u8>>,
    taken: usize,
}

impl Accesses {
    pub fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The exit for the first access that is not complete.
    pub fn exit(&mut self) -> Option<Exit<'_>> {
        let Access { target, is_write, data } = self.pending.front_mut()?;
        Some(match (*target, *is_write) {
            (Target::Port(port, size), false) => Exit::PortRead { port, size, data },
            (Target::Port(port, size), true) => Exit::PortWrite { port, size, data },
            (Target::Memory(address), false) => Exit::MmioRead { address, data },
            (Target::Memory(address), true) => Exit::MmioWrite { address, data },
        })
    }

    /// Completes that access. Returns whether its instruction must be executed again.
    pub fn complete(&mut self) -> bool {
        let answer = self.pending.pop_front().filter(|access| !access.is_write);
        answer.map(|answer| self.answers.push(answer.data)).is_some()
    }

    pub(super) fn begin_instruction(&mut self) {
        self.taken = 0;
    }

    pub(super) fn end_instruction(&mut self) {
        self.answers.clear();
    }

    pub(super) fn abandon_instruction(&mut self) {
        self.end_instruction();
        self.pending.clear();
    }

    pub(super) fn read(&mut self, target: Target, bytes: &mut [u8]) -> Result<(), Abort> {
        match self.answers.get(self.taken).filter(|answer| answer.len() == bytes.len()) {
            Some(answer) => {
                bytes.copy_from_slice(answer);
                self.taken += 1;
                Ok(())
            }
            None => {
                self.answers.truncate(self.taken);
                self.pending.clear();
                self.pending.push_back(Access { target, is_write: false, data: vec![0; bytes.len()] });
                Err(Abort::Stop(Stop::Access))
            }
        }
    }

    pub(super) fn write(&mut self, target: Target, bytes: &[u8]) {
        self.pending.push_back(Access { target, is_write: true, data: bytes.into() });
    }
}
