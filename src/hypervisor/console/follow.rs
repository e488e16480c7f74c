//! The background task of a [`Client`](super::client::Client): it stays attached to the host that runs the machine.
//!
//! ```text
//!            first host that attaches                 closed, or silent for long
//!   search ───────────────────────────> attached ──────────────────────────────> search
//!                                        │    ^
//!                       silent for a while    sends again
//!                                        v    │
//!                                       suspecting ── another host attaches ──> attached there
//! ```
//!
//! A stopped process (`SIGSTOP`) keeps its connections open, so the client must also react to silence. While it
//! suspects the live host, it calls the other hosts and sends no input, because the values in its `Attach` message must
//! stay valid. [`Session`] keeps the counters; [`dial`](super::dial) makes the calls.

use super::client::{ClientError, Event, HostProblem, Keyboard, Lost, Options, What};
use super::dial::{Dials, LiveConnection, News, Note};
use super::server::KEEP_ALIVE;
use super::session::Session;
use crate::console_port::wire::{self, ClientMessage, DATA_MAX, Purpose, ServerMessage};
use lockstep_machine::machine::interface::Stream;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// The task's state.
pub(super) struct Core {
    pub(super) options: Options,
    /// The VM that is expected, if any.
    pub(super) vm: Option<String>,
    /// The hosts known so far.
    pub(super) addresses: Vec<String>,
    pub(super) session: Session,
    pub(super) events: mpsc::Sender<(Event, Stream)>,
    pub(super) typed: mpsc::Receiver<Vec<u8>>,
    pub(super) safe: watch::Sender<u64>,
    pub(super) takes_eof: watch::Sender<Option<bool>>,
}

/// How an attachment ended.
enum Outcome {
    /// The client was dropped, or the guest has ended.
    Over,
    /// The host is lost. The time is when it was last known to be alive.
    Lost(Lost, Instant),
    /// Another host has attached the session. The time is when the old host was last known to be alive.
    Moved(Box<LiveConnection>, Instant),
}

impl Core {
    /// Hosts named by other hosts are added until there are this many.
    const ADDRESSES_MAX: usize = 8;
    /// The host, whose guest may be waiting for this client, is told each time that so many bytes were received.
    const REPORT_BYTES: u64 = 256 << 10;

    /// Follows the machine until its guest ends, the client is dropped, or no host can be used.
    pub(super) async fn run(mut self) {
        let mut lost_at = None;
        let mut moved = None;
        loop {
            let link = match moved.take() {
                Some(link) => link,
                None => match self.search(lost_at.is_some()).await {
                    Ok(Some(link)) => link,
                    Ok(None) => return,
                    Err(error) => return self.emit(What::Failed(error)).await,
                },
            };
            let address = link.address.clone();
            let outcome = match self.session.attached(&link.attached) {
                Ok(()) => self.exchange(*link, lost_at).await,
                Err(error) => {
                    tokio::time::sleep(self.options.timing.retry_max).await;
                    Outcome::Lost(error.into(), Instant::now())
                }
            };
            let (reason, at) = match outcome {
                Outcome::Over => return,
                Outcome::Lost(reason, at) => (reason, at),
                Outcome::Moved(link, at) => {
                    moved = Some(link);
                    (Lost::Silent, at)
                }
            };
            // If the new host fails at once, the time away still counts from the first loss.
            lost_at = Some(at);
            self.emit(What::Lost { address, reason }).await;
        }
    }

    async fn emit(&self, what: What) {
        // An error means that the receiver was dropped. The next wait detects that.
        let _ = self.events.send(event(what)).await;
    }

