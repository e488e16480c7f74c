//! Names the programs that have published ports, and leaves those of Docker's containers to them through a restart.
//!
//! A container whose port is gone does not start again, and its clients would reach a VM instead. The ingress is
//! confined and cannot see other processes' sockets, so the agent looks, and tells it which ports to leave alone. The
//! engine is never asked: with socket activation, a question would start one that was stopped on purpose.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use lockstep_cluster::local_system::background_io::Background;
use lockstep_cluster::local_system::port_holder::{Holder, Socket};
use lockstep_hypervisor::host::exit_report::write_atomically;
use lockstep_hypervisor::net::user::publish::Ports;
use serde::{Deserialize, Serialize};

/// How long a port waits for its container while the engine runs on, as in `docker restart`.
const CONTAINER_RESTART: Duration = Duration::from_secs(10);
/// How long a port waits for its container after the engine has ended, perhaps with the host.
const ENGINE_RESTART: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// So many reasons are reported for one VM.
const MAX_REASONS: usize = 3;

/// What the ingress has tried.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Tried {
    /// Stands for all ports that are to be open. It is empty if there are none.
    pub fingerprint: String,
    /// Why ports are not open, by VM and `--publish` option.
    pub closed: BTreeMap<String, BTreeMap<String, String>>,
}

/// Joins the reasons for one VM.
pub(super) fn summary(reasons: impl Iterator<Item = String>) -> String {
    Vec::from_iter(reasons.take(MAX_REASONS)).join("; ")
}

/// The files beside the ingress's report.
#[derive(Clone)]
pub(super) struct Files {
    pub tried: PathBuf,
    /// Has the `--publish` options that it must leave alone.
    reserved: PathBuf,
}

impl Files {
    pub fn beside(report: &Path) -> Self {
        Files { tried: report.with_extension("tried"), reserved: report.with_file_name("ports.docker.reserved") }
    }

    fn read_tried(&self) -> Tried {
        serde_json::from_slice(&fs::read(&self.tried).unwrap_or_default()).unwrap_or_default()
    }

    pub fn read_reserved(&self) -> BTreeSet<String> {
        serde_json::from_slice(&fs::read(&self.reserved).unwrap_or_default()).unwrap_or_default()
    }

    /// The file is flushed, because the ingress may start before Docker after a power failure.
    fn write_reserved(&self, reserved: &BTreeSet<&String>) -> io::Result<()> {
        if self.read_reserved().iter().eq(reserved.iter().copied()) {
            return Ok(());
        }
        write_atomically(&self.reserved, &serde_json::to_vec(reserved)?)?;
        self.reserved.ancestors().take(2).try_for_each(|path| File::open(path)?.sync_all())
    }
}

enum Claim {
    /// Of a program that this user cannot see, or of none.
    Unknown,
    Program(Holder),
    /// `engine`: the socket of its API.
    Container {
        holder: Holder,
        engine: Option<Socket>,
    },
    /// A container has had the port until then.
    Left {
        since: Instant,
        engine: Option<Socket>,
    },
}

fn timeout(engine: Option<&Socket>) -> Duration {
    if engine.is_some_and(Socket::is_open) { CONTAINER_RESTART } else { ENGINE_RESTART }
}

impl Claim {
    fn find(ports: &Ports) -> Claim {
        match Holder::of(ports) {
            Some(holder) if holder.is_docker() => Claim::Container { engine: holder.engine_socket(), holder },
            Some(holder) => Claim::Program(holder),
            None => Claim::Unknown,
        }
    }

    /// What has become of it. `None`: it has ended.
    fn renewed(self, ports: &Ports) -> Option<Claim> {
        let (since, engine) = match self {
            Claim::Program(holder) if !holder.socket.is_open() => return Some(Claim::find(ports)),
            Claim::Container { holder, engine } if !holder.socket.is_open() => (Instant::now(), engine),
            Claim::Left { since, engine } => (since, engine),
            Claim::Unknown | Claim::Program(_) | Claim::Container { .. } => return Some(self),
        };
        match Claim::find(ports) {
            Claim::Unknown => (since.elapsed() < timeout(engine.as_ref())).then_some(Claim::Left { since, engine }),
            held => Some(held),
        }
    }

