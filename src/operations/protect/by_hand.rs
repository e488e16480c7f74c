//! What the agents can take over of a VM that was started by hand.

use anyhow::{Context, ensure};
use lockstep_cluster::state::Vm;
use lockstep_cluster::state::replica_status::REPLICA_TIMEOUT;
use lockstep_spec::VmSpec;
use lockstep_spec::card::{Card, Link};

/// The devices of such a VM, as its host reports them.
pub(super) struct StartedByHand {
    memory_mib: u64,
    has_disk: bool,
    has_card: bool,
}

impl StartedByHand {
    pub async fn ask(vm: &Vm) -> anyhow::Result<Self> {
        let replica = vm.runner().or_else(|| vm.replicas.first()).context("no host runs it")?;
        let status = replica.port().status(REPLICA_TIMEOUT).await;
        let status = status.context("cannot ask the host that runs it for its settings")?;
        ensure!(status.address.is_none(), "agents cannot adopt a VM with --address: stop it, and let them boot it");
        let memory_mib = status.memory_mib.or(replica.memory_mib).context("its memory is not known yet")?;
        Ok(StartedByHand { memory_mib, has_disk: status.disk.is_some(), has_card: status.net.is_some() })
    }

    /// The VM's specification as it runs.
    pub fn spec(&self) -> VmSpec {
        VmSpec {
            memory_mib: self.memory_mib,
            net: self.has_card.then(|| Card::plain(Link::Bridge)),
            ..VmSpec::default()
        }
    }

    /// Refuses a specification that does not fit it.
    pub fn check(&self, name: &str, wanted: &VmSpec) -> anyhow::Result<()> {
        ensure!(
            wanted.guest.is_none(),
            "`{name}` runs already, so its guest cannot be changed (omit IMAGE, --guest and --root)"
        );
        ensure!(
            !self.has_disk || wanted.disk.is_some(),
            "`{name}` has a disk: give the image's path on the standby's host with --disk"
        );
        ensure!(
            self.has_card || wanted.publish.is_empty(),
            "`{name}` runs without a network card, so it has no ports to publish"
        );
        Ok(())
    }
}
