//! The network behind the guest's card: where its packets come from and go to.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`spec`] | the `--net` option |
//! | [`port`] | packets for the guest, packets that wait for their release, and whether this host may send |
//! | `task` | the task that transfers the packets of a port |
//! | `wire` | the link, and the packets that are being sent or received |
//! | [`link`] | a TAP device or a stream socket, with one interface |
//! | [`tap`], [`socket`] | the two kinds of link |
//! | [`received`] | packets that wait for the guest |
//! | [`replayed`] | packets that a replayed guest has sent and that the primary may not have sent |
//! | [`early`] | packets between VMs that do not wait for the machine log, and what they depend on |
//! | `forwarded` | packets that the old host forwards after a switch-over |
//! | [`announce`] | announces the guest's location by gratuitous ARP and RARP |
//! | [`user`] | networking without privileges: published ports, outgoing connections, tunnels |
//! | `lan` | an address on the hosts' LAN beside that |
//! | `socket_filter` | limits what a privileged socket receives |
//! | [`pcap`] | captures of the packets |

pub mod announce;
pub mod early;
pub mod forwarded;
pub mod lan;
pub mod link;
pub mod pcap;
pub mod port;
pub mod received;
pub mod replayed;
pub mod socket;
mod socket_filter;
pub mod spec;
pub mod tap;
mod task;
pub mod user;
mod wire;

use std::io;
use std::path::PathBuf;

use lockstep_machine::machine::packets::{HEADER, Packets};

/// Errors of a network.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The link cannot be opened.
    #[error(transparent)]
    Link(#[from] link::LinkError),
    /// The guest was booted for user-mode networking, and this host has a link.
    #[error("the guest has user-mode networking: use `--net user` here, too")]
    NeedsUser,
    /// The reverse.
    #[error(
        "the guest has the address of a real network: name this host's network device with --net, or give the --address of its boot"
    )]
    NeedsLink,
    /// The capture cannot be written.
    #[error("cannot write the capture {}", path.display())]
    Capture {
        /// The file.
        path: PathBuf,
        /// Why not.
        #[source]
        source: io::Error,
    },
}

/// The size of these packets on the network, without their virtio-net headers.
fn frame_bytes(packets: &Packets) -> u64 {
    (packets.bytes().len() - packets.len() * HEADER) as u64
}
