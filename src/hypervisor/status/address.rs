//! What happens to a guest's own address on the LAN.

use std::fmt;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

/// Why clients may not reach the guest there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fault", rename_all = "kebab-case")]
pub enum AddressFault {
    /// It has no lease yet, or has lost it.
    NoLease,
    /// Another machine answers for its address.
    Conflict {
        /// That address.
        address: Ipv4Addr,
        /// The other machine.
        mac: String,
    },
}

impl fmt::Display for AddressFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AddressFault::NoLease => {
                f.write_str("it has no lease, and so no address on the LAN. Check the DHCP server")
            }
            AddressFault::Conflict { address, mac } => {
                write!(f, "its address {address} is also in use by {mac}. Give one of them another address")
            }
        }
    }
}

/// The first lease since the boot, or one of another address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NewLease {
    pub address: Ipv4Addr,
    pub previous: Option<Ipv4Addr>,
}

impl fmt::Display for NewLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "leased {}", self.address)?;
        self.previous.iter().try_for_each(|previous| write!(f, " in place of {previous}"))
    }
}
