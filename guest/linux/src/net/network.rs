//! Drives the TCP/IP stack with the card and the clock. It also puts the processor to sleep, because all events end the
//! same sleep.
//!
//! Packets for the card leave when the scheduler polls, so the answers of a thread go together. Packets within the
//! machine are delivered before their system call returns.

use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;

use lockstep_abi::time::RECENT_NS;
use lockstep_inet::{Address, Card, Conflict, Id, Link, Offload, Stack};
use lockstep_net::frames::Frames;
use lockstep_runtime::single::Single;
use lockstep_runtime::{gate, pv, report, safepoint, time};

use super::internet::Internet;
use super::netlink;
use super::socket::Protocol;
use crate::fs::disk;
use crate::memory::frames::{self, PAGE};
use crate::random;
use crate::sched::{self, Timer, WaitQueue};

/// The most frames that one poll receives. A flood then leaves time for programs, and its answers leave in between.
const BATCH: usize = 256;
/// After this many received frames, the card is told of their free buffers even if nothing was sent.
const RETURNED: usize = 32;
/// Sent frames wait for at most this many short turns of other threads, which may add theirs. Each notification of the
/// card costs an exit, and a protected guest also a round trip of its host's threads.
const HELD_TURNS: usize = 3;
/// The same with early writes. They show that the guest is protected, so its host gathers the frames anyway.
const HELD_TURNS_IN_PAIR: usize = 7;
/// They wait at most this long for a turn that is not short after all. The alarm costs several exits, and ends the turn.
const HELD_NS: u64 = 1_000_000 + RECENT_NS;
/// The stack's timers run at every poll. The processor wakes for them at most this often.
const GRAIN_NS: u64 = 10_000_000;

struct Nic {
    frames: Frames,
    /// Frames that were sent and received since the card was last notified.
    sent: usize,
    received: usize,
    /// The turns of threads for which the sent frames have waited, and the key of the timer that ends their wait.
    held: Option<(usize, (u64, u64))>,
}

impl Nic {
    /// Notes that the card is about to be notified.
    fn release(&mut self) {
        (self.sent, self.received) = (0, 0);
        self.end_hold();
    }

    /// Cancels the timer of the sent frames. Returns the turns for which they have waited.
    fn end_hold(&mut self) -> usize {
        let Some((turns, timer)) = self.held.take() else { return 0 };
        sched::cancel(timer);
        turns
    }
}

impl Link for Nic {
    fn has_room(&mut self) -> bool {
        self.frames.has_room()
    }

    fn send(&mut self, length: usize, offload: Offload, write: impl FnOnce(&mut [u8])) {
        let segment = if let Offload::Segments(bytes) = offload { Some(bytes) } else { None };
        self.frames.send(length, offload == Offload::None, segment, write);
        self.sent += 1;
    }
}

struct Network {
    stack: Stack,
    nic: Option<Nic>,
    /// The open sockets, by their numbers in the stack.
    sockets: Vec<Weak<Internet>>,
    /// The card's addresses when they were last announced.
    addresses: Vec<Address>,
    /// Woken when they change.
    readdressed: Rc<WaitQueue>,
    /// The conflict that was last reported.
    conflict: Option<Conflict>,
    /// The scheduler's timer for the stack's deadline: its time and its key.
    timer: Option<(u64, (u64, u64))>,
}

static NETWORK: Single<Option<Network>> = Single::new(None);

/// Starts the stack, and the card if the machine has one.
pub fn init() {
    let frames = Frames::find();
    let card = frames.as_ref().map(|frames| Card {
        hardware: frames.hardware(),
        mtu: frames.mtu(),
        checksums: frames.computes_checksums(),
        segments: frames.splits_packets(),
    });
    let mut key = [0; 16];
    random::fill(&mut key);
    *NETWORK.borrow_mut() = Some(Network {
        stack: Stack::new(card, (frames::usage().1 * PAGE / 4) as usize, &key),
        nic: frames.map(|frames| Nic { frames, sent: 0, received: 0, held: None }),
        sockets: Vec::new(),
        addresses: Vec::new(),
        readdressed: Rc::default(),
        conflict: None,
        timer: None,
    });
}

fn with<T>(act: impl FnOnce(&mut Network) -> T) -> T {
    act(NETWORK.borrow_mut().as_mut().expect("`init` was called"))
}

impl Network {
    fn refresh(&mut self) {
        self.stack.advance(time::coarse_clock_ns());
        self.stack.set_memory_scarce(frames::is_short());
    }

    fn loop_back(&mut self) {
        while self.stack.loop_back() {
            safepoint();
        }
    }

    fn transmit(&mut self) {
        let Some(nic) = &mut self.nic else { return };
        while self.stack.transmit(nic) {
            safepoint();
        }
    }

    fn set_timer(&mut self) {
        let due = self.stack.deadline().and_then(|deadline| deadline.checked_next_multiple_of(GRAIN_NS));
        if due != self.timer.map(|(time, _)| time) {
            self.timer.into_iter().for_each(|(_, key)| sched::cancel(key));
            let expired = || {
                with(|network| network.timer = None);
                poll();
            };
            self.timer = due.map(|due| (due, sched::at(due, Timer::Call(Rc::new(expired)))));
        }
    }

