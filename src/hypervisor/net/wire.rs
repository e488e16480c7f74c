//! The link of a [`Port`], and the packets that are being sent or received. Only threads that may make system calls use
//! this module.

use std::time::Duration;

use lockstep_machine::machine::packets::{HEADER, Offloads, Packets};
use lockstep_machine::os::clock::{boot_clock_ns, wall_clock_ns};
use tokio::time::Instant;

use super::NetError;
use super::lan::flooded::Flooded;
use super::link::{Handle, Link, LinkError, Medium, Sent};
use super::pcap::Capture;
use super::port::{Output, Port};
use super::spec::Backend;

/// The most packets that are received or sent in one turn. Heartbeats and acknowledgements share the thread.
const TURN_PACKETS: usize = 64;
/// A long packet counts as one packet for each of so many bytes.
const TURN_PACKET_BYTES: usize = 16 << 10;
/// Time between two attempts to reopen a lost link.
const REOPEN_EVERY: Duration = Duration::from_millis(250);
/// When the guest's addresses are announced, in milliseconds after it went live. They are repeated because frames can
/// get lost, especially while a switch is learning.
const ANNOUNCE_AFTER_MS: [u64; 5] = [0, 50, 150, 300, 600];
/// The most packets that a link may have queued while this host was not live. The longest queue of a TAP device is
/// several times shorter.
const MOST_STORED: usize = 8192;

/// An output that is being sent.
struct Leaving {
    entry: u64,
    packets: Packets,
    /// How many of them were sent.
    gone: usize,
}

/// Announcements that are still due.
struct Announcing {
    began: Instant,
    /// How many were sent.
    made: usize,
}

impl Announcing {
    fn next_at(&self) -> Option<Instant> {
        ANNOUNCE_AFTER_MS.get(self.made).map(|&ms| self.began + Duration::from_millis(ms))
    }
}

/// The result of a turn of receiving.
pub(super) enum Turn {
    /// No more packets are available now.
    Empty,
    /// There may be more packets.
    More,
}

/// The link of a port and its packets.
pub(super) struct Wire {
    backend: Backend,
    link: Option<Box<dyn Medium>>,
    /// How many times a link was opened.
    pub openings: u64,
    reopen_at: Option<Instant>,
    incoming: Packets,
    /// Only a LAN has them.
    flooded: Option<Flooded>,
    leaving: Option<Leaving>,
    /// The offloads that the guest accepts for received frames.
    offloads: Offloads,
    /// The link accepts nothing now. The caller must wait until it does.
    pub full: bool,
    pub capture: Option<Capture>,
    announcing: Option<Announcing>,
    /// Packets sent so far.
    pub packets: u64,
    pub bytes: u64,
    pub dropped: u64,
}

impl Wire {
    /// Opens the link.
    pub fn open(backend: &Backend) -> Result<Self, NetError> {
        Ok(Wire {
            backend: backend.clone(),
            link: if *backend == Backend::User { None } else { Some(Box::new(Link::open(backend)?)) },
            openings: 1,
            reopen_at: None,
            incoming: Packets::new(),
            flooded: None,
            leaving: None,
            offloads: Offloads::default(),
            full: false,
            capture: None,
            announcing: None,
            packets: 0,
            bytes: 0,
            dropped: 0,
        })
    }

    /// Gives user-mode networking a link too.
    pub fn attach(&mut self, link: Box<dyn Medium>) {
        (self.link, self.flooded) = (Some(link), Some(Flooded::default()));
    }

    /// Whether the link supports checksum and segmentation offloads.
    pub fn has_offloads(&self) -> bool {
        !matches!(self.backend, Backend::Socket(_))
    }

    /// Whether the link is a TAP device.
    pub fn has_tap(&self) -> bool {
        matches!(self.backend, Backend::Tap(_))
    }

    /// The file descriptor to wait for, if the link is open.
    pub fn handle(&self) -> Option<Handle> {
        self.link.as_ref().map(|link| link.handle())
    }

    /// Whether the link is open.
    pub fn is_open(&self) -> bool {
        self.link.is_some()
    }

    /// How many packets of the current output still have to be sent.
    pub fn being_sent(&self) -> usize {
        self.leaving.as_ref().map_or(0, |leaving| leaving.packets.len() - leaving.gone)
    }

    /// The log entry of the output that is being sent.
    pub fn leaving_entry(&self) -> Option<u64> {
        self.leaving.as_ref().map(|leaving| leaving.entry)
    }

