//! Deletes a volume of storage nodes.

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::state::View;
use lockstep_cluster::state::reader::read_current;
use lockstep_store::catalogue::{Catalogue, Known, VolumeRecord};
use lockstep_store::users::{self, Use};

use super::owners;

/// Deletes a volume, unless a VM needs it.
pub async fn delete(arbiter: &ArbiterUri, known: &Known, name: &str, force: bool) -> anyhow::Result<()> {
    let catalogue = &known.newest().catalogue;
    if !force {
        check_unused(arbiter, catalogue, name).await?;
    }
    let live_owner = |volume: &VolumeRecord| volume.owner.as_ref().filter(|it| it.is_live).map(|it| it.number);
    let (checked, volume) = (live_owner(catalogue.volume(name)?), name.to_owned());
    let deleted = known.change(move |new| match live_owner(new.catalogue.volume(&volume)?) {
        now @ Some(_) if now != checked && !force => Ok(false),
        _ => new.catalogue.delete(&volume).map(|()| true),
    });
    ensure!(deleted.await?, "a VM has just taken the volume `{name}`: stop it first");
    Ok(())
}

/// Fails if a VM is about to take the volume, or has not given it back and still runs or is in the cluster's records.
pub(super) async fn check_unused(arbiter: &ArbiterUri, catalogue: &Catalogue, name: &str) -> anyhow::Result<()> {
    let volume = catalogue.volume(name)?;
    let view = if let ArbiterUri::ZooKeeper(_) = arbiter { read_current(arbiter).await? } else { View::default() };
    view.check_specs(|_, _| true)
        .with_context(|| format!("cannot tell whether a VM has `{name}` (--force deletes it anyway)"))?;
    let Some(holder) = owners::holder(volume) else {
        let Some(vm) = owners::needed_by(&view, name) else { return Ok(()) };
        bail!("`{vm}` has the volume `{name}`, or boots with it: stop it first, or add --force");
    };
    if let Some(vm) = owners::named_by(&view, name) {
        bail!("`{vm}` has the volume `{name}`: stop it first. If it has crashed and is not needed, add --force");
    }
    let vm = holder.split('/').next().unwrap_or_default();
    match users::ask(catalogue, volume).await {
        Use::Unused => Ok(()),
        Use::Unknown(node) => bail!(
            "`{vm}` may still use the volume `{name}`: storage node {node} does not say. If the VM has crashed and is not \
             needed, add --force"
        ),
        _ => bail!("`{vm}` has the volume `{name}`, and a process is connected to it: stop it first, or add --force"),
    }
}
