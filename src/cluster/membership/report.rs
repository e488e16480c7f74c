//! A daemon's [report on its machine](crate::host::report), and how others get it.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, PipeWriter, Read, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_transport::roster::{self, Roster};
use tokio::task::JoinSet;

use super::local::{MEMBER_PORT, Membership, now_s};
use super::port::{self, Answer};
use super::record::Arbiters;
use crate::host::report::{Daemon, DiskProbe, Failure, HostReport, Service};

/// How much of the end of a process's output is searched for its last error.
const TAIL_BYTES: usize = 4096;

/// How long the end of a process is reported. One that keeps ending renews it.
const REMEMBERED: Duration = Duration::from_secs(30);

/// Observes the daemon's disk and its children.
pub struct Reporter {
    disk: DiskProbe,
    failures: Mutex<Vec<(Instant, Failure)>>,
}

impl Reporter {
    /// For the daemon with this directory.
    pub fn start(data: &Path) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Reporter { disk: DiskProbe::start(data)?, failures: Mutex::default() }))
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
        let (disk, unreachable) = tokio::join!(self.disk.check(), unreachable_machines());
        report.disks.extend(disk);
        report.unreachable = unreachable;
        let failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        report.failures.extend(failures.iter().filter(|(at, _)| at.elapsed() < REMEMBERED).map(|(_, it)| it.clone()));
        report
    }
}

/// The machines of the roster to which this one cannot connect. One that refuses the connection was reached.
async fn unreachable_machines() -> Vec<String> {
    let roster = roster::current().unwrap_or_default();
    let ports = || roster.machines().map(|(name, _, address)| (name, SocketAddr::new(address, MEMBER_PORT)));
    let closed = port::closed_ports(ports().map(|(_, port)| port).collect::<Vec<_>>()).await;
    let is_unreachable = |port| closed.get(&port).is_some_and(|error| *error != io::ErrorKind::ConnectionRefused);
    ports().filter(|(_, port)| is_unreachable(*port)).map(|(name, _)| name.clone()).collect()
}

/// Asks all daemons of a roster, as the member with this ID. Returns their answers, and what they say of their machines.
pub async fn ask_all(roster: &Roster, id: &str) -> (BTreeMap<String, Answer>, BTreeMap<String, Daemon>) {
    let asked = roster.machines().map(|(name, _, address)| {
        let (name, id) = (name.clone(), id.to_owned());
        async move {
            let began_s = now_s();
            let (answer, stream) = port::greet((address, MEMBER_PORT), &id).await.ok()?;
            let daemon = async {
                let (Answer::Greeting(greeting), Some(stream)) = (&answer, stream) else { return None };
                let clock_difference_s = greeting.time_s.abs_diff(greeting.time_s.clamp(began_s, now_s().max(began_s)));
                Some((name.clone(), Daemon { clock_difference_s, report: port::ask_for_report(stream).await? }))
            };
            let daemon = daemon.await;
            Some(((name, answer), daemon))
        }
    });
    let (answers, daemons): (_, Vec<_>) = JoinSet::from_iter(asked).join_all().await.into_iter().flatten().unzip();
    (answers, daemons.into_iter().flatten().collect())
}

/// What the daemons of this computer's cluster say of their machines.
pub async fn ask_daemons(roster: Arc<Roster>) -> BTreeMap<String, Daemon> {
    match Membership::find() {
        Ok(Some(me)) => ask_all(&roster, &me.id).await.1,
        Ok(None) | Err(_) => BTreeMap::new(),
    }
}

/// The cluster that this computer is a member of.
pub struct OwnCluster {
    /// Sessions with its arbiters.
    pub sessions: Arc<Sessions>,
    me: Membership,
    answers: BTreeMap<String, Answer>,
}

impl OwnCluster {
    /// Fails if there is none.
    pub fn open() -> anyhow::Result<Self> {
        let me = Membership::required()?;
        Ok(OwnCluster { sessions: Arbiters::open()?.sessions, me, answers: BTreeMap::new() })
    }

    /// What the daemons say of their machines.
    pub async fn ask_daemons(&mut self, roster: Arc<Roster>) -> BTreeMap<String, Daemon> {
        let daemons;
        (self.answers, daemons) = ask_all(&roster, &self.me.id).await;
        daemons
    }

    /// Adopts a newer roster that they have sent. Fails if they say that this computer was removed.
    pub fn heed(&self, known: &Roster) -> anyhow::Result<()> {
        port::heed(known, &self.answers)
    }
}
