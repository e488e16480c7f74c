//! `--http`: every daemon shows its VMs to browsers, to Prometheus and to programs.
//!
//! ```text
//!  browser, scraper ──► server ──┬─► source    the VM of a replica, or the cluster: page, API
//!                                └─► Report    the daemon itself: /metrics, /health
//! ```
//!
//! The server has a thread of its own. It asks the replicas at their console ports, as `lockstep status` does, so it
//! takes no lock that a VM needs.

mod metrics;
mod server;
mod source;

use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use anyhow::Context;
use hyper::http::uri::Authority;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

pub use self::metrics::Metrics;
use self::server::Content;
pub use self::source::Source;
use self::source::{Data, Latest};
use super::cluster::SIDE_PATIENCE;
use super::listen;
use crate::process::runtime;
use lockstep_arbiter::SharedValue;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::figures;
use lockstep_cluster::follow::Following;
use lockstep_cluster::view::View;
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::{Role, Status};
use lockstep_machine::os::confinement::{ThreadKind, confine_thread};
use lockstep_machine::os::task::AnyFuture;
use lockstep_replication::phase::Phase;

/// How long a process that ends waits for the requests that have begun.
const LAST_ANSWERS: Duration = Duration::from_secs(2);

/// The server of this process: it takes no more requests when the first is dropped, and closes the second when it has
/// answered the others.
static SERVER: Mutex<Option<(oneshot::Sender<()>, mpsc::Receiver<()>)>> = Mutex::new(None);

/// Answers the requests that have begun, before the process ends. One of them may be what has stopped its VM.
pub fn finish() {
    if let Some((close, answered)) = SERVER.lock().unwrap_or_else(PoisonError::into_inner).take() {
        drop(close);
        let _ = answered.recv_timeout(LAST_ANSWERS);
    }
}

/// The option of every daemon.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct HttpArgs {
    /// Serve a web page with the state and the history of the VMs on this address: PORT or HOST:PORT
    ///
    /// Only this host reaches a PORT alone. Whoever reaches the address sees everything there, without a password. Only
    /// this host can also switch and stop VMs. There are also metrics for Prometheus (/metrics), the health of this
    /// process (/health), and a JSON API (/api/openapi.json).
    #[arg(long, value_name = "ADDR", value_parser = address)]
    http: Option<String>,
}

/// Parses `PORT` or `HOST:PORT`.
fn address(text: &str) -> Result<String, String> {
    if text.parse::<u16>().is_ok() {
        return Ok(format!("127.0.0.1:{text}"));
    }
    super::remote::address(text).map_err(|_| "write it as PORT or HOST:PORT, for example 7780 or 10.0.0.1:7780".into())
}

/// What a daemon reports about itself.
#[derive(Debug)]
pub struct Report {
    /// Whether it does what it is there for; otherwise why not.
    pub ready: Result<(), String>,
    /// Its metrics.
    pub metrics: Metrics,
}

/// Makes a new report.
pub type Reporter = Box<dyn Fn() -> AnyFuture<Report> + Send + Sync>;

impl HttpArgs {
    /// Serves the VM of the replica with this console port, until the process ends. `events` has the VM's name and its
    /// events at the arbiter, if it has one.
    pub async fn serve_machine(
        &self,
        control: String,
        events: Option<(String, Arc<dyn SharedValue>)>,
    ) -> anyhow::Result<()> {
        let own = control.clone();
        let report = move || -> AnyFuture<Report> {
            let control = own.clone();
            Box::pin(async move { of_replica(request::status(&control, SIDE_PATIENCE).await) })
        };
        self.serve(|| Source::Machine { control, events }, Box::new(report)).await
    }

    /// Serves the cluster of an agent. The metrics are those of the replicas on its own host.
    pub async fn serve_agent(&self, host: String, sessions: Arc<Sessions>) -> anyhow::Result<()> {
        if self.http.is_none() {
            return Ok(());
        }
        let following = Arc::new(Following::start(sessions.clone()));
        let shown = following.clone();
        let report = move || -> AnyFuture<Report> {
            let (host, following) = (host.clone(), following.clone());
            Box::pin(async move { of_agent(&host, &following).await })
        };
        self.serve(|| Source::Cluster { sessions, following: shown }, Box::new(report)).await
    }