    /// Looks for the live host. `None`: the client was dropped.
    async fn search(&mut self, again: bool) -> Result<Option<Box<LiveConnection>>, ClientError> {
        /// If a host gives a wrong answer, the other hosts get this long to give a better one.
        const DOUBT: Duration = Duration::from_secs(5);
        self.renew();
        let begun = Instant::now();
        let limit = if again { self.options.reattach } else { self.options.first_attach };
        let mut problems: BTreeMap<String, HostProblem> =
            self.addresses.iter().map(|address| (address.clone(), HostProblem::NoAnswer)).collect();
        let (vm, attach) = (self.vm.clone(), self.session.attach());
        let mut dials = Dials::start(vm, self.addresses.iter(), attach, Purpose::Console, self.options.timing);
        loop {
            let finals = problems.values().filter(|t| matches!(t, HostProblem::Unusable(e) if e.is_final())).count();
            let limit = match finals {
                // Each host gets enough time for its first message.
                0 if problems.values().any(|t| matches!(t, HostProblem::NoAnswer)) => {
                    limit.map(|limit| limit.max(self.options.timing.hello))
                }
                0 => limit,
                some if some == problems.len() => Some(Duration::ZERO),
                _ => Some(limit.map_or(DOUBT, |limit| limit.min(DOUBT))),
            };
            let give_up = async {
                match limit {
                    Some(limit) => sleep_until(begun + limit).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = self.events.closed() => return Ok(None),
                news = dials.next() => match news {
                    News::Attached(link) => return Ok(Some(link)),
                    News::Note(Note::Waiting { address, role, peer }) => {
                        if let Some(peer) = self.learn(peer) {
                            problems.insert(peer.clone(), HostProblem::NoAnswer);
                            dials.call(peer);
                        }
                        problems.insert(address.clone(), HostProblem::Waiting(role));
                        let _ = self.events.try_send(event(What::Waiting { address, role }));
                    }
                    News::Note(Note::Failed { address, error }) => {
                        let error = Arc::new(error);
                        let before = problems.insert(address.clone(), HostProblem::Unusable(error.clone()));
                        if before.map(|problem| problem.to_string()) != Some(error.to_string()) {
                            let _ = self.events.try_send(event(What::Unusable { address, error }));
                        }
                    }
                },
                hosts = other_hosts(&mut self.options.hosts) => {
                    for new in self.take_over(hosts) {
                        problems.insert(new.clone(), HostProblem::NoAnswer);
                        dials.call(new);
                    }
                }
                Some(bytes) = self.typed.recv(), if self.session.room() >= Keyboard::PIECE_MAX => {
                    self.on_typed(&bytes);
                }
                () = give_up => return Err(ClientError::NoHost(problems.into_iter().collect())),
            }
        }
    }

    /// Updates the list of hosts if `Options::hosts` has changed.
    fn renew(&mut self) {
        if self.options.hosts.has_changed().unwrap_or(false) {
            let hosts = self.options.hosts.borrow_and_update().clone();
            self.take_over(hosts);
        }
    }

    /// Replaces the list of hosts. Returns the new ones.
    fn take_over(&mut self, hosts: Vec<String>) -> Vec<String> {
        let before = std::mem::replace(&mut self.addresses, hosts);
        self.addresses.iter().filter(|address| !before.contains(address)).cloned().collect()
    }

    /// Adds the address of a host that another host has named, if it is new.
    fn learn(&mut self, peer: Option<String>) -> Option<String> {
        let peer = peer.filter(|peer| !self.addresses.contains(peer) && self.addresses.len() < Self::ADDRESSES_MAX)?;
        self.addresses.push(peer.clone());
        Some(peer)
    }

    /// Transfers output and input until the host is lost or the guest ends.
    async fn exchange(&mut self, link: LiveConnection, lost_at: Option<Instant>) -> Outcome {
        let LiveConnection { address, mut reader, mut writer, attached } = link;
        self.learn(attached.peer);
        self.takes_eof.send_replace(Some(reader.was_marked()));
        let mut reported: Option<u64> = None;
        let (timing, events) = (self.options.timing, self.events.clone());
        let (mut last_received, mut last_sent) = (Instant::now(), Instant::now());
        // While an event waits for room in the channel, the socket is not read. This bounds the buffered output.
        let mut waiting = Some(event(What::Attached {
            address: address.clone(),
            vm: attached.vm,
            host: attached.host,
            generation: attached.generation,
            position: attached.output_position,
            end: attached.output_end,
            away: lost_at.map(|at| last_received - at),
        }));
        let (mut over, mut cannot_send) = (false, false);
        let (mut out, mut written) = (Vec::new(), 0);
        let mut dials: Option<Dials> = None;
        loop {
            if out.is_empty() && dials.is_none() && !cannot_send {
                if self.session.has_sent_all() {
                    // No host acknowledges the end. It counts as one more byte once it has left.
                    self.safe.send_replace(self.session.safe_offset() + 1);
                }
                while let Some((offset, bytes)) = self.session.next_input(DATA_MAX) {
                    ClientMessage::Input { offset, bytes: &bytes }.encode(&mut out);
                }
                if let Some(offset) = self.session.next_end() {
                    wire::encode_end(offset, &mut out);
                }
                let position = self.session.position();
                if reported.is_none_or(|reported| position - reported >= Self::REPORT_BYTES)
                    || last_sent.elapsed() >= KEEP_ALIVE
                {
                    wire::encode_received(*reported.insert(position), &mut out);
                }
            }
            self.renew();
            let can_suspect = dials.is_none() && self.addresses.len() > 1;
            let suspect_at = last_received + if can_suspect { timing.suspect } else { timing.silence };
            let wake_at = if dials.is_none() && out.is_empty() && !cannot_send {
                suspect_at.min(last_sent + KEEP_ALIVE)
            } else {
                suspect_at
            };
            tokio::select! {
                // Input has priority. Its acknowledgements bound it, whereas output is unbounded.
                biased;
                () = events.closed() => return Outcome::Over,
                result = writer.write(&out[written..]), if !out.is_empty() => match result {
                    Ok(bytes) => {
                        written += bytes;
                        last_sent = Instant::now();
                        if written == out.len() {
                            out.clear();
                            written = 0;
                        }
                    }
                    // The host may have sent the reason before it closed the connection, so reading continues.
                    Err(_) => {
                        cannot_send = true;
                        out.clear();
                    }
                },
                Some(bytes) = self.typed.recv(), if self.session.room() >= Keyboard::PIECE_MAX => {
                    self.on_typed(&bytes);
                }
                permit = events.reserve(), if waiting.is_some() => {
                    if let (Ok(permit), Some(event)) = (permit, waiting.take()) {
                        permit.send(event);
                    }
                    if over {
                        return Outcome::Over;
                    }
                    last_received = Instant::now();
                }
                message = reader.server_message_with_stream(), if waiting.is_none() => {
                    last_received = Instant::now();
                    dials = None;
                    let (message, stream) = match message {
                        Ok(Some(message)) => message,
                        Ok(None) => return Outcome::Lost(Lost::Closed, last_received),
                        Err(error) => return Outcome::Lost(error.into(), last_received),
                    };
                    match self.on_message(message) {
                        Ok(what) => {
                            over = matches!(what, Some(What::Ended(_)));
                            waiting = what.map(|what| (Event::now(what), stream));
                        }
                        Err(lost) => return Outcome::Lost(lost, last_received),
                    }
                }
                link = attached_elsewhere(&mut dials) => return Outcome::Moved(link, last_received),
                () = sleep_until(wake_at) => {
                    if waiting.is_some() {
                        last_received = Instant::now();
                        continue;
                    }
                    if last_received.elapsed() >= timing.silence {
                        return Outcome::Lost(Lost::Silent, last_received);
                    }
                    if last_received.elapsed() < timing.suspect || self.addresses.len() == 1 {
                        continue;
                    }
                    let others = self.addresses.iter().filter(|&other| *other != address);
                    dials.get_or_insert_with(|| {
                        Dials::start(self.vm.clone(), others, self.session.attach(), Purpose::Console, timing)
                    });
                }
            }
        }
    }

    fn on_typed(&mut self, bytes: &[u8]) {
        if bytes.is_empty() { self.session.end_input() } else { self.session.typed(bytes) }
    }

    fn on_message(&mut self, message: ServerMessage<'_>) -> Result<Option<What>, Lost> {
        Ok(match message {
            ServerMessage::Output { position, bytes } => {
                let (position, bytes) = self.session.output(position, bytes)?;
                (!bytes.is_empty()).then(|| What::Output { position, bytes: bytes.to_vec() })
            }
            ServerMessage::Gap(to) => self.session.gap(to).map(|(from, to)| What::Gap { from, to }),
            ServerMessage::InputAck(offset) => {
                self.session.input_safe(offset)?;
                self.safe.send_replace(self.session.safe_offset());
                None
            }
            ServerMessage::KeepAlive => None,
            ServerMessage::Ended(ended) => Some(What::Ended(ended)),
            ServerMessage::NotLive(not_live) => {
                self.learn(not_live.peer);
                return Err(Lost::NotLive(not_live.role));
            }
            ServerMessage::Refused(refusal) => return Err(Lost::Refused(refusal)),
            ServerMessage::Attached(_) | ServerMessage::Status(_) | ServerMessage::Answer(_) => {
                return Err(Lost::OutOfPlace);
            }
        })
    }
}

/// The new list of hosts, as soon as it changes. Waits for ever if the sender was dropped.
async fn other_hosts(hosts: &mut watch::Receiver<Vec<String>>) -> Vec<String> {
    match hosts.changed().await {
        Ok(()) => hosts.borrow_and_update().clone(),
        Err(_) => std::future::pending().await,
    }
}

async fn attached_elsewhere(dials: &mut Option<Dials>) -> Box<LiveConnection> {
    let Some(dials) = dials else { return std::future::pending().await };
    loop {
        if let News::Attached(link) = dials.next().await {
            return link;
        }
    }
}

fn event(what: What) -> (Event, Stream) {
    (Event::now(what), Stream::Output)
}
