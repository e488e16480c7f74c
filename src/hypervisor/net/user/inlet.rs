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
