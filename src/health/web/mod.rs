//! `--http`: every daemon shows its VMs to browsers, to Prometheus and to programs.
//!
//! ```text
//!  browser, scraper ──► server ──┬─► source    the VM of a replica, or the cluster: page, API
//!                                ├─► output    the last lines of a VM or a service
//!                                ├─► actions   switch, stop and start
//!                                └─► Report    the daemon itself: /metrics, /health
//! ```
//!
//! The server has a thread of its own. It asks the replicas at their console ports, as `lockstep status` does, so it
//! takes no lock that a VM needs.

mod actions;
mod metrics;
mod output;
mod server;
mod source;
mod tags;

use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use anyhow::Context;
use hyper::StatusCode;
use hyper::http::uri::Authority;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::state::replica_status::{self, REPLICA_TIMEOUT};
use lockstep_cluster::state::watcher::Following;
use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::process::runtime;
use lockstep_hypervisor::status::{Role, Status};
use lockstep_os::confinement::{ThreadKind, confine_thread};
use lockstep_os::task::AnyFuture;
use lockstep_replication::phase::Phase;
pub use metrics::Metrics;
pub use source::Source;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use self::output::Outputs;
use self::server::Content;
use self::source::{Data, Latest};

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

/// Why a request is refused.
type Refused = (StatusCode, String);

/// The error of a request that may succeed later.
fn unavailable(error: String) -> Refused {
    (StatusCode::SERVICE_UNAVAILABLE, error)
}

/// The VM that a request names. If that names a `service`, it must be among those that share the VM.
fn find<'a>(view: &'a View, name: &str, service: Option<&str>) -> Result<&'a Vm, Refused> {
    let vm = view.vms.get(name).ok_or_else(|| (StatusCode::NOT_FOUND, format!("there is no VM `{name}`")))?;
    match service.filter(|service| vm.program().containers.iter().all(|it| it.name != *service)) {
        Some(service) => Err((StatusCode::NOT_FOUND, format!("no service `{service}` shares the VM `{name}`"))),
        None => Ok(vm),
    }
}

/// What a daemon reports about itself.
#[derive(Debug)]
pub struct Report {
    /// Whether the process does what it is there for; otherwise why not.
    pub ready: Result<(), String>,
    /// The process's metrics.
    pub metrics: Metrics,
}

/// Makes a new report.
pub type Reporter = Box<dyn Fn() -> AnyFuture<Report> + Send + Sync>;

/// Serves this source and this report until the process ends. `address`: the listener's, as the user has written it.
/// With an `arbiter`, it can start VMs. `host`: this host's name in the cluster, if the process has one.
pub fn serve(
    listener: std::net::TcpListener,
    address: &str,
    source: Source,
    report: Reporter,
    arbiter: Option<ArbiterUri>,
    host: Option<String>,
) -> anyhow::Result<()> {
    let name = address.parse::<Authority>().map(|address| address.host().to_owned()).unwrap_or_default();
    let hostname = nix::unistd::gethostname()?.to_string_lossy().into_owned();
    note!("web page at http://{}/", listener.local_addr()?);
    let site = Arc::new(Content {
        data: Data::of(source, host.unwrap_or_else(|| hostname.clone())),
        outputs: Outputs::default(),
        report,
        reported: Latest::default(),
        names: vec!["localhost".into(), hostname, name],
        arbiter,
    });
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

/// Reports on the replica with this console port.
pub fn replica_reporter(control: String) -> Reporter {
    Box::new(move || {
        let control = control.clone();
        Box::pin(async move { of_replica(request::status(&control, REPLICA_TIMEOUT).await) })
    })
}

/// Reports on the agent of `host`.
pub fn agent_reporter(host: String, following: Arc<Following>) -> Reporter {
    Box::new(move || {
        let (host, following) = (host.clone(), following.clone());
        Box::pin(async move { of_agent(&host, &following).await })
    })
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
    if let Some(waits_for) = status.blocked_by() {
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
    here.vms.values_mut().for_each(|vm| vm.replicas.retain(|replica| replica.host == host));
    for status in replica_status::ask(&here, REPLICA_TIMEOUT).await.values().flatten() {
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
    fn a_replica_is_ready_when_it_runs_or_protects_its_vm() {
        let of = |role, state| readiness(&Status { role, state, ..Status::default() });
        assert_eq!(of(Role::Unprotected, Phase::Unprotected), Ok(()));
        assert_eq!(of(Role::Backup, Phase::Following), Ok(()));
        assert_eq!(of(Role::Backup, Phase::Receiving), Err("standby, receiving".into()));
        let waits = Status { waits_for: Some("a standby".into()), ..Status::default() };
        assert_eq!(readiness(&waits), Err("waits for a standby".into()));
    }
}
