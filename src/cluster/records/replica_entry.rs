//! Publishes the record of a replica: the summary of its [`HostControl`], for the cluster.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_hypervisor::host::control::{HostControl, Summary};
use lockstep_hypervisor::status::Role;
use lockstep_os::task;
use lockstep_replication::phase::Phase;
use lockstep_spec::document::VERSION;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Replica;
use super::paths::Paths;
use super::publication::Publication;

/// A replica that is to be listed in the cluster.
pub struct Entry {
    /// Sessions to the ensemble that stores the list.
    pub sessions: Arc<Sessions>,
    /// The constant part of the record.
    pub replica: Replica,
}

/// Lists a replica in the cluster until this is dropped.
pub struct Listed {
    publication: Publication,
    following: JoinHandle<()>,
}

impl Listed {
    /// Lists the replica that `control` describes.
    pub fn start(Entry { sessions, replica }: Entry, control: &HostControl) -> Self {
        let mut summary = control.summary();
        let host = replica.host.clone();
        let replicas = Paths::below(sessions.root()).replicas(&replica.vm);
        let first = record(&replica, &summary.borrow_and_update());
        let (sender, record_now) = watch::channel(first);
        let following = sessions.handle().spawn(task::any(async move {
            while summary.changed().await.is_ok() {
                let now = record(&replica, &summary.borrow_and_update());
                sender.send_if_modified(|record| std::mem::replace(record, now) != *record);
            }
        }));
        Listed { publication: Publication::start(sessions, replicas, &host, record_now), following }
    }

    /// Removes the replica from the list.
    pub async fn end(self) {
        self.following.abort();
        self.publication.end().await;
    }
}

fn record(replica: &Replica, summary: &Summary) -> Replica {
    let Summary { role, state, generation, peer, memory_mib, volume } = summary.clone();
    let protected = match role {
        Role::Primary => true,
        Role::Backup => matches!(state, Phase::Following | Phase::Finishing | Phase::HandedOver),
        Role::Unprotected | Role::Waiting | Role::Retired => false,
    };
    let memory_mib = memory_mib.or(replica.memory_mib);
    Replica { version: VERSION, role, state, generation, peer, memory_mib, protected, volume, ..replica.clone() }
}

/// The address at which other hosts reach a listener on `address` of this host. If it listens on all interfaces, this
/// is the host's address towards `others`.
pub fn reachable(address: SocketAddr, others: &[String]) -> String {
    let ip = if address.ip().is_unspecified() { own_ip(others).unwrap_or(address.ip()) } else { address.ip() };
    SocketAddr::new(ip, address.port()).to_string()
}

/// This host's source address towards the first of `others` (`HOST:PORT`) to which it has a route. If there is none,
/// its source address for any other destination.
pub fn own_ip(others: &[String]) -> Option<IpAddr> {
    // An address reserved for documentation (RFC 5737). Nothing is sent there.
    const ANYWHERE: &str = "192.0.2.1:9";
    others.iter().map(String::as_str).chain([ANYWHERE]).find_map(|other| {
        // Connecting a datagram socket sends nothing, but makes the kernel choose the source address.
        let other = other.to_socket_addrs().ok()?.next()?;
        let any: SocketAddr = if other.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(other).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_listens_everywhere_is_told_as_the_address_towards_the_others() {
        let others = ["no such host:1".to_owned(), "127.0.0.1:1".to_owned()];
        assert_eq!(own_ip(&others), Some([127, 0, 0, 1].into()));
        assert_eq!(reachable(([0, 0, 0, 0], 7).into(), &others), "127.0.0.1:7");
        assert_eq!(reachable(([10, 0, 0, 1], 7).into(), &others), "10.0.0.1:7");
    }
}
