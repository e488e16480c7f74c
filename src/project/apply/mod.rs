//! Carries the steps of a plan out. They decide nothing, but cope with what the agents have done since the observation.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `vms`, `update`, `in_place` | the steps for VMs and their services |
//! | `records` | those for volumes, networks, snapshots and the project's records |
//! | `containers` | those for the services in Docker |
//! | `moves` | those of moves |
//! | `readiness` | `up --wait` |

mod containers;
mod in_place;
mod moves;
mod readiness;
mod records;
mod update;
mod vms;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use lockstep_backup::safeguard::Safeguard;
use lockstep_cluster::records::project_lock::ProjectLock;
use lockstep_cluster::scheduling::advice::warn_of_first_standby;
use lockstep_operations::unsaved;
use lockstep_plan::{Action, Executor, InRollback, Plan, Warning, run_stages, together};

pub(crate) use self::readiness::await_ready;
use self::update::PodUpdate;
use crate::Stack;
use crate::host_files::Renewal;
use crate::moving::Moving;
use crate::observe::Surveyed;
use crate::rollback::Rewind;

/// What the steps of one plan work with.
pub(crate) struct Applier<'a> {
    stack: &'a Stack<'a>,
    lock: &'a ProjectLock,
    /// The settings of an `up`.
    pub up: Option<&'a Surveyed<'a>>,
    pub moving: Option<&'a Moving>,
    pub rollback: Option<&'a Rewind>,
    /// By VM.
    pub renewals: BTreeMap<String, Renewal>,
    /// The snapshot around boots or removals. That of an `up` is the stack's, because each write of a record needs it.
    safeguard: RefCell<Option<Safeguard>>,
    /// Whether the plan expects a snapshot before an update.
    expects_snapshot: Cell<bool>,
    /// The names that the project's services had in Docker before the first step.
    stand_ins: RefCell<BTreeSet<String>>,
    /// The new volumes whose copies a VM must wait for.
    new_volumes: RefCell<Vec<String>>,
    /// The services that have started anew, among those of which the plan could not know it.
    booted: RefCell<BTreeSet<String>>,
    /// By VM.
    pods: RefCell<BTreeMap<String, PodUpdate>>,
    /// By VM.
    replacements: RefCell<BTreeMap<String, in_place::Progress>>,
}

/// Prints the warnings of a plan.
pub(crate) async fn warn(stack: &Stack<'_>, plan: &Plan) -> anyhow::Result<()> {
    together(plan.warnings.iter().map(async |warning| {
        match warning {
            Warning::Text(text) => note!("{text}"),
            Warning::NoStandby { vm, spec, reasons } => warn_of_first_standby(vm, spec, reasons),
            Warning::Unsaved { vm, service } => {
                unsaved::warn(&stack.managed, vm, stack.life_cycle(vm)?.container(service).unwrap_or(""), service)
                    .await;
            }
        }
        Ok(())
    }))
    .await
}

impl<'a> Applier<'a> {
    pub fn new(stack: &'a Stack<'a>, lock: &'a ProjectLock) -> Self {
        let (up, moving, rollback, renewals, safeguard, stand_ins, new_volumes, booted, pods) = Default::default();
        let replacements = RefCell::default();
        Applier {
            stack,
            lock,
            up,
            moving,
            rollback,
            renewals,
            safeguard,
            expects_snapshot: Cell::new(false),
            stand_ins,
            new_volumes,
            booted,
            pods,
            replacements,
        }
    }

    /// Applies a plan whose warnings were printed. It ends at once if another command takes the lock.
    pub async fn apply(&self, plan: &Plan) -> anyhow::Result<()> {
        if !self.stack.linking_hosts().await?.is_empty() {
            self.stand_ins.replace(self.stack.stand_in_names().await?);
        }
        tokio::select! {
            biased;
            error = self.lock.lost() => return Err(error),
            result = Box::pin(run_stages(plan, self)) => result?,
        }
        plan.conclusion.iter().for_each(|text| note!("{text}"));
        Ok(())
    }

    async fn in_rollback(&self, action: &InRollback) -> anyhow::Result<()> {
        let rollback = self.rollback.context("this command has no snapshot")?;
        match action {
            InRollback::Copy { .. } => rollback.copy().await,
            InRollback::Replace { .. } => rollback.replace(self.stack).await,
            InRollback::Boot => rollback.boot(self.stack).await,
            InRollback::AwaitHealth => rollback.await_health(self.stack).await,
        }
    }

    fn up(&self) -> anyhow::Result<&'a Surveyed<'a>> {
        self.up.context("only `up` has settings")
    }
}

impl Executor for Applier<'_> {
    async fn execute(&self, action: &Action) -> anyhow::Result<()> {
        if action.is_destructive() {
            self.lock.confirm().await?;
        }
        match action {
            Action::Vm(vm, action) => Box::pin(self.on_vm(vm, action)).await,
            Action::Service(vm, service, action) => Box::pin(self.on_service(vm, service, action)).await,
            Action::Storage(action) => Box::pin(self.on_storage(action)).await,
            Action::Project(action) => Box::pin(self.on_project(action)).await,
            Action::Docker(action) => Box::pin(self.in_docker(action)).await,
            Action::Move(action) => Box::pin(self.in_move(action)).await,
            Action::Rollback(action) => Box::pin(self.in_rollback(action)).await,
        }
    }
}