    /// Serves this source and this report, if the user wants it.
    pub async fn serve(&self, source: impl FnOnce() -> Source, report: Reporter) -> anyhow::Result<()> {
        let Some(address) = &self.http else { return Ok(()) };
        let listener = listen::plain(address, "--http").await?.into_std()?;
        let name = address.parse::<Authority>().map(|address| address.host().to_owned()).unwrap_or_default();
        let names = vec!["localhost".into(), nix::unistd::gethostname()?.to_string_lossy().into_owned(), name];
        note!("web page at http://{}/", listener.local_addr()?);
        let site = Arc::new(Content { data: Data::of(source()), report, reported: Latest::default(), names });
        let runtime = runtime()?;
        let ((close, closing), (answering, answered)) = (oneshot::channel(), mpsc::channel());
        *SERVER.lock().unwrap_or_else(PoisonError::into_inner) = Some((close, answered));
        let serve = move || {
            // `run` and `record` start this thread before the process as a whole has limits.
            confine_thread(ThreadKind::General);
            runtime.block_on(async {
                match TcpListener::from_std(listener) {
                    Ok(listener) => server::serve(listener, site, closing).await,
                    Err(error) => tracing::error!(%error, "the web page cannot be served"),
                }
            });
            drop(answering);
        };
        std::thread::Builder::new().name("http".into()).spawn(serve).context("cannot start the web page's thread")?;
        Ok(())
    }
}

/// The report of a replica.
fn of_replica(status: Result<Status, request::RequestError>) -> Report {
    let mut metrics = Metrics::default();
    let ready = match &status {
        Ok(status) => {
            metrics::of_replica(&mut metrics, status);
            readiness(status)
        }
        Err(error) => Err(error.to_string()),
    };
    Report { ready, metrics }
}

/// Whether a replica runs or protects its VM; otherwise why not.
fn readiness(status: &Status) -> Result<(), String> {
    if let Some(waits_for) = &status.waits_for {
        return Err(format!("waits for {waits_for}"));
    }
    match (status.role, status.state) {
        (Role::Primary | Role::Unprotected, _) => Ok(()),
        (Role::Backup, Phase::Following | Phase::Finishing | Phase::HandedOver) => Ok(()),
        (role @ (Role::Backup | Role::Waiting | Role::Retired), phase) => Err(format!("{role}, {phase}")),
    }
}

/// The report of the agent of `host`: whether it reaches the cluster, which VMs are up, and the metrics of the replicas
/// on its host.
async fn of_agent(host: &str, following: &Following) -> Report {
    let mut metrics = Metrics::default();
    let seen = following.views().borrow().clone();
    let seen = match seen {
        Ok(seen) => seen,
        Err(error) => return Report { ready: Err(error.to_string()), metrics },
    };
    for (name, vm) in &seen.view.vms {
        metrics::of_vm(&mut metrics, name, vm);
    }
    let mut here = View { vms: seen.view.vms.clone(), ..View::default() };
    here.vms.values_mut().for_each(|vm| vm.sides.retain(|side| side.host == host));
    for status in figures::ask(&here, SIDE_PATIENCE).await.values().flatten() {
        metrics::of_replica(&mut metrics, status);
    }
    let is_listed = seen.view.hosts.get(host).is_some_and(|host| host.record.is_some());
    let ready = if is_listed { Ok(()) } else { Err("this agent is not in the cluster's records yet".into()) };
    Report { ready, metrics }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_host_is_for_this_host_alone() {
        assert_eq!(address("7780").as_deref(), Ok("127.0.0.1:7780"));
        assert_eq!(address("10.0.0.1:80").as_deref(), Ok("10.0.0.1:80"));
        assert!(address("77800").is_err() && address("here").is_err());
    }

    #[test]
    fn a_replica_is_ready_when_it_runs_or_protects_its_vm() {
        let of = |role, state| readiness(&Status { role, state, ..Status::default() });
        assert_eq!(of(Role::Unprotected, Phase::Unprotected), Ok(()));
        assert_eq!(of(Role::Backup, Phase::Following), Ok(()));
        assert_eq!(of(Role::Backup, Phase::Receiving), Err("backup, receiving".into()));
        let waits = Status { waits_for: Some("a backup".into()), ..Status::default() };
        assert_eq!(readiness(&waits), Err("waits for a backup".into()));
    }
}
