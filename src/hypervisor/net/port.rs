//! Connects the vCPU thread with the network. Received packets wait in a bounded queue, like in the ring of a network
//! card. Sent packets wait until their log entry is released.
//!
//! ```text
//!  vCPU thread                      │ the thread of the logging channel and the protocol
//!    take ◄── received (bounded) ◄──┼── run: reads from the link; wakes the guest, or stops it a little later
//!    sent ──► held, by entry ───────┼──► release: writes to the link, at once
//!                                   │    run: writes what the link did not take at once, and what an unprotected
//!                                   │         guest sends
//! ```
//!
//! There are two locks. `state` is shared with the vCPU thread, so no system call is made while it is held. `wire`
//! guards the link. It is held while packets are sent or received and while the gate changes. The vCPU thread takes it
//! only to set the link's offloads, and for the packets that have woken it. `wire` is locked before `state`. The
//! [switch](super::user) takes its own lock last.

use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use lockstep_machine::log::entry::{LogPosition, WriterId};
use lockstep_machine::machine::packets::{HEADER, Offloads, Packets};
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_machine::os::host_events::HostEvents;
use lockstep_replication::output_gate::{Gated, HeldOutputs, OutputGate, Protection};
use tokio::sync::Notify;

use super::NetError;
use super::announce::Addresses;
use super::early::{Early, Recipient, Stamp};
use super::lan::{Lan, LanLink};
use super::link::LinkError;
use super::pcap::Capture;
use super::received::Received;
use super::replayed::Replayed;
use super::spec::Backend;
use super::tap::TapError;
use super::user::docker;
use super::user::inlet::Inlets;
use super::user::packet::{Ip, SWITCH_MAC};
use super::user::publish::Listener;
use super::user::router::Directory;
use super::user::service::Service;
use super::user::setting;
use super::user::switch::Switch;
use super::wire::Wire;
use crate::execution::{Disk, Network};
use crate::status::NetStatus;
use crate::status::address::{AddressFault, NewLease};

/// Tells the vCPU thread that packets are waiting. `false`: the guest is computing, and the port must call the
/// [`Reminder`] after a while.
pub type Waker = Box<dyn Fn() -> bool + Send>;
/// Stops a computing guest so that it receives the waiting packets.
pub type Reminder = Box<dyn Fn() + Send>;

/// The most bytes that wait to be sent, released or not. Further packets are dropped, as by a congested switch.
const MAX_HELD_BYTES: usize = 16 << 20;

/// How long the link may take for each of the last packets of a guest that has ended.
const DRAIN_TIME: Duration = Duration::from_secs(5);

/// Packets of the guest that wait at the gate.
pub(super) struct Output {
    pub packets: Packets,
    /// Early packets have one.
    pub stamp: Option<Stamp>,
}

impl From<Packets> for Output {
    fn from(packets: Packets) -> Self {
        Output { packets, stamp: None }
    }
}

/// The state shared by the vCPU thread and the network.
#[derive(Default)]
pub(super) struct State {
    pub received: Received,
    pub held: HeldOutputs<Output>,
    held_bytes: usize,
    held_packets: usize,
    replayed: Replayed,
    pub addresses: Addresses,
    pub live: bool,
    /// This host has handed the machine over, and forwards packets that still arrive for it.
    pub forwards: bool,
    /// A task waits for room in `received`.
    wants_room: bool,
    pub rx_packets: u64,
    pub rx_bytes: u64,
    pub rx_dropped: u64,
    tx_dropped: u64,
}

impl State {
    /// Whether the output of this entry may leave now.
    pub fn may_leave(&self, entry: u64) -> bool {
        self.live && self.held.gate.may_leave(entry, boot_clock_ns())
    }

    /// Whether this host runs the guest, and is sure that no other one does.
    pub fn may_send(&self) -> bool {
        self.live && self.held.gate.is_open(boot_clock_ns())
    }

    /// Takes the next output that may leave.
    pub fn next_output(&mut self) -> Option<(u64, Output)> {
        let is_early = |output: &Output| output.stamp.is_some();
        let (entry, output) = if self.live { self.held.pop_early(boot_clock_ns(), is_early)? } else { return None };
        self.held_bytes -= output.packets.bytes().len();
        self.held_packets -= output.packets.len();
        Some((entry, output))
    }

