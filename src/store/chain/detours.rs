//! Chooses a client's route to each member: a state machine without I/O.
//!
//! The managers keep the members that reach each other, and know nothing of the client's links. So a client that does
//! not reach a member talks to it through another node. That costs no copy, and does no harm if the member is dead.
//!
//! ```text
//!           no answer            no answer to a probe
//!  Direct ───────────► Doubted ───────────────────────► Through a relay
//!     ▲                   │                                   │
//!     └───────────────────┴──────── a probe is answered ──────┘
//! ```
//!
//! A *probe* is a long question on a new connection. It waits behind no backlog, so a slow link causes no detour.
//!
//! Each new detour stalls the client for seconds. So if a direct link fails again, the detour stays for a *probation*.

use std::collections::BTreeMap;

use super::config::{Config, NodeId};

/// The time limit of a probe, ns.
pub const PROBE_NS: u64 = 1_500_000_000;
/// A route is doubted after this time without an answer.
const SILENCE_NS: u64 = 1_000_000_000;
/// The time between two probes of a member that has a relay. A silent relay is replaced after the same time.
const DETOUR_NS: u64 = 5_000_000_000;

/// The first probation, and the longest. Each relapse doubles it.
const PROBATION_NS: [u64; 2] = [40_000_000_000, 320_000_000_000];
/// A direct link that has worked for this long starts afresh.
const FORGIVEN_NS: u64 = 600_000_000_000;

/// What the driver must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Probe this node, and call [`Detours::on_probe`].
    Probe(NodeId),
    /// Replace the connection to this node: its [relay](Detours::relay) has changed.
    Reconnect(NodeId),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Route {
    #[default]
    Direct,
    /// A probe is under way.
    Doubted,
    /// `probe_at` is `None` while a probe is under way.
    Through { relay: NodeId, probe_at: Option<u64> },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Contact {
    route: Route,
    /// When the first request since the last answer was sent, ns.
    asked_at: Option<u64>,
    is_member: bool,
    /// When a probe last ended a detour, ns.
    returned_at: Option<u64>,
    /// The length and the end of the last probation, ns.
    probation_ns: u64,
    probation_until: u64,
}

impl Contact {
    fn is_silent(&self, now: u64, limit_ns: u64) -> bool {
        self.asked_at.is_some_and(|at| now >= at + limit_ns)
    }

    fn begin_detour(&mut self, now: u64) {
        self.probation_ns = match self.returned_at.filter(|at| now < at + FORGIVEN_NS) {
            Some(_) => (2 * self.probation_ns).clamp(PROBATION_NS[0], PROBATION_NS[1]),
            None => 0,
        };
        self.probation_until = now + self.probation_ns;
    }
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Detours(BTreeMap<NodeId, Contact>);

impl Detours {
    /// The node through which this one is reached.
    pub fn relay(&self, node: NodeId) -> Option<NodeId> {
        match self.0.get(&node)?.route {
            Route::Through { relay, .. } => Some(relay),
            Route::Direct | Route::Doubted => None,
        }
    }

    /// A request is sent to a node.
    pub fn on_send(&mut self, now: u64, node: NodeId) {
        self.0.entry(node).or_default().asked_at.get_or_insert(now);
    }

    /// A node has answered one.
    pub fn on_answer(&mut self, node: NodeId) {
        self.0.entry(node).or_default().asked_at = None;
    }

    /// The next node after `last` that answers directly. Members are first, because they are known to reach each other.
    fn next_relay(&self, now: u64, node: NodeId, last: NodeId) -> Option<NodeId> {
        let answers = |it: &Contact| it.route == Route::Direct && !it.is_silent(now, SILENCE_NS);
        let others = self.0.iter().filter(|(other, contact)| **other != node && answers(contact));
        others.min_by_key(|(other, contact)| (!contact.is_member, **other <= last, **other)).map(|(other, _)| *other)
    }

    /// Time has passed, and the client knows this chain.
    pub fn on_tick(&mut self, now: u64, chain: &Config, out: &mut Vec<Effect>) {
        self.0.iter_mut().for_each(|(node, contact)| contact.is_member = chain.member(*node).is_some());
        for (node, mut contact) in self.0.clone() {
            match contact.route {
                Route::Direct if contact.is_silent(now, SILENCE_NS) && contact.is_member => {
                    contact.route = Route::Doubted;
                    out.push(Effect::Probe(node));
                }
                Route::Direct | Route::Doubted => {}
                Route::Through { .. } if !contact.is_member => {
                    contact.route = Route::Direct;
                    out.push(Effect::Reconnect(node));
                }
                Route::Through { relay, probe_at: Some(at) } if now >= at => {
                    contact.route = Route::Through { relay, probe_at: None };
                    out.push(Effect::Probe(node));
                }
                Route::Through { relay, probe_at } => {
                    let is_better = |next: NodeId| {
                        contact.is_silent(now, DETOUR_NS) || (self.0[&next].is_member && !self.0[&relay].is_member)
                    };
                    let next = self.next_relay(now, node, relay).filter(|next| *next != relay && is_better(*next));
                    if let Some(relay) = next {
                        contact = Contact { route: Route::Through { relay, probe_at }, asked_at: None, ..contact };
                        out.push(Effect::Reconnect(node));
                    }
                }
            }
            self.0.insert(node, contact);
        }
    }

    /// A probe has ended.
    pub fn on_probe(&mut self, now: u64, node: NodeId, is_answered: bool, out: &mut Vec<Effect>) {
        let (before, Some(mut contact)) = (self.relay(node), self.0.get(&node).copied()) else { return };
        let relay = match contact.route {
            // The node has left the chain meanwhile.
            Route::Direct => return,
            Route::Through { relay, .. } if now < contact.probation_until && !contact.is_silent(now, SILENCE_NS) => {
                Some(relay)
            }
            Route::Doubted | Route::Through { .. } if is_answered => None,
            Route::Doubted => self.next_relay(now, node, node),
            Route::Through { relay, .. } => Some(relay),
        };
        match (before, relay) {
            (None, Some(_)) => contact.begin_detour(now),
            (Some(_), None) => contact.returned_at = Some(now),
            (None, None) | (Some(_), Some(_)) => {}
        }
        let route = relay.map_or(Route::Direct, |relay| Route::Through { relay, probe_at: Some(now + DETOUR_NS) });
        let asked_at = contact.asked_at.filter(|_| relay.is_some() && relay == before);
        self.0.insert(node, Contact { route, asked_at, ..contact });
        out.extend((relay != before).then_some(Effect::Reconnect(node)));
    }
}
