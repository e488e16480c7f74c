//! Refuses what another VM has: a volume, a port or an address. And what an agent is too old for.

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::scheduling::features;
use lockstep_cluster::state::View;
use lockstep_spec::VmSpec;
use lockstep_store::catalogue::Known;

use super::Request;
use crate::volumes::owners;

impl Request<'_> {
    /// Checks that the VM can get the volumes of `spec`. Otherwise the agents would keep trying, and take a volume as
    /// soon as its VM stops.
    pub(super) async fn check_volumes(&self, view: &View, spec: &VmSpec, arbiter: &ArbiterUri) -> anyhow::Result<()> {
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
            check_holder(view, self.vm, name, volume.and_then(owners::holder))?;
        }
        Ok(())
    }
}

/// Fails if a VM other than `vm` has this volume, or boots with it. `holder` is the one that the catalogue names.
pub fn check_holder(view: &View, vm: &str, name: &str, holder: Option<&str>) -> anyhow::Result<()> {
    match (holder, owners::claimant(view, name, vm)) {
        (Some(holder), _) if holder == vm => Ok(()),
        (Some(holder), _) => bail!(
            "`{}` has the volume `{name}`: stop it first. If it has crashed: lockstep volume release {name}",
            holder.split('/').next().unwrap_or_default()
        ),
        (None, Some(other)) => bail!("`{other}` has the volume `{name}`, or boots with it: stop it first"),
        (None, None) => Ok(()),
    }
}

/// Refuses the ports and addresses of other VMs, and what an agent is too old for.
pub fn check_conflicts(view: &View, name: &str, spec: &VmSpec) -> anyhow::Result<()> {
    check_network(view, name, spec)?;
    check_releases(view, spec)
}

/// Refuses what an agent of an earlier release could not start.
pub(super) fn check_releases(view: &View, spec: &VmSpec) -> anyhow::Result<()> {
    Ok(features::check_all(view, &features::needed_by(spec)?)?)
}

/// Refuses ports and an address that another VM has.
pub(super) fn check_network(view: &View, name: &str, spec: &VmSpec) -> anyhow::Result<()> {
    let others = view.vms.iter().filter(|(other, _)| *other != name);
    for (other, theirs) in others.filter_map(|(other, vm)| Some((other, &vm.spec.as_ref()?.is))) {
        if let Some(ports) =
            spec.publish.iter().find(|ports| theirs.publish.iter().any(|theirs| theirs.collides_with(ports)))
        {
            bail!("--publish {ports}: `{other}` has this port (lockstep protect {other} --unset publish)");
        }
        if let Some(address) = spec.fixed_address() {
            let taken = [theirs.fixed_address(), theirs.at_next_boot().fixed_address()];
            let setting = if theirs.address().is_none() && taken[0].is_some() { "net" } else { "address" };
            ensure!(
                !taken.contains(&Some(address)),
                "`{other}` has the address {address} (lockstep update {other} --unset {setting})"
            );
        }
        if let Some(mac) = spec.address().and_then(|address| address.mac) {
            ensure!(theirs.address().is_none_or(|theirs| theirs.mac != Some(mac)), "`{other}` has this MAC address");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lockstep_cluster::records::Host;
    use lockstep_cluster::scheduling::filter::{Fitting, Wanted};
    use lockstep_cluster::scheduling::times::Times;
    use lockstep_spec::Guest;
    use lockstep_spec::stored::GATEWAY_LABEL;

    use super::*;

    #[test]
    fn a_guest_with_a_gateway_requires_the_label_as_in_release_0_8() {
        let mut view = View::default();
        for (name, label) in [("old", None), ("new", Some(GATEWAY_LABEL))] {
            let labels = label.map(|(key, value)| (key.into(), value.into())).into_iter().collect();
            view.hosts.entry(name.into()).or_default().record =
                Some(Host { capacity_mib: 1 << 20, labels, ..Host::default() });
        }
        let with = |option: &str| VmSpec {
            guest: Some(Guest {
                options: lockstep_spec::options::Options::parse(&[option.into()]).unwrap().into(),
                ..Guest::default()
            }),
            ..VmSpec::default()
        };
        for (now, next, is_kept_away) in [
            ("--internal", "--internal", true),
            ("--forward-dns=192.0.2.1", "--forward-dns=192.0.2.1", true),
            ("--internal", "--read-only", true),
            ("--read-only", "--internal", true),
            ("--read-only", "--read-only", false),
        ] {
            let spec = with(now).until_boot_of(&with(next)).with_gateway_label();
            assert_eq!(spec.booted().require.is_empty(), next == "--read-only");
            assert_eq!(!spec.require.is_empty(), is_kept_away, "{now}, then {next}");
            let (times, wanted) = (Times::default(), Wanted { vm: "vm", spec: &spec, other: None });
            let fitting = Fitting { view: &view, times: &times };
            fitting.fits(&wanted, "new").unwrap();
            assert_eq!(fitting.fits(&wanted, "old").is_err(), is_kept_away);
        }
    }
}
