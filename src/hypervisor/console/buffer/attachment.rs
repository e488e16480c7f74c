//! The connections of clients: each attaches as the newest connection of its session, and then sends input and gets
//! output.

use super::{ConsoleBuffer, Inner};
use crate::console::history::Read;
use crate::console::input::InputError;
use crate::console_port::wire::{Attach, Attached, Ended, NotLive, Refusal, Start};
use lockstep_machine::machine::interface::{ConsoleInput, Stream};
use lockstep_machine::os::clock::boot_clock_ns;
use std::pin::pin;

/// An attached connection. To be returned to [`ConsoleBuffer::detach`].
#[derive(Debug, PartialEq, Eq)]
pub struct Attachment {
    pub(super) session: u64,
    pub(super) number: u64,
}

/// The answer to an attach.
#[derive(Debug, PartialEq, Eq)]
pub enum Admission {
    /// Attached.
    Attached(Attachment, Attached),
    /// This host does not run the machine now.
    NotLive(NotLive),
    /// The client cannot attach, and trying again does not help.
    Refused(Refusal),
}

/// What to send next to an attached client.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// The buffer holds bytes from the requested position on.
    Output,
    /// Bytes up to this position are no longer kept.
    Gap(u64),
    /// Nothing now.
    Wait,
    /// The client has everything, and the guest has ended.
    Ended(Ended),
    /// The host is no longer live.
    NotLive(NotLive),
    /// The connection is to be closed.
    Refused(Refusal),
}

impl ConsoleBuffer {
    /// A client asks for the console.
    pub fn attach(&self, attach: &Attach) -> Admission {
        let mut inner = self.lock();
        // A client that has seen a higher generation knows that this host has lost the machine.
        let Some(generation) = inner.live.filter(|&generation| generation >= attach.generation) else {
            return Admission::NotLive(inner.not_live_answer());
        };
        if inner.attachments.get(&attach.session).is_some_and(|&(_, search)| search >= attach.search) {
            return Admission::Refused(Refusal::Superseded);
        }
        if attach.session == ConsoleInput::EXEC {
            return Admission::Refused(Refusal::BadMessage("this session's number is reserved".into()));
        }
        let output_position = match attach.start {
            Start::At(position) if position > inner.history.released() => {
                return Admission::Refused(Refusal::OtherMachine);
            }
            Start::At(position) => position,
            Start::Tail(bytes) => inner.history.tail(bytes),
        };
        let input_offset = match inner.input.attach(attach) {
            Ok(offset) => offset,
            Err(InputError::Forgotten(_)) => return Admission::Refused(Refusal::Forgotten),
            Err(_) => return Admission::Refused(Refusal::OtherMachine),
        };
        self.publish_waiting(&inner);
        let attachment = Attachment { session: attach.session, number: inner.next_attachment };
        inner.next_attachment += 1;
        let superseded = inner.attachments.insert(attachment.session, (attachment.number, attach.search)).is_some();
        let (peer, entries) = (inner.peer.clone(), inner.entries.min(inner.safe_below));
        let output_end = inner.history.released();
        drop(inner);
        if superseded {
            self.changed.notify_waiters();
            self.room.notify_waiters();
        }
        let (vm, host) = (self.vm.clone(), self.host.clone());
        Admission::Attached(
            attachment,
            Attached { vm, host, generation, output_position, output_end, input_offset, entries, peer },
        )
    }

    /// The client's connection was closed.
    pub fn detach(&self, attachment: &Attachment) {
        let mut inner = self.lock();
        if inner.is_current(attachment) {
            inner.attachments.remove(&attachment.session);
            inner.input.detach(attachment.session);
            inner.pacing.forget(attachment.session);
            self.publish_waiting(&inner);
        }
    }

    /// The client sent input. Returns how many of the bytes were accepted; the rest must wait for room.
    pub fn offer(&self, attachment: &Attachment, offset: u64, bytes: &[u8]) -> Result<usize, InputError> {
        let mut inner = self.lock();
        if !inner.is_current(attachment) {
            return Err(InputError::NotAttached(attachment.session));
        }
        let before = inner.input.waiting_bytes();
        let done = inner.input.offer(attachment.session, offset, bytes)?;
        let waker = if inner.input.waiting_bytes() > before { inner.waker.clone() } else { None };
        self.publish_waiting(&inner);
        drop(inner);
        if let Some(waker) = waker {
            waker();
        }
        Ok(done)
    }

