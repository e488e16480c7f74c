//! The connections of [`exec`](crate::console::exec) clients. They share the console's lock and its output gate.

use std::pin::pin;

use lockstep_machine::machine::interface::ConsoleInput;
use lockstep_machine::os::clock::boot_clock_ns;

use super::{Admission, Attachment, ConsoleBuffer, Step};
use crate::console_port::wire::{Attach, Attached, NotLive, Refusal};
use crate::status::Health;
use crate::status::services::Services;
use crate::status::space::GuestMemory;

const CANNOT: &str = "exec and cp need a Linux program that this version of lockstep has booted, with its own kernel and \
                      without --previous-machine";

const IS_STOCK: &str =
    "exec and cp need lockstep's own kernel, and this guest has a stock kernel (--kernel): use ssh, or its console";

impl ConsoleBuffer {
    /// A client asks for its session.
    pub(crate) fn attach_exec(&self, attach: &Attach) -> Admission {
        let mut inner = self.lock();
        let Some(generation) = inner.live.filter(|&generation| generation >= attach.generation) else {
            let NotLive { role, peer } = inner.not_live_answer();
            return Admission::NotLive(NotLive { role, peer: peer.or_else(|| inner.reported_peer.clone()) });
        };
        if !inner.takes_exec {
            return Admission::Refused(Refusal::Denied(if inner.is_stock { IS_STOCK } else { CANNOT }.into()));
        }
        if !inner.relay.attach(attach.session, attach.search) {
            return Admission::Refused(Refusal::Superseded);
        }
        let (vm, host, peer) = (self.vm.clone(), self.host.clone(), None);
        Admission::Attached(
            Attachment { session: attach.session, number: attach.search },
            Attached { vm, host, generation, output_position: 0, output_end: 0, input_offset: 0, entries: 0, peer },
        )
    }

    /// The console port of the other host, where a client goes on if this one fails.
    pub(crate) fn exec_peer(&self) -> Option<String> {
        let inner = self.lock();
        inner.peer.clone().or_else(|| inner.reported_peer.clone())
    }

    pub(crate) fn set_reported_peer(&self, peer: Option<String>) {
        self.lock().reported_peer = peer;
        self.changed.notify_waiters();
    }

    /// The client's connection was closed.
    pub(crate) fn detach_exec(&self, attachment: &Attachment) {
        self.lock().relay.detach(attachment.session, attachment.number);
    }

    /// Waits until a client's message is queued for the guest, or its connection is no longer the session's.
    pub(crate) async fn offer_exec(&self, attachment: &Attachment, message: &[u8]) {
        let waker = loop {
            let mut room = pin!(self.room());
            room.as_mut().enable();
            {
                let mut inner = self.lock();
                if !inner.relay.is_attached(attachment.session, attachment.number) || inner.relay.offer(message) {
                    break inner.waker.clone();
                }
            }
            room.await;
        };
        waker.inspect(|waker| waker());
    }

    /// What to send next to a client. A message of the guest is put into `message`.
    pub(crate) fn step_exec(&self, attachment: &Attachment, message: &mut Vec<u8>) -> Step {
        let inner = &mut *self.lock();
        let may_leave = |entry| inner.history.held.gate.may_leave(entry, boot_clock_ns());
        if inner.live.is_none() {
            Step::NotLive(inner.not_live_answer())
        } else if !inner.relay.is_attached(attachment.session, attachment.number) {
            Step::Refused(Refusal::Superseded)
        } else if let Some(next) = inner.relay.next(attachment.session, may_leave) {
            *message = next;
            Step::Output
        } else {
            let ended = inner.ended.as_ref().filter(|(entry, _)| may_leave(*entry));
            ended.map_or(Step::Wait, |(_, ended)| Step::Ended(ended.clone()))
        }
    }

    /// Messages for a guest with this much room.
    pub(crate) fn take_exec(&self, room: usize) -> Option<ConsoleInput> {
        let input = self.lock().relay.take(room)?;
        self.room.notify_waiters();
        Some(input)
    }

    /// The live guest has sent these messages, recorded as log entry `entry`.
    pub(crate) fn write_exec(&self, entry: u64, messages: &[u8]) {
        self.lock().relay.sent(entry, messages);
        self.changed.notify_waiters();
    }

    /// The result of the guest's health check, if it has one. The kernel shows the check only once it has loaded the
    /// program, and until then, the guest must not pass for one without a check.
    pub fn health(&self) -> Option<Health> {
        let inner = self.lock();
        inner.health.or((inner.has_health_check && !inner.services.has_replaced).then_some(Health::Starting))
    }

    pub(crate) fn with_services<T>(&self, with: impl FnOnce(&mut Services) -> T) -> T {
        with(&mut self.lock().services)
    }

    pub(crate) fn guest_memory(&self) -> Option<GuestMemory> {
        self.lock().guest_memory.clone()
    }

    pub(crate) fn set_guest_memory(&self, memory: Option<GuestMemory>) {
        self.lock().guest_memory = memory;
    }

    pub(crate) fn set_health(&self, health: Option<Health>) {
        self.lock().health = health;
    }
}