    fn is_dockers(&self) -> bool {
        matches!(self, Claim::Container { .. } | Claim::Left { .. })
    }

    /// `error`: what the ingress says.
    fn explain(&self, ports: &str, error: &str) -> String {
        match self {
            Claim::Unknown => error.into(),
            Claim::Program(holder) => format!("{error} (it is held by {holder})"),
            Claim::Container { holder, .. } => format!("cannot open {ports}: it is held by {holder}"),
            Claim::Left { engine, .. } => format!(
                "{ports} is left to a container of Docker that may be restarting, for up to {}",
                humantime::format_duration(timeout(engine.as_ref()))
            ),
        }
    }
}

/// By `--publish` option.
struct Claims(BTreeMap<String, Claim>);

impl Claims {
    /// Follows the holders, and returns the report with their names. `wanted`: the options of all VMs.
    fn poll(&mut self, files: &Files, wanted: &BTreeSet<String>, mut tried: Tried) -> Tried {
        let closed = BTreeSet::from_iter(tried.closed.values().flat_map(BTreeMap::keys));
        let mut before = std::mem::take(&mut self.0);
        for (option, ports) in wanted.iter().filter_map(|option| Some((option, option.parse::<Ports>().ok()?))) {
            let claim = match before.remove(option) {
                // After a boot, the ingress has not reported yet.
                Some(claim) if claim.is_dockers() || closed.contains(option) => claim.renewed(&ports),
                _ => closed.contains(option).then(|| Claim::find(&ports)),
            };
            self.0.extend(claim.map(|claim| (option.clone(), claim)));
        }
        let reserved = self.0.iter().filter(|(_, claim)| claim.is_dockers()).map(|(option, _)| option);
        if let Err(error) = files.write_reserved(&reserved.collect()) {
            tracing::debug!(%error, "cannot tell the ingress which ports are Docker's");
        }
        for (option, reason) in tried.closed.values_mut().flatten() {
            *reason = self.0.get(option).unwrap_or(&Claim::Unknown).explain(option, reason);
        }
        tried
    }
}

/// The agent's part.
pub(super) struct TakenPorts {
    files: Files,
    claims: Arc<Mutex<Claims>>,
    /// The poll runs in the background: it reads the descriptors of all processes, and writes to a disk that may hang.
    polling: Background<Tried>,
    /// What the last poll has begun with, and when.
    polled_at: Option<(Tried, Instant)>,
    explained: Tried,
}

impl TakenPorts {
    pub fn resume(report: &Path) -> Self {
        let files = Files::beside(report);
        let left =
            files.read_reserved().into_iter().map(|it| (it, Claim::Left { since: Instant::now(), engine: None }));
        let claims = Arc::new(Mutex::new(Claims(left.collect())));
        TakenPorts { files, claims, polling: Background::default(), polled_at: None, explained: Tried::default() }
    }

    /// What the ingress has tried, with the holders of the closed ports. `wanted`: the options of all VMs.
    pub fn poll(&mut self, wanted: impl FnOnce() -> BTreeSet<String>) -> &Tried {
        let tried = self.files.read_tried();
        let has_claims = !self.claims.try_lock().is_ok_and(|claims| claims.0.is_empty());
        let is_recent =
            self.polled_at.as_ref().is_some_and(|(last, at)| *last == tried && at.elapsed() < POLL_INTERVAL);
        if !self.polling.is_busy() && tried.closed.is_empty() && !has_claims {
            self.explained = tried;
        } else if self.polling.is_busy() || !is_recent {
            if !self.polling.is_busy() {
                self.polled_at = Some((tried.clone(), Instant::now()));
            }
            let (files, claims, wanted) = (self.files.clone(), self.claims.clone(), wanted());
            let poll = move || Ok(claims.lock().unwrap_or_else(PoisonError::into_inner).poll(&files, &wanted, tried));
            if let Some(Ok(explained)) = self.polling.run(poll) {
                self.explained = explained;
            }
        }
        &self.explained
    }
}
