//! Finds the console ports of a VM by its name, and follows them when it moves.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_arbiter::Arbiter;
use lockstep_arbiter::ensemble::despite_election;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_hypervisor::control::local_vms;
use lockstep_os::task;
use tokio::sync::watch;

use super::View;
use super::reader::{self, read_current_over};
use super::watcher::Following;

/// Time between two reads of a register that does not report its changes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The console ports of a machine's hosts, now and after each change.
pub type Consoles = watch::Receiver<Vec<String>>;

/// Finds the VM `name` at the arbiter `uri`. If an ensemble has none, it may be a VM of `run` on this host.
pub async fn follow(name: &str, uri: &ArbiterUri) -> anyhow::Result<Consoles> {
    if let (ArbiterUri::ZooKeeper(_), Some(address)) = (uri, local_vms::find(name).transpose())
        && !reader::read_current(uri).await?.vms.contains_key(name)
    {
        return Ok(watch::channel(vec![address?]).1);
    }
    follow_registered(name, uri).await
}

/// Finds it only at the arbiter.
pub async fn follow_registered(name: &str, uri: &ArbiterUri) -> anyhow::Result<Consoles> {
    if let ArbiterUri::ZooKeeper(_) = uri {
        let sessions = reader::open(uri)?;
        return follow_over(name, &sessions, || Arc::new(Following::start(sessions.clone()))).await;
    }
    let (arbiter, _) = lockstep_arbiter::open(uri).with_context(|| format!("cannot ask {uri} where `{name}` runs"))?;
    let claim =
        despite_election(|| arbiter.read(name))?.with_context(|| format!("there is no VM `{name}` in {uri}"))?;
    let control = claim.control.with_context(|| format!("{uri} has no address of it on host {}", claim.host_name))?;
    let (sender, consoles) = watch::channel(vec![control]);
    let name = name.to_owned();
    // The reads are on a thread, because storage can be slow.
    std::thread::Builder::new().name("register".into()).spawn(move || follow_the_register(&arbiter, &name, &sender))?;
    Ok(consoles)
}

/// Finds it at an ensemble with which this process has sessions. `following` gives the later states.
pub async fn follow_over(
    name: &str,
    sessions: &Arc<Sessions>,
    following: impl FnOnce() -> Arc<Following>,
) -> anyhow::Result<Consoles> {
    let view = read_current_over(sessions).await?;
    ensure!(view.vms.contains_key(name), "there is no VM `{name}` in {} (lockstep vms)", sessions.location());
    let (sender, consoles) = watch::channel(consoles_in(&view, name));
    ensure!(!consoles.borrow().is_empty(), "no host runs `{name}` (lockstep vms)");
    task::spawn(follow_the_view(following(), name.to_owned(), sender));
    Ok(consoles)
}

/// Console ports of a VM's hosts. The host that runs it comes first.
fn consoles_in(view: &View, name: &str) -> Vec<String> {
    view.vms.get(name).into_iter().flat_map(|vm| &vm.replicas).map(|replica| replica.control.clone()).collect()
}

/// Publishes a changed list. An empty list is ignored, because the last known host may be the first to come back.
fn send_if_new(sender: &watch::Sender<Vec<String>>, now: Vec<String>) {
    sender.send_if_modified(|consoles| !now.is_empty() && std::mem::replace(consoles, now.clone()) != now);
}

async fn follow_the_view(following: Arc<Following>, name: String, sender: watch::Sender<Vec<String>>) {
    let mut views = following.views();
    loop {
        tokio::select! {
            () = sender.closed() => return,
            changed = views.changed() => match changed {
                Ok(()) => {
                    let now = views.borrow_and_update().as_ref().ok().map(|seen| consoles_in(&seen.view, &name));
                    send_if_new(&sender, now.unwrap_or_default());
                }
                Err(_) => return,
            }
        }
    }
}

fn follow_the_register(arbiter: &Arc<dyn Arbiter>, name: &str, sender: &watch::Sender<Vec<String>>) {
    while !sender.is_closed() {
        std::thread::sleep(POLL_INTERVAL);
        let held = arbiter.read(name).ok().flatten();
        send_if_new(sender, held.and_then(|claim| claim.control).into_iter().collect());
    }
}