    /// When [`on_time`](Self::on_time) has something to do next.
    pub fn next_at(&self) -> Option<Instant> {
        let announcing = self.announcing.as_ref().and_then(Announcing::next_at);
        [announcing, self.reopen_at].into_iter().flatten().min()
    }

    /// Reopens the link and sends announcements, if they are due.
    pub fn on_time(&mut self, port: &Port) {
        let now = Instant::now();
        if self.reopen_at.is_some_and(|at| at <= now) {
            self.reopen();
        }
        if self.announcing.as_ref().and_then(Announcing::next_at).is_some_and(|at| at <= now) {
            self.announce(port);
        }
    }

    /// Sets the offloads that the guest accepts for received frames.
    pub fn set_offloads(&mut self, offloads: Offloads) {
        self.offloads = offloads;
        if let Some(Err(error)) = self.link.as_mut().map(|link| link.set_offloads(offloads)) {
            // The guest then receives complete frames, which is slower but correct.
            tracing::warn!(%error, "cannot turn on offloads at the TAP device");
        }
    }

    fn reopen(&mut self) {
        match Link::open(&self.backend) {
            Ok(link) => {
                tracing::info!("the network link is open again");
                self.link = Some(Box::new(link));
                self.set_offloads(self.offloads);
                self.openings += 1;
                self.reopen_at = None;
            }
            Err(error) => {
                tracing::debug!(error = &error as &dyn std::error::Error, "cannot reopen the network link yet");
                self.reopen_at = Some(Instant::now() + REOPEN_EVERY);
            }
        }
    }

    fn lose(&mut self, error: LinkError) {
        tracing::warn!(error = &error as &dyn std::error::Error, "the network link is lost; reopening it");
        self.link = None;
        self.full = false;
        self.reopen_at = Some(Instant::now() + REOPEN_EVERY);
    }

    /// Discards the packets that have arrived so far.
    pub fn discard(&mut self) {
        if self.link.is_none() && self.backend != Backend::User {
            self.reopen();
        }
        let mut discarded = 0;
        while let Some(link) = &mut self.link {
            match link.receive(&mut self.incoming, TURN_PACKETS) {
                Ok(more) => {
                    discarded += self.incoming.len();
                    self.incoming.clear();
                    if !more || discarded >= MOST_STORED {
                        return;
                    }
                }
                Err(error) => self.lose(error),
            }
        }
    }

    /// Takes the output that was sent in part.
    pub fn take_leaving(&mut self) -> Option<(u64, Packets)> {
        self.leaving.take().map(|leaving| (leaving.entry, leaving.packets))
    }

    /// Stops sending.
    pub fn stop(&mut self) {
        self.close_within_a_packet();
        self.leaving = None;
        self.full = false;
        self.announcing = None;
        self.capture = None;
    }

    /// Receives one turn of packets. Returns whether there may be more, and whether the guest must be reminded later.
    pub fn receive(&mut self, port: &Port) -> (Turn, bool) {
        let Some(link) = &mut self.link else { return (Turn::Empty, false) };
        let turn = match link.receive(&mut self.incoming, TURN_PACKETS) {
            Ok(true) => Turn::More,
            Ok(false) => Turn::Empty,
            Err(error) => {
                self.lose(error);
                Turn::Empty
            }
        };
        if let Some(flooded) = &mut self.flooded
            && !port.state().live
        {
            flooded.keep(&self.incoming, boot_clock_ns());
        }
        (turn, Self::deliver(port, &mut self.incoming, &self.capture))
    }

    /// Gives the guest what this host has overheard before it went live.
    pub fn deliver_flooded(&mut self, port: &Port) {
        let Some(flooded) = &mut self.flooded else { return };
        flooded.take(&mut self.incoming, boot_clock_ns());
        if Self::deliver(port, &mut self.incoming, &self.capture) {
            port.to_remind.notify_one();
        }
    }

    /// Queues `packets` for the guest, which leaves them empty. Returns whether the guest must be reminded later.
    pub fn deliver(port: &Port, packets: &mut Packets, capture: &Option<Capture>) -> bool {
        Self::queue(port, packets, capture) && !port.wake()
    }

    /// The same, but it tells nobody. Returns whether they are for the guest on this host.
    pub fn queue(port: &Port, packets: &mut Packets, capture: &Option<Capture>) -> bool {
        let mut state = port.state();
        if state.forwards && !packets.is_empty() {
            state.received.append(packets, |_| ());
            port.to_forward.notify_one();
            return false;
        }
        if !state.live || packets.is_empty() {
            packets.clear();
            return false;
        }
        let see = |packets: &Packets| {
            if let Some(capture) = capture {
                capture.frames(wall_clock_ns(), packets.iter().map(|packet| &packet[HEADER..]));
            }
        };
        let dropped = state.received.append(packets, see);
        state.rx_dropped += dropped as u64;
        true
    }

