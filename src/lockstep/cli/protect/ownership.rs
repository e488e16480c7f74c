//! Refuses a volume that another VM has. Otherwise the agents would keep trying, and take it as soon as that VM stops.

use anyhow::{Context, bail, ensure};
use lockstep_cluster::owners;
use lockstep_cluster::spec::Spec;
use lockstep_cluster::view::View;
use lockstep_store::catalogue::Known;

use super::ProtectArgs;

impl ProtectArgs {
    /// Checks that the VM can get the volumes of `spec`.
    pub(super) async fn check_volumes(&self, view: &View, spec: &Spec) -> anyhow::Result<()> {
        let (needed, arbiter) = (owners::exclusive_volumes(spec), &self.cluster.arbiter);
        if needed.is_empty() {
            return Ok(());
        }
        let known = Known::read(lockstep_arbiter::catalogue::open(arbiter)?).await;
        let newest = known.with_context(|| arbiter.to_string())?.newest();
        let to_create = self.linux.mounts()?.named;
        for name in &needed {
            let volume = newest.catalogue.volumes.get(name);
            let will_exist = volume.is_some() || to_create.iter().any(|named| named.name == *name);
            ensure!(will_exist || !self.is_update, "there is no volume `{name}` (lockstep volume list)");
            match (volume.and_then(owners::holder), owners::claimant(view, name, &self.vm)) {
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
