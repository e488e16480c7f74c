//! Gives a running guest another root image.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::files::images::RUN_AS_LABEL;
use lockstep_cluster::records::Replica;
use lockstep_cluster::records::attached_images::table;
use lockstep_cluster::scheduling::features;
use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::commands::PATIENCE;
use lockstep_hypervisor::host::images::is_steady;
use lockstep_image::roots::RootId;
use lockstep_os::task;
use lockstep_transport::features::{Feature, Features};
use tokio::time::{Instant, sleep};

use super::orders::Managed;

/// How long a VM may be without a host that can attach an image: for a failover, a restore, or a new standby.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The pause before the next attempt.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// A host that refuses so often in one generation has a reason that lasts.
const MAX_REFUSALS: u32 = 3;

/// Why this VM cannot get an image while it runs.
pub fn obstacle(view: &View, vm: &Vm) -> Option<String> {
    let Some(guest) = vm.spec.as_ref().and_then(|spec| spec.is.guest.as_ref()) else {
        return Some("it was booted by hand".into());
    };
    if guest.is_stock() {
        return Some("it has a stock kernel".into());
    }
    if guest.image.is_none() {
        return Some("the agents do not have its root image".into());
    }
    let mut agents = view.hosts.values().filter_map(|host| host.record.as_ref());
    if let Some(agent) = agents.find(|agent| agent.labels.contains_key(RUN_AS_LABEL)) {
        return Some(format!("the VMs of {} run as a user who cannot read further images (--run-as)", agent.name));
    }
    let of_replica =
        |it: &Replica| Features::parse(&it.features).check(&[Feature::ATTACHED_IMAGES], "replica", &it.host);
    let checked = features::check_all(view, &[Feature::FETCHES_ATTACHED]);
    checked.and_then(|()| vm.replicas.iter().try_for_each(of_replica)).err().map(|lack| lack.to_string())
}

/// Lets the replicas of a VM check an image that it is likely to get, while the command takes its snapshot. It does not
/// wait, and [`attach`] reports what is wrong.
pub(crate) fn announce(view: &View, vm: &Vm, image: RootId) {
    if !vm.program().is_supervised() || obstacle(view, vm).is_some() {
        return;
    }
    for replica in vm.runner().into_iter().chain(vm.standbys()) {
        let replica = replica.clone();
        task::spawn(async move { _ = replica.port().command(Command::OpenImage(image.into()), TIMEOUT).await });
    }
}

/// Attaches an image that the hosts have, and that the VM's record names. When it returns, the running guest finds the
/// image in a slot, also after a failover. It may be repeated.
pub async fn attach(managed: &Managed, vm: &str, image: RootId) -> anyhow::Result<()> {
    attach_through_any_host(managed, vm, image).await.with_context(|| format!("`{vm}` cannot get its new image"))
}

async fn attach_through_any_host(managed: &Managed, name: &str, image: RootId) -> anyhow::Result<()> {
    let (since, mut guest, mut refusals) = (Instant::now(), None, (0, 0));
    loop {
        let failure = match managed.view() {
            Ok(view) => {
                let vm = managed.vm(&view, name)?;
                ensure!(!vm.has_ended() && !vm.is_lost_for_good(), "it has ended");
                ensure!(*guest.get_or_insert(vm.guest_id()) == vm.guest_id(), "it has booted meanwhile");
                if let Some(obstacle) = obstacle(&view, vm) {
                    bail!(obstacle);
                }
                match attempt(managed, name, vm, image).await {
                    Ok(Attempt::Attached) => return Ok(()),
                    Ok(Attempt::Refused { generation, why }) => {
                        refusals = (generation, if refusals.0 == generation { refusals.1 + 1 } else { 1 });
                        ensure!(refusals.1 < MAX_REFUSALS, why);
                        anyhow::anyhow!(why)
                    }
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        if since.elapsed() > TIMEOUT {
            return Err(failure);
        }
        sleep(RETRY_AFTER).await;
    }
}

enum Attempt {
    Attached,
    /// By a host that still runs the guest, in this generation.
    Refused {
        generation: u64,
        why: String,
    },
}

/// An error may pass with a failover.
async fn attempt(managed: &Managed, name: &str, vm: &Vm, image: RootId) -> anyhow::Result<Attempt> {
    let runner = vm.runner().context("no host runs it (lockstep vms)")?;
    // The log must never name an image that the agents could release.
    table(&managed.writer.sessions)
        .change(|rows| rows.entry(name.into()).or_default().add(vm.guest_id(), runner.image, image))
        .await?;
    // A host that has lost its power does not close the connection.
    let is_replaced = async {
        let runs = |view: &View| view.vms.get(name).and_then(Vm::runner).is_some_and(|it| it.host == runner.host);
        while managed.view().ok().is_none_or(|view| runs(&view)) {
            sleep(RETRY_AFTER).await;
        }
    };
    let answer = tokio::select! {
        answer = runner.port().command(Command::AttachImage(image.into()), TIMEOUT) => answer?,
        () = is_replaced => bail!("{} no longer runs it", runner.host),
    };
    if answer.accepted {
        return Ok(Attempt::Attached);
    }
    let status = runner.port().status(PATIENCE).await?;
    ensure!(is_steady(status.state), answer.text);
    Ok(Attempt::Refused { generation: status.generation, why: answer.text })
}