    /// Offers input until all of it is accepted.
    pub(crate) async fn offer_all(&self, attachment: &Attachment, offset: u64, bytes: &[u8]) -> Result<(), InputError> {
        let mut done = 0;
        loop {
            let mut room = pin!(self.room());
            room.as_mut().enable();
            done += self.offer(attachment, offset + done as u64, &bytes[done..])?;
            if done == bytes.len() {
                return Ok(());
            }
            room.await;
        }
    }

    /// The client's input ends at `offset`, and with it the guest's.
    pub(crate) fn end_input(&self, attachment: &Attachment, offset: u64) -> Result<(), InputError> {
        let mut inner = self.lock();
        if !inner.is_current(attachment) {
            return Err(InputError::NotAttached(attachment.session));
        }
        inner.input.end(attachment.session, offset)?;
        self.publish_waiting(&inner);
        let waker = inner.waker.clone();
        drop(inner);
        waker.inspect(|waker| waker());
        Ok(())
    }

    /// What to send next to a client that has all output up to `position`. Output is written to `buffer`, at most `max`
    /// bytes.
    pub fn step(&self, attachment: &Attachment, position: u64, max: usize, buffer: &mut Vec<u8>) -> Step {
        self.step_with_stream(attachment, position, max, buffer).0
    }

    /// The same, with the stream of the output.
    pub(crate) fn step_with_stream(
        &self,
        attachment: &Attachment,
        position: u64,
        max: usize,
        buffer: &mut Vec<u8>,
    ) -> (Step, Stream) {
        let inner = self.lock();
        let step = if inner.live.is_none() {
            Step::NotLive(inner.not_live_answer())
        } else if !inner.is_current(attachment) {
            Step::Refused(Refusal::Superseded)
        } else if !inner.history.held.gate.is_open(boot_clock_ns()) {
            // After a pause of this process (`SIGSTOP`, a suspended host), another host may be live. The lease shows it.
            Step::Wait
        } else {
            return inner.read(position, max, buffer);
        };
        (step, Stream::Output)
    }

    /// The same for the reader in this process, which also gets the last output of a host that has retired.
    pub(crate) fn step_local(&self, position: u64, max: usize, buffer: &mut Vec<u8>) -> (Step, Stream) {
        let mut inner = self.lock();
        inner.pacing.local = Some(position);
        self.drained.notify_all();
        match inner.read(position, max, buffer) {
            (Step::Wait, stream) if inner.live.is_none() => (Step::NotLive(inner.not_live_answer()), stream),
            step => step,
        }
    }

    /// Sets whether the guest waits for a reader in this process.
    pub(crate) fn set_local_reader(&self, exists: bool) {
        self.lock().pacing.local = exists.then_some(0);
    }

    /// The client has received the output up to `position`.
    pub(crate) fn received(&self, attachment: &Attachment, position: u64) {
        let mut inner = self.lock();
        if inner.is_current(attachment) {
            let released = inner.history.released();
            inner.pacing.report(attachment.session, position, released, boot_clock_ns());
            self.drained.notify_all();
        }
    }

    /// The offset below which the client's input is safe.
    pub fn safe_offset(&self, attachment: &Attachment) -> u64 {
        self.lock().input.safe_offset(attachment.session)
    }
}

impl Inner {
    /// Reads released output of one stream.
    fn read(&self, position: u64, max: usize, buffer: &mut Vec<u8>) -> (Step, Stream) {
        let (stream, length) = self.history.stream_at(position);
        let step = match self.history.read(position, length.min(max as u64) as usize, buffer) {
            Read::Bytes(_) => Step::Output,
            Read::Gap(to) => Step::Gap(to),
            Read::Ahead => Step::Refused(Refusal::OtherMachine),
            Read::Nothing => match &self.ended {
                Some((entry, ended)) if *entry < self.history.held.gate.below() && self.history.held_bytes() == 0 => {
                    Step::Ended(ended.clone())
                }
                _ => Step::Wait,
            },
        };
        (step, stream)
    }

    fn is_current(&self, attachment: &Attachment) -> bool {
        self.attachments.get(&attachment.session).is_some_and(|&(number, _)| number == attachment.number)
    }

    pub(super) fn not_live_answer(&self) -> NotLive {
        NotLive { role: self.role, peer: self.peer.clone() }
    }
}
