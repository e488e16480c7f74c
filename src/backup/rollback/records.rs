//! Replaces the volumes and the settings of a project or a VM.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::bail;
use lockstep_cluster::records::listings::Row;
use lockstep_cluster::records::table::{directories, stop_timeouts};
use lockstep_cluster::records::{host_names, listings};
use lockstep_cluster::state::View;
use lockstep_operations::orders::Managed;
use lockstep_operations::protect::saved;
use lockstep_operations::volumes;
use lockstep_operations::volumes::owners;
use lockstep_store::catalogue::Known;
use lockstep_store::users::{self, Use};

use super::order;
use crate::snapshots::{Owner, Settings};
use crate::{projects, safeguard};

/// The view without the owner's VMs. Fails if another VM has one of the `volumes`, or a name of the `settings`.
pub(super) fn others(
    view: &View,
    owner: &Owner,
    settings: &Settings,
    volumes: &BTreeSet<String>,
) -> anyhow::Result<View> {
    view.check_specs(|_, _| false)?;
    let mut others = view.clone();
    others.vms.retain(|name, vm| vm.spec.is_none() || Owner::of(name, vm) != *owner);
    if let Some(name) = settings.vms.keys().find(|name| others.vms.contains_key(*name)) {
        bail!("another VM is called `{name}` now: remove it first (lockstep rm)");
    }
    for volume in volumes {
        if let Some(vm) = owners::named_by(&others, volume) {
            bail!("`{vm}` also has the volume `{volume}`, and is not part of {owner}: remove it first (lockstep rm)");
        }
    }
    Ok(others)
}

/// Fails if [`install`] would, or if no host could run a VM that then `boots`.
pub fn check(view: &View, owner: &Owner, settings: &Settings, boots: bool) -> anyhow::Result<()> {
    let others = others(view, owner, settings, &settings.volumes())?;
    let mut vms = settings.vms.iter().filter(|_| boots);
    vms.try_for_each(|(name, vm)| saved::check_cluster(view, &others, name, &saved::portable(&vm.spec)))
}

/// Stops the owner's VMs, gives each `staged` volume its second name, and replaces the VMs by those of `settings`. They
/// do not boot yet. The hosts must have their root images.
pub async fn install(
    managed: &mut Managed,
    owner: &Owner,
    settings: &Settings,
    staged: Vec<(String, String)>,
) -> anyhow::Result<()> {
    managed.renewed().await?;
    let (sessions, view) = (managed.writer.sessions.clone(), managed.view()?);
    others(&view, owner, settings, &staged.iter().map(|(_, name)| name.clone()).collect())?;
    let present = Settings::capture(&sessions, &view, owner).await?;
    order::stop(managed, &present, None).await?;

    let known = Known::read(lockstep_arbiter::catalogue::over(sessions.clone())).await?;
    let (newest, mut identities) = (known.newest(), BTreeMap::new());
    for (copy, name) in &staged {
        // A VM of `lockstep run` has no records.
        if let Some(volume) = newest.catalogue.volumes.get(name)
            && let Some(holder) = owners::holder(volume).filter(|vm| !present.vms.contains_key(*vm))
            && users::ask(&newest.catalogue, volume).await == Use::Used
        {
            bail!("`{}` has the volume `{name}`: stop it first", holder.split('/').next().unwrap_or_default());
        }
        let number = newest.catalogue.volume(copy)?.number;
        identities.extend(settings.directories.get(name).map(|identity| (number, identity.clone())));
    }
    directories::<serde_json::Value>(&sessions).change(|all| all.extend(identities.clone())).await?;
    // The data go first: after an interruption, an old version must not find newer ones.
    let renames = staged.into_iter().map(|(copy, name)| (Some(copy), name)).collect();
    volumes::replace(&known, renames, present.vms.keys().chain(settings.vms.keys()).cloned().collect()).await?;

    if let (Owner::Project(project), Some(files)) = (owner, settings.files) {
        projects::put_back(&sessions, project, files).await?;
    }
    for name in present.vms.keys().filter(|name| !settings.vms.contains_key(*name)) {
        safeguard::orders::remove(managed, name, Some(Duration::ZERO)).await?;
    }
    let (mut rows, mut timeouts) = (BTreeMap::new(), BTreeMap::new());
    for (name, vm) in &settings.vms {
        host_names::restore(&sessions, &vm.spec).await?;
        managed.write(async |managed| saved::write(managed, name, &vm.spec).await).await?;
        managed.renewed().await?;
        let id = managed.specified(name)?.0.is.id;
        rows.extend(vm.listing.clone().map(|row| (name.clone(), Row { id, ..row })));
        timeouts.extend(vm.stop_timeout_ms.map(|timeout| (name.clone(), timeout)));
    }
    listings::table(&sessions).change(|all| replace_rows(all, &present, &rows)).await?;
    stop_timeouts(&sessions).change(|all| replace_rows(all, &present, &timeouts)).await
}

fn replace_rows<V: Clone>(all: &mut BTreeMap<String, V>, old: &Settings, new: &BTreeMap<String, V>) {
    all.retain(|vm, _| !old.vms.contains_key(vm));
    all.extend(new.clone());
}
