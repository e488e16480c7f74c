//! The step that carries the edits of a writable directory into its volume.

use anyhow::Context;
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::records::project_lock::ProjectLock;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::GRACE;
use lockstep_tree::edits::{Verdict, some_of};

use crate::Stack;
use crate::edits::{explain, mounts, warn};
use crate::inventory::Inventory;
use crate::one_off::OneOff;
use crate::origin::Directory;

impl Stack<'_> {
    async fn merge(&self, directory: &Directory<'_>) -> anyhow::Result<Option<Verdict>> {
        let mut folder = self.folder(&Inventory::take(self).await?, directory).await?;
        let Some((vm, mut guest, mount_point)) = self.guest_with(directory.volume).await? else { return Ok(None) };
        folder.mount_point = mount_point;
        let merge = move || folder.read().and_then(|_| folder.merge(&mut guest));
        on_a_thread(merge).await.map(Some).map_err(|error| explain(&vm, error))
    }

    /// Carries the edits into a volume. If no VM runs with that, one boots for the moment.
    pub(super) async fn carry_edits(&self, volume: &str, lock: &ProjectLock) -> anyhow::Result<()> {
        let directories = Directory::of_services(self.project, self.project.services.values());
        let directory = directories.iter().find(|it| it.volume == volume).context("no directory has the volume")?;
        let carry = async {
            let vm = self.carrier_of(volume);
            if self.has_carrier(volume) {
                self.remove(&vm, GRACE).await?;
                self.managed.renewed().await?;
            }
            if let Some(verdict) = self.merge(directory).await? {
                return Ok(verdict);
            }
            let (service, _) = mounts(self.project, volume).next().context("no service writes to it")?;
            let mut one_off = OneOff::new(self.project, Some(self.arbiter()), service)?;
            one_off.rename(vm)?;
            let merged = Box::pin(one_off.with_volume(self, lock, volume, self.merge(directory))).await?;
            merged.context("the VM for it has ended")
        };
        match carry.await {
            Ok(verdict) => {
                warn(&verdict);
                if !verdict.carried.is_empty() {
                    print(&format!("volume {volume}: has got {}\n", some_of(&verdict.carried)))?;
                }
            }
            Err(error) => note!("warning: edits of {} are not carried in: {error:#}", directory.shown),
        }
        Ok(())
    }
}
