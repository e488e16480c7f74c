//! Lets an entry on this host wake the vCPU thread itself, with packets in their [mailbox](super::mailbox). Through the
//! tunnel, they would first wake the thread of the logging channel.

use std::sync::{Arc, Mutex, Weak};

use lockstep_machine::os::host_events::{Doorbell, HostEvents};

use super::mailbox::Mailbox;
use super::switch::Plug;
use crate::net::port::lock;

/// The host's end of a mailbox.
pub struct Inlet {
    pub(super) mailbox: Mailbox,
    /// Held while packets go from the slot to the guest's queue, so that none of the tunnel can pass them.
    plug: Mutex<Weak<Plug>>,
}

impl Inlet {
    /// Passes on the packets that are in the guest's slot.
    pub(super) fn collect(&self) {
        let plug = lock(&self.plug);
        if let (Some(packets), Some(plug)) = (self.mailbox.guests().collect(), plug.upgrade()) {
            plug.send_awaited(&packets);
        }
    }
}

impl Doorbell for Inlet {
    fn arm(&self) {
        self.mailbox.guests().open();
    }

    fn sleep(&self) {
        self.mailbox.guests().sleep();
        self.mailbox.guests().close();
    }

    fn ring(&self) {
        self.mailbox.guests().close();
        // Also if the slot is full: the entry may have been killed before its own call.
        self.mailbox.guests().wake();
    }
}

/// The inlets of a port. The vCPU thread can sleep at only one, and takes the oldest: usually that of the host's ports.
#[derive(Default)]
pub struct Inlets(Mutex<Vec<Arc<Inlet>>>);

impl Inlets {
    /// Adds the mailbox of this plug's tunnel. It is used as long as the plug exists.
    pub(super) fn add(&self, mailbox: Mailbox, plug: &Arc<Plug>) -> Arc<Inlet> {
        let inlet = Arc::new(Inlet { mailbox, plug: Mutex::new(Arc::downgrade(plug)) });
        // The guest of a backup never waits here.
        self.oldest();
        lock(&self.0).push(inlet.clone());
        inlet
    }

    /// Also drops those whose tunnels have ended.
    fn oldest(&self) -> Option<Arc<Inlet>> {
        let mut inlets = lock(&self.0);
        inlets.retain(|inlet| lock(&inlet.plug).strong_count() > 0);
        inlets.first().cloned()
    }

    /// vCPU thread: waits for events, or for an entry's packets.
    pub fn wait(&self, events: &HostEvents, input_room: bool) {
        let inlet = self.oldest();
        events.wait_at(inlet.clone().map(|inlet| inlet as _), input_room, true);
        if let Some(inlet) = inlet {
            inlet.collect();
            // The tunnel's thread may have collected them.
            events.packets_may_remain();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};

    use lockstep_machine::machine::memory;
    use lockstep_machine::machine::packets::Packets;
    use lockstep_machine::machine::safepoint::Safepoints;
    use lockstep_replication::output_gate::Protection;
    use lockstep_transport::invitation::Reception;

    use super::*;
    use crate::execution::Network;
    use crate::net::port::Port;
    use crate::net::spec::{Backend, NetSpec};
    use crate::net::user::GUEST;
    use crate::net::user::packet::{self, Flow};

    const ENTRY: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 1);

    fn numbered(number: u32) -> Packets {
        let mut packets = Packets::new();
        packet::push_reset(&mut packets, GUEST, Flow { remote: SocketAddrV4::new(ENTRY, 1), guest_port: 2 }, number);
        packets
    }

    /// Nothing else wakes the guest, so a lost wake-up ends in a hang.
    #[tokio::test]
    async fn packets_wake_the_guest_and_keep_their_order_whichever_way_they_take() {
        const PAIRS: u32 = 5000;
        let (port, net) = (Port::open(&Backend::User).unwrap(), NetSpec::user());
        port.switch.configure(net.card("vm"), &net.arguments()).unwrap();
        port.go_live(Protection::Unprotected);
        let events = HostEvents::without_timer(Safepoints::new(memory::map(memory::MIN).unwrap()), 0, 0);
        let woken = events.clone();
        port.set_waker(Box::new(move || woken.packets_wait()), Box::new(|| ()));
        let (plug, reception) = (Arc::new(Plug::new(port.clone(), ENTRY, 1).unwrap()), Reception::open().unwrap());
        let inlet = port.inlets.add(Mailbox::offer(reception.invitation).unwrap(), &plug);
        let entry = Mailbox::take(reception).unwrap();

        let ((taken, numbers), guests_port) = (std::sync::mpsc::channel(), port.clone());
        let guest = std::thread::spawn(move || {
            for _ in 0..2 * PAIRS {
                let packets = loop {
                    events.looking_for_packets();
                    match guests_port.take(1) {
                        Some(packets) => break packets,
                        None => guests_port.wait(&events, false),
                    }
                };
                let sequence = packets.get(0).unwrap()[packet::IP_AT + 24..].first_chunk().copied();
                taken.send(u32::from_be_bytes(sequence.unwrap())).unwrap();
            }
        });
        let mut sent = 0;
        for first in (0..2 * PAIRS).step_by(2) {
            // Every other pair races the guest's way into its sleep. The others certainly find it there.
            let is_posted = loop {
                let is_posted = entry.post_to_guest(&numbered(first), sent);
                if is_posted || first % 4 == 0 {
                    break is_posted;
                }
                std::thread::yield_now();
            };
            for number in first + u32::from(is_posted)..first + 2 {
                inlet.collect();
                plug.send(&numbered(number)).await;
                inlet.mailbox.guests().note_handled();
                sent += 1;
            }
            assert_eq!([numbers.recv().unwrap(), numbers.recv().unwrap()], [first, first + 1]);
        }
        guest.join().unwrap();
        drop(plug);
        assert!(port.inlets.oldest().is_none());
    }
}
