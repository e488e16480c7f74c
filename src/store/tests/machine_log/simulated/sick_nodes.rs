//! One node that half works for the whole run, or its links do. The others must keep the log going.

use lockstep_store::machine_log::NodeId;
use lockstep_store::machine_log::message::{ReplyBody, RequestBody};

use super::world::{END, Event, MS, World, as_peer};
use super::{Broken, InjectedBug};

/// A host must release something in each such time that begins after its takeover.
const MAX_PAUSE: u64 = 1_400 * MS;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Sickness {
    /// Nothing arrives at it.
    Deaf,
    /// Nothing arrives from it.
    Mute,
    /// It loses a third of its messages.
    Lossy,
    /// It loses those with entries.
    LosesLongMessages,
    /// The same, but the first writer is on its host. That loses the machine soon.
    TrapsWriter,
    SlowDisk,
    /// It runs for 20 ms of every 600.
    Starved,
    Full,
}

pub const SICKNESSES: [Sickness; 8] = {
    use Sickness::{Deaf, Full, LosesLongMessages, Lossy, Mute, SlowDisk, Starved, TrapsWriter};
    [Deaf, Mute, Lossy, LosesLongMessages, TrapsWriter, SlowDisk, Starved, Full]
};

impl World {
    /// A schedule whose only faults are this one, and takeovers.
    pub fn with_sick_node(seed: u64, sickness: Sickness, plant: InjectedBug, trace: bool) -> Self {
        let mut world = World::new(seed, plant, trace);
        world.events.retain(|_, event| !matches!(event, Event::Fault | Event::FlushFault(_) | Event::Heal));
        (world.has_rivals, world.loss) = (false, u64::MAX);
        let node = NodeId(world.random.range(0, world.identities));
        world.sick = Some((node, sickness));
        let machine = world.machines.get_mut(&node).unwrap();
        match sickness {
            Sickness::SlowDisk => machine.flush_ns = 1_500 * MS,
            Sickness::Full => machine.full_until = END,
            Sickness::TrapsWriter => world.after(600 * MS, Event::Takeover),
            _ => {}
        }
        (0..END).step_by(50 * MS as usize).for_each(|at| world.after(at, Event::Deadline(None)));
        world
    }

    /// The time until which a starved node stands still.
    pub fn starved_until(&self, node: NodeId) -> u64 {
        let (phase, is_starved) = (self.now % (600 * MS), self.sick == Some((node, Sickness::Starved)));
        if is_starved && phase >= 20 * MS { self.now - phase + 600 * MS } else { 0 }
    }

    /// Whether the sick node's link loses this message.
    pub fn is_lost_by_sickness(&mut self, message: impl Fn() -> Event) -> bool {
        let Some((sick, sickness)) = self.sick else { return false };
        let (is_incoming, is_outgoing, is_long, peer) = match message() {
            Event::Request(to, from, request) => {
                let has_entries = matches!(request.body, RequestBody::Append { batches, .. } if !batches.is_empty());
                (to == sick, from == as_peer(sick), has_entries, from.0)
            }
            Event::Reply(to, from, reply) => {
                let has_entries = matches!(reply.body, ReplyBody::Entries { batches, .. } if !batches.is_empty());
                (to == as_peer(sick).0, from == sick, has_entries, to)
            }
            _ => unreachable!("it is no message"),
        };
        match sickness {
            Sickness::Deaf => is_incoming,
            Sickness::Mute => is_outgoing,
            Sickness::Lossy => (is_incoming || is_outgoing) && self.random.one_in(3),
            Sickness::LosesLongMessages => (is_incoming || is_outgoing) && is_long,
            Sickness::TrapsWriter => (is_incoming || is_outgoing) != (peer == 1) && is_long,
            Sickness::SlowDisk | Sickness::Starved | Sickness::Full => false,
        }
    }

    /// Begins a time in which something must be released, or ends one that began with these hosts and entries.
    pub fn on_deadline(&mut self, began_with: Option<(usize, usize)>) {
        let now = (self.hosts.len(), self.told.len());
        match began_with {
            None => self.after(MAX_PAUSE, Event::Deadline(Some(now))),
            Some(before) => self.expect(now != before, Broken::NoProgress),
        }
    }
}
