//! Makes a daemon's [report on its machine](lockstep_cluster::local_system::report).

use std::collections::VecDeque;
use std::io::{self, PipeWriter, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use lockstep_cluster::local_system::report::{DiskProbe, Failure, HostReport, Service};
use lockstep_ensemble::net::Tcp;
use lockstep_ensemble::raft::progress;
use lockstep_transport::roster;

use super::connection::closed_ports;
use super::local::{MEMBER_PORT, PEER_PORT};

/// How much of the end of a process's output is searched for its last error.
const TAIL_BYTES: usize = 4096;

/// How long the end of a process is reported. One that keeps ending renews it.
const REMEMBERED: Duration = Duration::from_secs(30);

/// Observes the daemon's disk and its children.
pub struct Reporter {
    /// The ID of its member.
    id: String,
    disk: DiskProbe,
    failures: Mutex<Vec<(Instant, Failure)>>,
}

impl Reporter {
    /// For the daemon of the member with this ID, and with this directory.
    pub fn start(id: &str, data: &Path) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Reporter { id: id.into(), disk: DiskProbe::start(data)?, failures: Mutex::default() }))
    }

    /// The standard error for a child. It is passed on to the daemon's own, and its last line is kept.
    pub fn relay(self: &Arc<Self>, service: Service) -> io::Result<PipeWriter> {
        let ((mut reader, writer), reporter) = (io::pipe()?, self.clone());
        std::thread::Builder::new().name("relay".into()).spawn(move || {
            let (mut piece, mut tail) = ([0; TAIL_BYTES], VecDeque::<u8>::new());
            loop {
                match reader.read(&mut piece) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Ok(0) | Err(_) => break,
                    Ok(bytes) => {
                        let _ = io::stderr().write_all(&piece[..bytes]);
                        tail.extend(&piece[..bytes]);
                        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
                    }
                }
            }
            let mut failures = reporter.failures.lock().unwrap_or_else(PoisonError::into_inner);
            failures.retain(|(_, failure)| failure.service != service);
            failures.extend(Failure::from_output(service, tail.make_contiguous()).map(|it| (Instant::now(), it)));
        })?;
        Ok(writer)
    }

    /// Examines the machine.
    pub async fn report(&self) -> HostReport {
        let mut report = HostReport::default();
        let (disk, unreachable, is_outdated) =
            tokio::join!(self.disk.check(), unreachable_machines(), has_outdated_arbiter(&self.id));
        report.has_outdated_arbiter = is_outdated;
        report.disks.extend(disk);
        report.unreachable = unreachable;
        let failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        report.failures.extend(failures.iter().filter(|(at, _)| at.elapsed() < REMEMBERED).map(|(_, it)| it.clone()));
        report
    }
}

/// Whether the arbiter at this address has an earlier image as its disk, and has not caught up.
pub(crate) async fn is_outdated(address: IpAddr) -> bool {
    progress::is_outdated(&Tcp, &SocketAddr::new(address, PEER_PORT).to_string()).await
}

async fn has_outdated_arbiter(id: &str) -> bool {
    let roster = roster::current().unwrap_or_default();
    let own = roster.with_id(id).and_then(|(_, me)| me.seat.and(me.address));
    OptionFuture::from(own.map(is_outdated)).await == Some(true)
}

/// The machines of the roster to which this one cannot connect. One that refuses the connection was reached.
async fn unreachable_machines() -> Vec<String> {
    let roster = roster::current().unwrap_or_default();
    let ports = || roster.machines().map(|(name, _, address)| (name, SocketAddr::new(address, MEMBER_PORT)));
    let closed = closed_ports(ports().map(|(_, port)| port).collect::<Vec<_>>()).await;
    let is_unreachable = |port| closed.get(&port).is_some_and(|error| *error != io::ErrorKind::ConnectionRefused);
    ports().filter(|(_, port)| is_unreachable(*port)).map(|(name, _)| name.clone()).collect()
}