    fn report_conflict(&mut self) {
        let conflict = self.stack.conflict();
        if core::mem::replace(&mut self.conflict, conflict) != conflict
            && let Some(Conflict { address, hardware }) = conflict
        {
            let other = hardware.map(|byte| alloc::format!("{byte:02x}")).join(":");
            let is_own = self.stack.interface().is_some_and(|card| card.v4().is_some());
            let action = if is_own { "defending it" } else { "declining its lease" };
            report!("linux: the address {address} is in use by {other}; {action}");
        }
    }

    /// The next socket to wake.
    fn next_changed(&mut self) -> Option<Rc<Internet>> {
        loop {
            let id = self.stack.next_changed()?;
            if let Some(socket) = self.sockets.get(id.0 as usize).and_then(Weak::upgrade) {
                return Some(socket);
            }
        }
    }
}

/// Looks at the stack. `look` must not cause a packet.
pub fn inspect<T>(look: impl FnOnce(&mut Stack) -> T) -> T {
    with(|network| look(&mut network.stack))
}

/// Makes a call to the stack, delivers what it sends within the machine, and wakes the sockets that have changed.
pub fn call<T>(act: impl FnOnce(&mut Stack) -> T) -> T {
    let result = with(|network| {
        network.refresh();
        let result = act(&mut network.stack);
        network.loop_back();
        result
    });
    wake();
    result
}

/// Wakes sockets in the order of their events, so that programs handle requests in this order, too. The stack is not
/// borrowed meanwhile, because `epoll` asks it.
fn wake() {
    while let Some(socket) = with(Network::next_changed) {
        socket.base().queue.wake();
        safepoint();
    }
}

/// Wakes this socket when the stack reports `id`.
pub(super) fn watch(id: Id, socket: Weak<Internet>) {
    with(|network| {
        let index = id.0 as usize;
        if network.sockets.len() <= index {
            network.sockets.resize(index + 1, Weak::new());
        }
        network.sockets[index] = socket;
    });
}

/// The open socket with this number in the stack.
pub(super) fn watcher(id: Id) -> Option<Rc<Internet>> {
    with(|network| network.sockets.get(id.0 as usize)?.upgrade())
}

/// The queue that is woken when the card's addresses change.
pub(super) fn readdressed() -> Rc<WaitQueue> {
    with(|network| network.readdressed.clone())
}

/// Puts waiting packets into the card's queue, and notifies it.
pub(super) fn flush() {
    with(Network::transmit);
    before_run(false);
}

/// Processes received packets and expired timers, sends packets, and wakes the sockets that have changed.
pub fn poll() {
    let before = with(|network| {
        network.refresh();
        for _ in 0..BATCH {
            let Some(nic) = network.nic.as_mut().filter(|nic| nic.frames.has_frame()) else { break };
            // A frame may have come at the last safepoint.
            network.stack.advance(time::coarse_clock_ns());
            nic.frames.receive(|frame, checked| network.stack.receive(frame, checked));
            nic.received += 1;
            safepoint();
        }
        while network.stack.expire() {
            network.report_conflict();
            safepoint();
        }
        network.loop_back();
        network.transmit();
        network.set_timer();
        let addresses = &network.stack.interface()?.addresses;
        let same = addresses.iter().map(|address| address.ip).eq(network.addresses.iter().map(|address| address.ip));
        (!same).then(|| core::mem::replace(&mut network.addresses, addresses.clone()))
    });
    wake();
    if let Some(before) = before {
        netlink::announce(&before, &with(|network| network.addresses.clone()));
        readdressed().wake();
    }
}

/// Called before a thread continues. Notifies the card of new packets, so that they are sent now and not only when the
/// processor sleeps. They wait a little if the thread's turn `is_brief`.
pub fn before_run(is_brief: bool) {
    with(|network| {
        let Some(nic) = network.nic.as_mut().filter(|nic| nic.sent > 0 || nic.received >= RETURNED) else { return };
        let turns = nic.end_hold();
        let most = if disk::writes_early() { HELD_TURNS_IN_PAIR } else { HELD_TURNS };
        if is_brief && turns < most && nic.sent.max(nic.received) < RETURNED {
            let expired = Timer::Call(Rc::new(|| before_run(false)));
            nic.held = Some((turns + 1, sched::at(time::recent_clock_ns() + HELD_NS, expired)));
        } else {
            nic.release();
            nic.frames.sync();
        }
    });
}

/// Sleeps until an event. Returns at once if there was one since the number of interrupts was `seen`.
pub fn sleep(seen: u64) {
    with(|network| {
        // A timer or a device that was polled later may have closed a socket.
        network.transmit();
        match &mut network.nic {
            Some(nic) => {
                nic.release();
                nic.frames.sleep(seen);
            }
            None if pv::present() => gate::wait(seen),
            None => gate::idle(seen),
        }
    });
}