    /// Sends packets that may leave, for one turn. Returns whether there are more.
    pub fn send(&mut self, port: &Port) -> bool {
        self.full = false;
        let mut budget = TURN_PACKETS;
        loop {
            // The gate is checked before each write, because the lease may have expired since the last one.
            let mut state = port.state();
            let leaving = match &mut self.leaving {
                Some(leaving) if state.may_leave(leaving.entry) => leaving,
                Some(_) => return false,
                None if budget == 0 => return true,
                None => {
                    let Some((entry, Output { packets, stamp })) = state.next_output() else { return false };
                    drop(state);
                    let (switched, packets) = port.switch.divert(packets, stamp);
                    budget = budget.saturating_sub(self.count_switched(&switched));
                    self.leaving = (!packets.is_empty()).then_some(Leaving { entry, packets, gone: 0 });
                    continue;
                }
            };
            drop(state);
            if budget == 0 {
                return true;
            }
            let Some(link) = &mut self.link else {
                // Without a link, packets are lost, as with an unplugged cable.
                self.dropped += self.being_sent() as u64;
                self.leaving = None;
                continue;
            };
            let gone = match link.send(&leaving.packets, leaving.gone) {
                Ok(Sent::Left(count)) => {
                    let packets = (leaving.gone..leaving.gone + count).filter_map(|index| leaving.packets.get(index));
                    let frames = packets.map(|packet| &packet[HEADER..]);
                    let bytes = frames.clone().map(<[u8]>::len).sum::<usize>();
                    self.packets += count as u64;
                    self.bytes += bytes as u64;
                    budget = budget.saturating_sub(bytes / TURN_PACKET_BYTES);
                    if let Some(capture) = &self.capture {
                        capture.frames(wall_clock_ns(), frames);
                    }
                    count
                }
                Ok(Sent::Refused) => {
                    self.dropped += 1;
                    1
                }
                Ok(Sent::Full) => {
                    self.full = true;
                    return false;
                }
                Err(error) => {
                    self.lose(error);
                    continue;
                }
            };
            leaving.gone += gone;
            budget = budget.saturating_sub(gone);
            if leaving.gone == leaving.packets.len() {
                self.leaving = None;
            }
        }
    }

    /// Counts packets that have left through the switch. Returns their share of a turn.
    fn count_switched(&mut self, packets: &Packets) -> usize {
        self.packets += packets.len() as u64;
        self.bytes += super::frame_bytes(packets);
        if let Some(capture) = self.capture.as_ref().filter(|_| !packets.is_empty()) {
            capture.frames(wall_clock_ns(), packets.iter().map(|packet| &packet[HEADER..]));
        }
        packets.len() + packets.bytes().len() / TURN_PACKET_BYTES
    }

    /// Begins to announce that the guest is on this host.
    pub fn begin_to_announce(&mut self, port: &Port) {
        self.announcing = Some(Announcing { began: Instant::now(), made: 0 });
        self.announce(port);
    }

    fn announce(&mut self, port: &Port) {
        let Some(announcing) = &mut self.announcing else { return };
        announcing.made += 1;
        let packets = port.state().addresses.announcement();
        let Some(link) = self.link.as_mut().filter(|link| !link.is_within_a_packet()) else { return };
        let mut sent = 0;
        while sent < packets.len() && port.state().held.gate.is_open(boot_clock_ns()) {
            match link.send(&packets, sent) {
                Ok(Sent::Left(count)) => sent += count,
                // The announcement is repeated later.
                Ok(Sent::Full | Sent::Refused) => break,
                Err(error) => return self.lose(error),
            }
        }
        if let Some(capture) = &self.capture {
            let frames = (0..sent).filter_map(|index| packets.get(index)).map(|packet| &packet[HEADER..]);
            capture.frames(wall_clock_ns(), frames);
        }
        // So few bytes are usually written completely or not at all.
        self.close_within_a_packet();
    }

    /// Closes the link if a packet was sent only in part. Otherwise the other end would take the next bytes for its
    /// rest.
    fn close_within_a_packet(&mut self) {
        if self.link.as_ref().is_some_and(|link| link.is_within_a_packet()) {
            self.link = None;
            self.reopen_at = Some(Instant::now() + REOPEN_EVERY);
        }
    }
}
