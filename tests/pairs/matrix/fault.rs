//! The possible failures. They name the role of a machine, not the machine, so that a failure is the same whichever
//! machine has the role.

use std::fmt;

use lockstep_testbed::site::{Cable, Machine};

use super::ARBITERS;

/// The role of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// It runs the VM.
    Primary,
    /// It protects it.
    Backup,
    /// It is the spare.
    Spare,
}

/// The role of an arbiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ArbiterRole {
    /// It leads the group.
    Leader,
    /// It is a follower.
    Follower,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Net {
    /// The guests' network.
    Guests,
    /// The network of the logging channels.
    Channel,
    /// The network of the arbiters.
    Manage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// All processes of a host are killed.
    Kill(Part),
    /// All processes of a host are stopped until the repair.
    Freeze(Part),
    /// A host's link is cut.
    Cut(Net, Part),
    /// The two hosts of the pair do not reach each other, but all others do.
    Between,
    /// An arbiter is killed.
    KillArbiter(ArbiterRole),
    /// An arbiter is stopped.
    FreezeArbiter(ArbiterRole),
    /// An arbiter's link is cut.
    CutArbiter(ArbiterRole),
}

/// A failure of a certain machine or link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Injection {
    /// A link is cut.
    Cut(Cable),
    /// A machine is stopped.
    Freeze(Machine),
    /// All processes of a machine are killed.
    Kill(Machine),
}

/// The current roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parts {
    /// The hosts: the primary, the backup and the spare.
    pub hosts: [usize; 3],
    /// The leading arbiter.
    pub leader: usize,
}

impl Parts {
    /// The role of a host.
    pub fn name(&self, host: usize) -> Part {
        [Part::Primary, Part::Backup, Part::Spare]
            .into_iter()
            .find(|part| self.hosts[*part as usize] == host)
            .expect("every host has a part")
    }
}

/// All failures, those of hosts first.
pub fn all() -> Vec<Fault> {
    let parts = [Part::Primary, Part::Backup, Part::Spare];
    let mut all: Vec<Fault> = parts.iter().flat_map(|&part| [Fault::Kill(part), Fault::Freeze(part)]).collect();
    for net in [Net::Channel, Net::Manage, Net::Guests] {
        all.extend(parts.iter().map(|&part| Fault::Cut(net, part)));
    }
    all.push(Fault::Between);
    for role in [ArbiterRole::Leader, ArbiterRole::Follower] {
        all.extend([Fault::KillArbiter(role), Fault::FreezeArbiter(role), Fault::CutArbiter(role)]);
    }
    all
}

impl Fault {
    /// The role of the host whose processes fail.
    fn hits(self) -> Option<Part> {
        match self {
            Fault::Kill(part) | Fault::Freeze(part) => Some(part),
            _ => None,
        }
    }

    fn is_of_an_arbiter(self) -> bool {
        matches!(self, Fault::KillArbiter(_) | Fault::FreezeArbiter(_) | Fault::CutArbiter(_))
    }

    /// Whether the two make a valid pair of failures. An arbiter's failure can occur twice: there are two followers,
    /// and after the loss of a leader there is a new one.
    pub fn goes_with(self, other: Fault) -> bool {
        (self != other || self.is_of_an_arbiter()) && (self.hits().is_none() || self.hits() != other.hits())
    }

    /// The failure with the current roles. An arbiter that has already failed is not selected again.
    pub fn among(self, parts: &Parts, before: &[Injection]) -> Injection {
        let host = |part: Part| parts.hosts[part as usize];
        let arbiter = |role: ArbiterRole| {
            let hit = |arbiter: &usize| {
                let machine = Machine::Arbiter(*arbiter);
                let injections =
                    [Injection::Kill(machine), Injection::Freeze(machine), Injection::Cut(Cable::Arbiter(*arbiter))];
                before.iter().any(|injection| injections.contains(injection))
            };
            let followers = (1..ARBITERS).map(|after| (parts.leader + after) % ARBITERS);
            let mut wanted: Vec<usize> = followers.collect();
            match role {
                ArbiterRole::Leader => wanted.insert(0, parts.leader),
                ArbiterRole::Follower => wanted.push(parts.leader),
            }
            wanted.into_iter().find(|arbiter| !hit(arbiter)).expect("at most two arbiters fail")
        };
        match self {
            Fault::Kill(part) => Injection::Kill(Machine::Host(host(part))),
            Fault::Freeze(part) => Injection::Freeze(Machine::Host(host(part))),
            Fault::Cut(Net::Guests, part) => Injection::Cut(Cable::Guests(host(part))),
            Fault::Cut(Net::Channel, part) => Injection::Cut(Cable::Channel(host(part))),
            Fault::Cut(Net::Manage, part) => Injection::Cut(Cable::Manage(host(part))),
            Fault::Between => Injection::Cut(Cable::Between(host(Part::Primary), host(Part::Backup))),
            Fault::KillArbiter(role) => Injection::Kill(Machine::Arbiter(arbiter(role))),
            Fault::FreezeArbiter(role) => Injection::Freeze(Machine::Arbiter(arbiter(role))),
            Fault::CutArbiter(role) => Injection::Cut(Cable::Arbiter(arbiter(role))),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Fault::Kill(part) => format!("{part} killed"),
            Fault::Freeze(part) => format!("{part} frozen"),
            Fault::Cut(net, part) => format!("{part}: {net} cut"),
            Fault::Between => "pair's link cut".into(),
            Fault::KillArbiter(role) => format!("{role} killed"),
            Fault::FreezeArbiter(role) => format!("{role} frozen"),
            Fault::CutArbiter(role) => format!("{role} cut off"),
        };
        f.pad(&text)
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Part::Primary => "primary",
            Part::Backup => "backup",
            Part::Spare => "spare",
        })
    }
}

impl fmt::Display for ArbiterRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ArbiterRole::Leader => "leader",
            ArbiterRole::Follower => "follower",
        })
    }
}

impl fmt::Display for Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Net::Guests => "guests",
            Net::Channel => "channel",
            Net::Manage => "arbiters",
        })
    }
}
