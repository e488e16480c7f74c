//! Keeps released items working. A module `in_NAME` has the names that the module `NAME` has lost.
#![allow(missing_docs, reason = "the items are documented where they are defined")]

use std::io;
use std::sync::Arc;

use lockstep_machine::any::{AnyBlank, AnyMachine};
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::machine::{Machine, MachineError, Tracking};
use lockstep_machine::stock::StockError;

use crate::disk::port::DiskPort;
use crate::host::{HostError, PairError};
use crate::migration::state::GuestState;
use crate::migration::target::{Checkpoint, RestoreError, Target};

pub(crate) mod in_console {
    pub use crate::{console_port::wire, control::request as control, status, status::histogram};
}

pub(crate) mod in_history {
    pub use crate::console::history::Scrollback as History;
}

pub(crate) mod in_precopy {
    pub use lockstep_machine::machine::pages::page_numbers;
}

pub(crate) mod in_pair {
    use crate::host::HostError;
    pub use crate::host::pair::HostConfig as Site;
    use crate::host::pair::{PairEnd, Start, run_host};

    /// Runs a host of a pair until its machine has ended or the protocol stops the host.
    pub async fn run(site: Site, start: Start) -> Result<PairEnd, HostError> {
        run_host(site, start).await.map_err(super::nearest)
    }
}

pub(crate) mod in_machine_log {
    pub mod keeper {
        use lockstep_store::catalogue::Known;
        pub use lockstep_store::machine_log::keeper::Policy;
        use lockstep_store::machine_log::{NodeId, keeper};

        use crate::host::machine_log::replayer::KvmReplayer;

        pub async fn keep(known: Known, me: NodeId, policy: Policy) {
            keeper::keep(known, me, policy, KvmReplayer).await;
        }
    }
}

/// [`HostError`] has no variants for a stock machine.
fn nearest(error: PairError) -> HostError {
    match error {
        PairError::Host(error) => error,
        PairError::Machine(error) => HostError::Machine(error.into()),
        PairError::Target(error) => RestoreError::Machine(error.into()).into(),
        PairError::CannotVerify => HostError::System { what: "verify outputs", source: io::Error::other(error) },
        PairError::StockKernel(why) => {
            HostError::System { what: "run a stock kernel (--kernel)", source: io::Error::other(why) }
        }
    }
}

impl Target {
    /// Prepares a machine with the boot data `boot`. The image of `disk`, if given, is overwritten with the received
    /// copy.
    pub fn new(boot: &Boot, tracking: Tracking, disk: Option<Arc<DiskPort>>) -> Result<Self, RestoreError> {
        Self::of(AnyBlank::new(boot, tracking)?, boot, disk)
    }

    /// Loads the rest of the state, and returns the machine.
    pub fn finish(self, state: &GuestState) -> Result<Machine, MachineError> {
        Ok(self.resume(state)?)
    }
}

impl Checkpoint {
    /// The first checkpoint: `target` has received the guest's memory, and `state` is all other state. Fails if this
    /// host could not continue from it.
    pub fn first(target: Target, state: GuestState) -> Result<Self, MachineError> {
        Ok(Self::begin(target, state)?)
    }

    /// The machine of the last complete checkpoint, the rest of the guest's state, and when that arrived.
    pub fn restore(self) -> Result<(Machine, GuestState, u64), MachineError> {
        match self.restore_any()? {
            (AnyMachine::Deterministic(machine), state, received_ns) => Ok((*machine, state, received_ns)),
            (AnyMachine::Stock(_), ..) => Err(StockError::NoReplay.into()),
        }
    }
}
