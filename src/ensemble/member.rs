//! The identities and addresses of an ensemble's members.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

/// A member: its number in the configuration, and the random number of its disk.
///
/// A member whose disk was wiped has forgotten its votes and acknowledgements. With its old identity it could vote
/// twice. So it comes back with the same number but as *another* member, and the group replaces the old one by it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberId {
    /// Its number in the configuration (`--id`).
    pub id: u32,
    /// Random number of the disk.
    pub incarnation: u64,
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:08x}", self.id, self.incarnation >> 32)
    }
}

/// The addresses of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// The address for other members, `HOST:PORT`.
    pub peer: String,
    /// The address for clients, `HOST:PORT`.
    pub client: String,
}

static OVERRIDES: OnceLock<BTreeMap<u32, Address>> = OnceLock::new();

/// Makes this process reach the members with these numbers here, and not where they were when they joined. The group
/// could not agree on new addresses after all have changed. Only the first call has an effect.
pub fn override_addresses(addresses: BTreeMap<u32, Address>) {
    let _ = OVERRIDES.set(addresses);
}

impl MemberId {
    /// Where this member is now, if the group has `stored` this address.
    pub fn address(self, stored: &Address) -> &Address {
        OVERRIDES.get().and_then(|addresses| addresses.get(&self.id)).unwrap_or(stored)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (clients: {})", self.peer, self.client)
    }
}
