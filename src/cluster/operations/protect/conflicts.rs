//! Refuses what another VM has: a volume, a port or a routed address. And what an agent is too old for.

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_replication::Method;
use lockstep_store::catalogue::Known;

use super::Request;
use crate::operations::volumes::owners;
use crate::spec::{Card, Guest, LinkKind, Spec};
use crate::state::View;

impl Request<'_> {
    /// Checks that the VM can get the volumes of `spec`. Otherwise the agents would keep trying, and take a volume as
    /// soon as its VM stops.
    pub(super) async fn check_volumes(&self, view: &View, spec: &Spec, arbiter: &ArbiterUri) -> anyhow::Result<()> {
        let needed = owners::exclusive_volumes(spec);
        if needed.is_empty() {
            return Ok(());
        }
        let known = Known::read(lockstep_arbiter::catalogue::open(arbiter)?).await;
        let newest = known.with_context(|| arbiter.to_string())?.newest();
        for name in &needed {
            let volume = newest.catalogue.volumes.get(name);
            let will_exist = volume.is_some() || self.mounts.named.iter().any(|named| named.name == *name);
            ensure!(will_exist || !self.is_update(), "there is no volume `{name}` (lockstep volume list)");
            match (volume.and_then(owners::holder), owners::claimant(view, name, self.vm)) {
                (Some(holder), _) if holder == self.vm => {}
                (Some(holder), _) => bail!(
                    "`{}` has the volume `{name}`: stop it first. If it has crashed: lockstep volume release {name}",
                    holder.split('/').next().unwrap_or_default()
                ),
                (None, Some(other)) => bail!("`{other}` has the volume `{name}`, or boots with it: stop it first"),
                (None, None) => {}
            }
        }
        Ok(())
    }
}

/// Refuses what an agent of release 0.3 could not start.
pub(super) fn check_releases(view: &View, spec: &Spec) -> anyhow::Result<()> {
    let program = spec.guest.as_ref().map(Guest::program).transpose()?.unwrap_or_default();
    let is_new = program.is_new_in_0_4(spec.disk_images())?
        || spec.net.as_ref().and_then(Card::membership).is_some()
        || spec.method == Method::ON_DEMAND;
    let mut agents = view.hosts.values().filter_map(|host| host.record.as_ref());
    match agents.find(|agent| is_new && !agent.has_release(0, 4)) {
        Some(old) => bail!(
            "the agent of {} is too old for networks, Compose, --kernel, --tmpfs, --client-addresses, \
             checkpoint=on-demand and files inside volumes: upgrade it first",
            old.name
        ),
        None => Ok(()),
    }
}

/// Refuses ports and a routed address that another VM has.
pub(super) fn check_network(view: &View, name: &str, spec: &Spec) -> anyhow::Result<()> {
    let others = view.vms.iter().filter(|(other, _)| *other != name);
    for (other, theirs) in others.filter_map(|(other, vm)| Some((other, &vm.spec.as_ref()?.is))) {
        if let Some(ports) = spec.ports().find(|ports| theirs.ports().any(|theirs| theirs.collides_with(ports))) {
            bail!("--publish {ports}: `{other}` has this port (lockstep protect {other} --unset publish)");
        }
        if let link @ Some(LinkKind::Routed(address)) = spec.net.as_ref().map(Card::link) {
            ensure!(theirs.net.as_ref().map(Card::link) != link, "`{other}` has the address {address}");
        }
    }
    Ok(())
}
