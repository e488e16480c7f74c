//! What an entry knows of the VM's hosts, and to which of them it sends.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use lockstep_machine::machine::packets::Packets;

use super::outbox::Outbox;
use crate::net::early::Recipient;
use crate::net::user::ENTRIES;
use crate::net::user::peer::Peer;
use crate::net::user::switch::{Live, State};

/// The last news of a host.
#[derive(Clone, PartialEq, Eq)]
pub enum Heard {
    Nothing,
    State(State),
    /// There is no tunnel. `is_final`: it is useless to wait.
    Failed {
        why: String,
        is_final: bool,
    },
}

/// How hosts know an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    pub address: Ipv4Addr,
    pub token: u64,
}

impl Identity {
    fn random() -> io::Result<Self> {
        #[allow(clippy::disallowed_methods, reason = "the guest gets the address through its log")]
        let token = getrandom::u64()?;
        // Some stacks take the first and the last address of a network for broadcasts.
        let last = 1 + ((token >> 8) % 254) as u8;
        Ok(Identity { address: Ipv4Addr::new(ENTRIES[0], ENTRIES[1], token as u8, last), token })
    }
}

/// Takes the guest's packets.
pub type Inbox = Arc<dyn Fn(&Packets) + Send + Sync>;

pub struct Route {
    pub identity: Identity,
    pub vm: Option<String>,
    /// By console port.
    pub hosts: BTreeMap<String, Heard>,
    /// The one of `hosts` that is reached through another.
    pub relayed: Option<String>,
    /// The hosts whose tunnels are open, but have been silent for too long.
    silent: BTreeSet<String>,
    current: Option<(String, Live)>,
    /// There is one from the moment when the guest is first found.
    pub peer: Option<Arc<Peer>>,
    /// A router has this instead: the packets of its own guest.
    pub outbox: Option<Arc<Outbox>>,
    /// A carrier has both.
    pub inbox: Option<Inbox>,
    /// How often a router has found another host live, another boot, or another tunnel.
    pub arrivals: u64,
    /// The number for heartbeats, and the highest that a host has repeated.
    pub barrier: u64,
    pub passed: u64,
}

impl Route {
    pub fn new() -> io::Result<Self> {
        let (identity, hosts) = (Identity::random()?, BTreeMap::new());
        let (vm, relayed, silent, current, peer, outbox, inbox) = Default::default();
        Ok(Route {
            identity,
            vm,
            hosts,
            relayed,
            silent,
            current,
            peer,
            outbox,
            inbox,
            arrivals: 0,
            barrier: 0,
            passed: 0,
        })
    }

    /// The host that gets the packets.
    pub fn host(&self) -> Option<&str> {
        self.current.as_ref().map(|(host, _)| host.as_str())
    }

    /// What that host has announced for early packets.
    pub fn recipient(&self) -> Option<Recipient> {
        self.states().find(|(host, _)| self.host() == Some(host))?.1.recipient
    }

    pub fn has_passed_barrier(&self) -> bool {
        self.current.is_none() || self.passed >= self.barrier
    }

    pub fn states(&self) -> impl Iterator<Item = (&String, &State)> {
        self.hosts
            .iter()
            .filter_map(|(host, heard)| if let Heard::State(state) = heard { Some((host, state)) } else { None })
    }

    /// Whether a host is heard, live or not, or has yet to be tried.
    pub fn is_reachable(&self) -> bool {
        self.hosts.iter().any(|(host, heard)| !matches!(heard, Heard::Failed { .. }) && !self.silent.contains(host))
    }

    /// Whether a host has answered, or all have refused.
    pub fn is_settled(&self) -> bool {
        let refuses = |heard: &Heard| matches!(heard, Heard::Failed { is_final: true, .. });
        self.states().next().is_some() || !self.hosts.is_empty() && self.hosts.values().all(refuses)
    }

    /// Why clients cannot reach the guest through any host.
    pub fn trouble(&self) -> Option<String> {
        if let Some((_, state)) = self.states().next() {
            return state.lacks_route.then(|| "the guest cannot answer: it has no gateway (gw= in --net)".into());
        }
        let reasons = self.hosts.iter().map(|(host, heard)| match heard {
            Heard::Failed { why, .. } => format!("{host}: {why}"),
            Heard::Nothing | Heard::State(_) => format!("{host}: no answer"),
        });
        Some(reasons.collect::<Vec<_>>().join("; "))
    }

    /// If no live host is heard directly: a host that is heard, and its peer.
    pub fn detour(&self) -> Option<(String, String)> {
        let is_heard = |host: &String| self.relayed.as_ref() != Some(host) && !self.silent.contains(host);
        let heard = || self.states().filter(|(host, _)| is_heard(host));
        if heard().any(|(_, state)| state.live.is_some()) {
            return None;
        }
        heard().find_map(|(host, state)| Some((host.clone(), state.peer.clone()?)))
    }

    /// Forgets the relayed tunnel.
    pub fn end_relay(&mut self) -> io::Result<()> {
        if let Some(name) = self.relayed.take() {
            self.hosts.remove(&name);
            self.silent.remove(&name);
        }
        self.follow()
    }

    /// Notes that a tunnel has fallen silent, or is heard again.
    pub fn suspect(&mut self, host: &str, is_silent: bool) -> io::Result<()> {
        _ = if is_silent { self.silent.insert(host.into()) } else { self.silent.remove(host) };
        self.follow()
    }

    /// Notes news of a host.
    pub fn hear(&mut self, host: &str, heard: Heard) -> io::Result<()> {
        self.hosts.insert(host.into(), heard);
        self.suspect(host, false)
    }

    /// Chooses the host that gets the packets.
    fn follow(&mut self) -> io::Result<()> {
        let live =
            self.states().filter_map(|(host, state)| Some((host.clone(), state.live?, state.address?, state.mtu)));
        let Some((host, live, guest, mtu)) = live
            .max_by_key(|(name, live, ..)| (live.generation, !self.silent.contains(name), self.host() == Some(name)))
        else {
            self.current = None;
            return Ok(());
        };
        let current = Some((host, live));
        match (&self.outbox, &self.peer) {
            (Some(_), _) if self.current == current => {}
            (Some(outbox), _) => {
                outbox.repeat();
                self.arrivals += 1;
            }
            (None, Some(peer)) if peer.guest == guest && self.current == current => {}
            (None, Some(peer)) if peer.guest == guest => peer.resume(),
            (None, _) => {
                let peer = Peer::new(self.identity.address, guest, mtu.max(576))?;
                self.peer.replace(peer).into_iter().for_each(|old| old.end());
            }
        }
        self.current = current;
        Ok(())
    }

    /// Another entry has the address of `taken`. This one gives up its connections, and chooses anew.
    pub fn yield_address(&mut self, taken: Identity) -> io::Result<()> {
        if self.identity == taken {
            (self.identity, self.current) = (Identity::random()?, None);
            self.hosts.values_mut().for_each(|heard| *heard = Heard::Nothing);
            self.peer.take().into_iter().for_each(|peer| peer.end());
        }
        Ok(())
    }
}
