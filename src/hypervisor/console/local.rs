//! The background task of a [`Client`](super::client::Client) in the process that runs the machine. It needs no
//! connection, so it has no time-outs, and gets all output however slowly it is read.

use std::pin::pin;
use std::sync::Arc;

use lockstep_machine::machine::interface::Stream;
use tokio::sync::{mpsc, watch};

use super::buffer::{Admission, Attachment, ConsoleBuffer, Step};
use super::client::{Event, Lost, What};
use crate::console_port::wire::{Attach, Attached};
use crate::status::Role;

/// The most bytes of one event.
const PIECE_MAX: usize = 64 << 10;

/// The task's state.
pub(super) struct Local {
    pub console: Arc<ConsoleBuffer>,
    pub events: mpsc::Sender<(Event, Stream)>,
    pub safe: watch::Sender<u64>,
    pub takes_eof: watch::Sender<Option<bool>>,
}

impl Local {
    /// Transfers output and input until the guest ends, the host retires, or the client is dropped.
    pub(super) async fn run(self, attach: Attach, typed: mpsc::Receiver<Vec<u8>>) {
        let transfer = async {
            let Some((attachment, attached)) = self.attach(&attach).await else { return self.lost().await };
            self.takes_eof.send_replace(Some(self.console.takes_eof()));
            let Attached { vm, host, generation, output_position: position, output_end: end, .. } = attached;
            let attached = What::Attached { address: String::new(), vm, host, generation, position, end, away: None };
            self.emit(attached, Stream::Output).await;
            tokio::select! {
                () = self.read(&attachment, position) => {}
                () = self.write(&attachment, typed) => {}
            }
        };
        tokio::select! {
            () = transfer => {}
            () = self.events.closed() => {}
        }
    }

    async fn emit(&self, what: What, stream: Stream) {
        // An error means that the client was dropped, which ends the task.
        let _ = self.events.send((Event::now(what), stream)).await;
    }

    async fn lost(&self) {
        self.emit(What::Lost { address: String::new(), reason: Lost::NotLive(Role::Retired) }, Stream::Output).await;
    }

    /// Waits until the host is live. `None`: it never will be.
    async fn attach(&self, attach: &Attach) -> Option<(Attachment, Attached)> {
        loop {
            let mut changed = pin!(self.console.changed());
            changed.as_mut().enable();
            match self.console.attach(attach) {
                Admission::Attached(attachment, attached) => return Some((attachment, attached)),
                Admission::NotLive(not_live) if not_live.role != Role::Retired => changed.await,
                Admission::NotLive(_) | Admission::Refused(_) => return None,
            }
        }
    }

    async fn read(&self, attachment: &Attachment, mut position: u64) {
        loop {
            let mut changed = pin!(self.console.changed());
            changed.as_mut().enable();
            self.safe.send_replace(self.console.safe_offset(attachment));
            let mut bytes = Vec::new();
            match self.console.step_local(position, PIECE_MAX, &mut bytes) {
                (Step::Output, stream) => {
                    let next = position + bytes.len() as u64;
                    self.emit(What::Output { position, bytes }, stream).await;
                    position = next;
                }
                (Step::Gap(to), stream) => {
                    self.emit(What::Gap { from: position, to }, stream).await;
                    position = to;
                }
                (Step::Wait, _) => changed.await,
                (Step::Ended(ended), stream) => return self.emit(What::Ended(ended), stream).await,
                (Step::NotLive(_) | Step::Refused(_), _) => return self.lost().await,
            }
        }
    }

    /// Never returns: the output goes on after the end of the input.
    async fn write(&self, attachment: &Attachment, mut typed: mpsc::Receiver<Vec<u8>>) {
        let mut offset = 0;
        while let Some(bytes) = typed.recv().await {
            let sent = match bytes.len() {
                0 => self.console.end_input(attachment, offset),
                _ => self.console.offer_all(attachment, offset, &bytes).await,
            };
            // After an error the host is not live, which `read` reports.
            offset += sent.map_or(0, |()| bytes.len() as u64);
        }
        std::future::pending().await
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        self.console.set_local_reader(false);
    }
}