    fn hold_output(&mut self, entry: u64, output: Output) {
        let (bytes, packets) = (output.packets.bytes().len(), output.packets.len());
        if self.held_bytes + bytes > MAX_HELD_BYTES {
            self.tx_dropped += packets as u64;
            return;
        }
        self.held_bytes += bytes;
        self.held_packets += packets;
        self.held.push(entry, output);
    }

    /// Queues the packets of the replay before those that the live guest has sent since. Both are held in the same way.
    fn hold_replayed(&mut self) {
        let since = self.held.take();
        (self.held_bytes, self.held_packets) = (0, 0);
        while let Some((entry, packets)) = self.replayed.pop() {
            self.hold_output(entry, packets.into());
        }
        since.into_iter().for_each(|(entry, output)| self.hold_output(entry, output));
    }

    fn forget_all(&mut self) {
        (self.live, self.forwards) = (false, false);
        self.received.clear();
        (self.held, self.replayed) = Default::default();
        (self.held_bytes, self.held_packets) = (0, 0);
    }
}

/// Connects the vCPU thread with the network.
pub struct Port {
    state: Mutex<State>,
    wire: Mutex<Wire>,
    waker: Mutex<Option<(Waker, Reminder)>>,
    /// Notified when packets have arrived that must be [forwarded](Self::forwarded).
    pub(super) to_forward: Notify,
    /// Notified when [`run`](Self::run) has something to do.
    pub(super) changed: Notify,
    /// Notified when a computing guest has packets from the switch.
    pub(super) to_remind: Notify,
    /// Notified when there is more room for received packets.
    room: Notify,
    pub(super) switch: Switch,
    pub(crate) early: Arc<Early>,
    pub(super) inlets: Inlets,
    pub(super) service: Service,
    pub(super) lan: OnceLock<Arc<Lan>>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Port {
    /// Opens the link. Nothing is received or sent before [`go_live`](Self::go_live).
    pub fn open(backend: &Backend) -> Result<Arc<Self>, NetError> {
        Ok(Arc::new(Port {
            state: Mutex::default(),
            wire: Mutex::new(Wire::open(backend)?),
            waker: Mutex::new(None),
            to_forward: Notify::new(),
            changed: Notify::new(),
            to_remind: Notify::new(),
            room: Notify::new(),
            switch: Switch::new(*backend == Backend::User),
            early: Arc::default(),
            inlets: Inlets::default(),
            service: Service::new(*backend == Backend::User),
            lan: OnceLock::new(),
        }))
    }

    /// Has [`run`](Self::run) lead the clients of these sockets to the guest, on whichever host of its pair it runs.
    pub fn publish(&self, listeners: Vec<Listener>) {
        self.service.publish(listeners);
    }

    /// Those ports, as `--publish` takes them.
    pub(crate) fn published(&self) -> Vec<String> {
        lock(&self.service.published).clone()
    }

    /// Tells [`run`](Self::run) where to find the guest's neighbours, if it is a member of a network.
    pub fn set_directory(&self, directory: Directory) {
        *lock(&self.service.directory) = Some(directory);
    }

    /// Adopts the card and the addresses of the guest that this host is to run.
    pub fn configure(&self, boot: &Boot) -> Result<(), NetError> {
        let Some(card) = boot.net else { return Ok(()) };
        self.set_mac(card.mac);
        if let Some(lan) = self.lan.get() {
            setting(&boot.command_line, "inner=").ok_or(NetError::NeedsUser)?;
            let fixed = setting(&boot.command_line, "ip=").and_then(|text| text.split('/').next()?.parse().ok());
            if fixed != lan.fixed {
                return Err(NetError::NeedsLink);
            }
            lan.given.compare(&boot.command_line, card.mac);
            let failure = |source| LinkError::Tap(TapError::Setup { name: "of --address".into(), source });
            lan.adopt(card.mac).map_err(failure)?;
        }
        self.switch.configure(card, &boot.command_line)
    }

    /// Adds the guest's own address to user-mode networking. Call this before [`configure`](Self::configure).
    pub fn attach(&self, lan: Lan) {
        let lan = self.lan.get_or_init(|| Arc::new(lan)).clone();
        self.wire().attach(Box::new(LanLink(lan, vec![0; Packets::MAX_PACKET].into())));
    }

    /// Whether this guest was booted with an address of its own, which this host cannot give it.
    pub(crate) fn lacks_address_of(&self, boot: &Boot) -> bool {
        setting(&boot.command_line, "inner=").is_some() && self.lan.get().is_none()
    }

    /// That address, if this host runs the guest.
    pub(crate) fn address(&self) -> Option<std::net::Ipv4Addr> {
        self.lan.get().filter(|_| self.state().live)?.address()
    }

    /// What is wrong with it.
    pub(crate) fn address_fault(&self) -> Option<AddressFault> {
        self.lan.get().filter(|_| self.state().live)?.address_fault()
    }

    pub(crate) fn take_new_lease(&self) -> Option<NewLease> {
        self.lan.get()?.take_new_lease()
    }

    /// Sets what answers at the guest's `docker.sock`.
    pub fn set_docker_api(&self, server: docker::Server) {
        _ = self.service.docker_api.set(server);
    }

    /// Tells tunnels the console port of the other host.
    pub(crate) fn set_peer(&self, console: Option<&str>) {
        self.switch.set_peer(console);
    }

    /// The VMs to which the guest is likely to send most.
    pub(crate) async fn closest_neighbours(&self) -> Vec<String> {
        self.switch.closest_neighbours().await
    }

    /// Tells the neighbours whether the VM takes early packets.
    pub(crate) fn set_recipient(&self, recipient: Option<Recipient>) {
        self.switch.set_recipient(recipient);
    }

    /// Sets the generation in which this host is about to [go live](Self::go_live).
    pub(crate) fn set_generation(&self, generation: u64) {
        self.switch.set_generation(generation);
    }

    /// From now on, also writes all received and sent packets to the file `path`, which is created or emptied.
    pub fn capture(&self, path: &Path) -> Result<(), NetError> {
        let capture = Capture::create(path)?;
        self.wire().capture = Some(capture);
        Ok(())
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn wire(&self) -> MutexGuard<'_, Wire> {
        lock(&self.wire)
    }

    /// Whether the link supports checksum and segmentation offloads.
    pub fn has_offloads(&self) -> bool {
        self.wire().has_offloads()
    }

    /// Whether the link is a TAP device.
    pub fn has_tap(&self) -> bool {
        self.wire().has_tap() || self.lan.get().is_some()
    }

    /// Sets the MAC address of the card. It is announced as soon as this host is live, because a switch may still
    /// expect it elsewhere.
    pub fn set_mac(&self, mac: [u8; 6]) {
        self.state().addresses.set_mac(mac);
    }

    /// Sets the functions that are called when packets wait for the guest.
    pub fn set_waker(&self, waker: Waker, reminder: Reminder) {
        *lock(&self.waker) = Some((waker, reminder));
        if !self.state().received.is_empty() {
            self.wake();
        }
    }

    /// Tells the vCPU thread that packets are waiting. `false`: the guest is computing.
    pub(super) fn wake(&self) -> bool {
        lock(&self.waker).as_ref().is_none_or(|(waker, _)| waker())
    }

    /// Stops a computing guest if packets are still waiting.
    pub(super) fn remind(&self) {
        if !self.state().received.is_empty()
            && let Some((_, reminder)) = &*lock(&self.waker)
        {
            reminder();
        }
    }

    /// This host runs the machine now: it announces the guest's address and receives packets. Packets that arrived
    /// earlier are discarded, except recent TCP segments from a LAN. Packets that the replayed guest has sent are sent
    /// again, unless they are known to have [left](Self::left) the primary.
    pub fn go_live(&self, protection: Protection) {
        let mut wire = self.wire();
        wire.discard();
        {
            let mut state = self.state();
            (state.live, state.forwards) = (true, false);
            state.hold_replayed();
            state.held.gate.go_live(protection);
        }
        self.switch.set_live(true);
        self.lan.get().inspect(|lan| lan.go_live());
        wire.deliver_flooded(self);
        wire.begin_to_announce(self);
        self.send(&mut wire);
        drop(wire);
        // Further announcements are due later.
        self.changed.notify_one();
    }

    /// Sends the packets that may leave. [`run`](Self::run) sends the rest if the link is full, or if there are so many
    /// packets that this thread would be busy for long.
    fn send(&self, wire: &mut Wire) {
        let openings = (wire.openings, wire.is_open());
        let more = wire.send(self);
        if more || wire.full || openings != (wire.openings, wire.is_open()) {
            self.changed.notify_one();
        }
    }

    /// After the guest's end: waits until [`run`](Self::run) has sent its last packets, but not for a link that takes
    /// none.
    pub async fn drain(&self) {
        while let packets @ 1.. = self.counters().tx_held {
            let sent = async {
                while self.counters().tx_held == packets {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            if tokio::time::timeout(DRAIN_TIME, sent).await.is_err() {
                return tracing::warn!(packets, "the network link did not take the guest's last packets");
            }
        }
        self.switch.drain().await;
    }

    /// Before the process ends: gives clients and servers what the guest has sent them, and closes their connections.
    pub(crate) async fn close(&self) {
        self.service.finish().await;
    }

    /// Packets of entries below this number were sent or dropped, so none of them can be missing.
    pub fn left_below(&self) -> u64 {
        let wire = self.wire();
        let left_below = self.state().held.left_below();
        wire.leaving_entry().map_or(left_below, |entry| entry.min(left_below))
    }

    /// Another host runs the machine from now on, and this one replays it. Packets not sent yet are kept like those of
    /// a replay.
    pub fn follow(&self) {
        let mut wire = self.wire();
        let mut state = self.state();
        let (held, mut received) = (state.held.take(), std::mem::take(&mut state.received));
        // The other host would not learn what they depend on.
        if !self.early.take_unlogged().is_empty() {
            received.clear();
        }
        state.forget_all();
        (state.received, state.forwards) = (received, true);
        let leaving = wire.take_leaving();
        for (entry, packets) in
            leaving.into_iter().chain(held.into_iter().map(|(entry, output)| (entry, output.packets)))
        {
            state.replayed.push(entry, &packets);
        }
        drop(state);
        wire.stop();
        self.leave_switch();
        self.to_forward.notify_one();
    }

    /// After [`follow`](Self::follow): waits for packets that still arrive here for the guest.
    pub(crate) async fn forwarded(&self) -> Packets {
        loop {
            {
                let mut state = self.state();
                if state.forwards
                    && let Some(packets) = state.received.take(Packets::MAX_COUNT)
                {
                    return packets;
                }
            }
            self.to_forward.notified().await;
        }
    }

    /// Ends forwarding: the network has had time to learn the guest's new location.
    pub(crate) fn end_forwarding(&self) {
        let mut state = self.state();
        if std::mem::take(&mut state.forwards) {
            state.received.clear();
        }
    }

    /// Adds packets for the guest that arrived at the other host and were forwarded.
    pub fn inject(&self, mut packets: Packets) {
        let mut state = self.state();
        if state.live {
            let dropped = state.received.append(&mut packets, |_| ());
            state.rx_dropped += dropped as u64;
            drop(state);
            self.wake();
        }
    }

    /// This host does not run the machine (any more). Nothing is sent or received.
    pub fn not_live(&self) {
        let mut wire = self.wire();
        self.state().forget_all();
        self.early.take_unlogged();
        wire.stop();
        self.leave_switch();
    }

    fn leave_switch(&self) {
        self.switch.set_live(false);
        self.switch.set_recipient(None);
        self.lan.get().inspect(|lan| lan.has_changed());
        self.room.notify_waiters();
    }

    /// Adds packets from the switch for the guest. Unlike a link, their sender can wait for room.
    pub(super) async fn offer(&self, mut packets: Packets) {
        loop {
            let mut room = pin!(self.room.notified());
            room.as_mut().enable();
            {
                let wire = self.wire();
                let mut state = self.state();
                if !state.live {
                    return;
                }
                if state.received.has_room(&packets) {
                    drop(state);
                    if Wire::deliver(self, &mut packets, &wire.capture) {
                        self.to_remind.notify_one();
                    }
                    return;
                }
                state.wants_room = true;
            }
            room.await;
        }
    }

    /// Adds packets for a guest that is about to look for them.
    pub(super) fn add_awaited(&self, mut packets: Packets) {
        Wire::queue(self, &mut packets, &self.wire().capture);
    }

    /// vCPU thread: queues an output of the live guest.
    fn hold_sent(&self, entry: u64, output: Output) {
        let (mut state, is_early) = (self.state(), output.stamp.is_some());
        state.addresses.learn(&output.packets);
        state.hold_output(entry, output);
        let at_once = state.may_leave(entry) || is_early && state.held.gate.may_leave_early(entry, boot_clock_ns());
        let address = state.addresses.newest();
        drop(state);
        self.switch.learn_address(address);
        if at_once {
            self.changed.notify_one();
        }
    }

    /// The live host has sent the packets of entries below `below`. A backup need not repeat them after a take-over.
    pub fn left(&self, below: u64) {
        self.state().replayed.left(below);
    }

    /// The counters.
    pub fn counters(&self) -> NetStatus {
        let wire = self.wire();
        let state = self.state();
        NetStatus {
            rx_packets: state.rx_packets,
            rx_bytes: state.rx_bytes,
            rx_dropped: state.rx_dropped,
            tx_packets: wire.packets,
            tx_bytes: wire.bytes,
            tx_dropped: state.tx_dropped + wire.dropped,
            tx_held: (state.held_packets + wire.being_sent()) as u64,
        }
    }
}

impl Gated for Port {
    /// Packets that may now leave are sent at once, on this thread. If the link is full, the rest follows a little
    /// later.
    fn change_gate(&self, change: &dyn Fn(&mut OutputGate)) {
        let mut wire = self.wire();
        change(&mut self.state().held.gate);
        self.send(&mut wire);
    }
}

impl Network for Port {
    fn take(&self, room: usize) -> Option<Packets> {
        let mut state = self.state();
        let packets = state.received.take(room)?;
        state.rx_packets += packets.len() as u64;
        state.rx_bytes += super::frame_bytes(&packets);
        let wants_room = std::mem::take(&mut state.wants_room);
        drop(state);
        if wants_room {
            self.room.notify_waiters();
        }
        Some(packets)
    }

    fn set_offloads(&self, offloads: Offloads) {
        self.wire().set_offloads(offloads);
        self.switch.set_offloads(offloads);
    }

    fn sent(&self, entry: u64, packets: Packets) {
        self.hold_sent(entry, packets.into());
    }

    fn early_recipient(&self, packets: &Packets) -> Option<WriterId> {
        self.early.recipient_of(|| {
            let is_switched = |packet: &[u8]| self.lan.get().is_none() || packet[HEADER..].starts_with(&SWITCH_MAC);
            let mut addresses = packets.iter().map(|packet| Some(Ip::of(packet).filter(|_| is_switched(packet))?.to));
            let first = addresses.next()?;
            first.filter(|_| addresses.all(|other| other == first))
        })
    }

    fn sent_early(&self, entry: u64, packets: Packets, recipient: WriterId) {
        self.hold_sent(entry, Output { packets, stamp: self.early.stamp(entry, recipient) });
    }

    fn take_dependencies(&self) -> Vec<LogPosition> {
        self.early.take_unlogged()
    }

    fn wait(&self, events: &HostEvents, input_room: bool) {
        self.inlets.wait(events, input_room);
    }

    /// This sends nothing, so it needs no lock of the wire.
    fn wait_for_disk(&self, disk: &dyn Disk) {
        let mut state = self.state();
        state.held.gate.set_stable(disk.stable_below());
    }

    fn replayed_sent(&self, entry: u64, packets: &Packets) {
        let mut state = self.state();
        state.addresses.learn(packets);
        state.replayed.push(entry, packets);
        let address = state.addresses.newest();
        drop(state);
        self.switch.learn_address(address);
        self.switch.note_replayed(packets);
    }
}
