//! User-mode networking: the guest's connections end in a TCP/IP stack of lockstep, and go on as ordinary sockets.
//!
//! ```text
//!  clients ──► entry ══ tunnel ══► switch ◄──► output gate ◄──► the guest's card
//!                ╚═════ tunnel ══► (backup)  │
//!  servers ◄────────────────────── gateway ◄─┤
//!  another VM's switch ◄══ tunnel ══ router ◄┘
//! ```
//!
//! An entry is one end of its clients' connections to the guest. It may be on any machine, and the hosts only carry its
//! packets, so these connections survive a failover. The gateway is on the live host, and its connections end there.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`publish`] | the `--publish` option, and its sockets |
//! | [`entry`] | accepts clients, and follows the guest from host to host |
//! | `datagrams` | the UDP clients of an entry |
//! | [`tunnel`] | the messages between an entry and a host, and the host's end |
//! | `mailbox`, `inlet` | a tunnel's shortcut within one host; its end on the vCPU thread |
//! | `switch` | takes the guest's packets to entries and the gateway, and theirs to the guest |
//! | `flows` | the guest's connections, to reset those whose other end is gone |
//! | `gateway`, `outside`, `dhcp` | outgoing connections and DNS; which are allowed; the guest's address |
//! | `pings`, `echo_socket` | the guest's pings; the host's socket for them |
//! | [`membership`] | networks between VMs: their members, and whom each may reach |
//! | [`router`], `names` | takes a member's packets to its neighbours; answers for their names |
//! | `advisor` | tells a member which neighbours are unreachable, or have ended |
//! | `service` | the thread on which a VM's process runs its gateway, its router and its entry |
//! | `peer`, `relay` | a stack that talks to the guest; copies between its sockets and those of the host |
//! | `keep_alive` | passes the guest's keep-alive probes on |
//! | `docker` | the connections from the guest's `docker.sock` |
//! | `docker_link` | carries packets between members and the containers of a linked network |
//! | `packet` | reads and writes headers |

mod advisor;
mod datagrams;
mod dhcp;
pub mod docker;
pub mod docker_link;
mod echo_socket;
pub mod entry;
mod flows;
mod gateway;
pub(super) mod inlet;
mod keep_alive;
mod mailbox;
pub mod membership;
mod names;
mod outside;
pub(super) mod packet;
mod peer;
mod pings;
pub mod publish;
mod relay;
pub mod router;
pub(super) mod service;
pub(super) mod switch;
pub mod tunnel;

use std::net::Ipv4Addr;

// All addresses are from 198.18.0.0/15 (RFC 2544). They hide no network that the guest may need, and servers do not
// trust them as they trust private ones. Running guests and snapshots depend on them.

/// The guest's address, unless it is a [member](membership) of a network.
pub const GUEST: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);
/// The length of its network's prefix.
pub const PREFIX: u8 = 30;
/// Its router.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// These stand for the name servers of whichever host runs the guest.
pub const NAME_SERVERS: [Ipv4Addr; 3] =
    [Ipv4Addr::new(198, 18, 1, 1), Ipv4Addr::new(198, 18, 1, 2), Ipv4Addr::new(198, 18, 1, 3)];
/// This stands for whichever host runs the guest: Docker's `host-gateway`.
pub const HOST: Ipv4Addr = Ipv4Addr::new(198, 18, 1, 4);
/// The first two bytes of an entry's address. The others are random.
const ENTRIES: [u8; 2] = [198, 19];
/// The MTU of the guest's card. No real link has to carry these packets, and each one costs time.
pub const MTU: u16 = 16384;

/// The settings that give a member's kernel the search domains of this host.
pub fn search_domains() -> String {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    names::search_domains(&text).iter().map(|domain| format!(" search={domain}")).collect()
}

/// The value after `name` among the settings of a guest's command line.
pub(super) fn setting<'a>(command_line: &'a str, name: &str) -> Option<&'a str> {
    command_line.split(' ').take_while(|word| *word != "--").find_map(|word| word.strip_prefix(name))
}

fn is_entry(address: Ipv4Addr) -> bool {
    address.octets().starts_with(&ENTRIES)
}
