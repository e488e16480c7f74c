//! The commands that change a project. Each takes the lock, observes, plans and applies, and returns its plan in the
//! user's words.

mod arrival;
mod departure;
pub(crate) mod up;

use std::path::Path;
use std::time::Duration;

use lockstep_cluster::local_system::interruptible::resumable;
use lockstep_cluster::records::project_lock::ProjectLock;
use lockstep_docker::client::Engine;
use lockstep_plan::{Mode, Order, Plan, Preview, Rollback, Scope};

use crate::Stack;
use crate::apply::{self, Applier};
use crate::observe::{self, Intent, observe};
use crate::rollback::Rewind;

/// A command's right to change a project. A dry run has none.
pub(crate) struct Permit(Option<ProjectLock>);

impl Permit {
    /// Waits until no other command changes the project.
    async fn take(stack: &Stack<'_>, command: &str, mode: Mode) -> anyhow::Result<Self> {
        if mode == Mode::DryRun {
            return Ok(Permit(None));
        }
        let lock = ProjectLock::take(&stack.managed.writer.sessions, &stack.project.name, command).await?;
        stack.managed.renewed().await.map(|()| Permit(Some(lock)))
    }

    async fn release(self) {
        if let Some(lock) = self.0 {
            lock.release().await;
        }
    }

    /// Prints the warnings of a plan, and applies it unless this is a dry run. `equip` gives its steps what they need.
    async fn carry_out<'a>(
        &'a self,
        stack: &'a Stack<'a>,
        plan: &Plan,
        equip: impl FnOnce(&mut Applier<'a>),
    ) -> anyhow::Result<Preview> {
        apply::warn(stack, plan).await?;
        if let Some(lock) = &self.0 {
            let mut applier = Applier::new(stack, lock);
            equip(&mut applier);
            if let Err(error) = applier.apply(plan).await {
                Box::pin(self.recover(stack, &applier)).await.unwrap_or_else(|error| note!("{error:#}"));
                return Err(error);
            }
        }
        Ok(Preview::of(&stack.project.name, plan))
    }

    /// After a failure, lets the services of the pods that were at fault run as they did before.
    async fn recover(&self, stack: &Stack<'_>, applier: &Applier<'_>) -> anyhow::Result<()> {
        if self.0.as_ref().is_some_and(|lock| lock.check_kept().is_err()) {
            return Ok(());
        }
        let services = applier.recover_pods().await;
        if services.is_empty() {
            return Ok(());
        }
        // The old version may have services that the files no longer have, and keeps its old copies of their files.
        let order = Order::Start { services: services.clone(), with_dependencies: false };
        let (stack, scope) = (stack.for_project(stack.project), Scope { named: services, in_docker: Vec::new() });
        let seen = observe(&stack, &scope, Intent::Start).await?;
        let plan = lockstep_plan::order(stack.project, &seen, (&scope, &lockstep_plan::Local::default()), &order)?;
        self.carry_out(&stack, &plan, |_| ()).await.map(drop)
    }
}

impl Stack<'_> {
    /// Does the `work` of a command with the project's lock.
    async fn locked<T>(
        &self,
        command: &str,
        mode: Mode,
        work: impl AsyncFnOnce(&Permit) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let permit = Permit::take(self, command, mode).await?;
        let result = work(&permit).await;
        permit.release().await;
        result
    }

    /// Carries out a command for services that exist.
    pub async fn change(&self, order: &Order, mode: Mode) -> anyhow::Result<Preview> {
        let intent =
            if matches!(order, Order::Start { .. } | Order::Restart { .. }) { Intent::Start } else { Intent::Stop };
        let scope = lockstep_plan::scope(self.project, &self.in_docker, order)?;
        let work = async |permit: &Permit| {
            let seen = observe(self, &scope, intent).await?;
            let (local, renewals) = observe::local(self, &seen, &scope, order).await?;
            let plan = lockstep_plan::order(self.project, &seen, (&scope, &local), order)?;
            permit.carry_out(self, &plan, |applier| applier.renewals = renewals).await
        };
        Box::pin(self.locked(order.name(), mode, async |permit| resumable(work(permit)).await)).await
    }

    /// Stops the `named` services, or all.
    pub async fn stop(&self, named: &[String], grace: Option<Duration>) -> anyhow::Result<()> {
        self.change(&Order::Stop { services: named.into(), grace }, Mode::Apply).await.map(drop)
    }

    /// Brings the project back to a snapshot: its images, settings, files and data.
    pub async fn rollback(&self, options: &Rollback, mode: Mode) -> anyhow::Result<Preview> {
        let work = async |permit: &Permit| {
            let rewind = Rewind::survey(self, options).await?;
            let seen = observe(self, &Scope::default(), Intent::Stop).await?;
            let plan = lockstep_plan::rollback(self.project, &seen, &rewind.saved().await)?;
            rewind.check(mode == Mode::Apply).await?;
            let result = resumable(permit.carry_out(self, &plan, |applier| applier.rollback = Some(&rewind))).await;
            rewind.clean_up().await;
            result
        };
        Box::pin(self.locked("rollback", mode, work)).await
    }

    /// Creates the project's volumes from a backup: all, or none. If it `replaces` volumes, those get other names.
    pub async fn restore(&self, from: &Path, replaces: bool) -> anyhow::Result<()> {
        Box::pin(self.locked("restore", Mode::Apply, async |_| self.restore_volumes(from, replaces).await)).await
    }

    /// Ends an unfinished move without its engine.
    pub async fn abandon_move(&self, mode: Mode) -> anyhow::Result<Preview> {
        let work = async |permit: &Permit| {
            let seen = observe(self, &Scope::default(), Intent::Stop).await?;
            let engine = self.ask_docker(Engine::info).await.ok().map(|info| info.name);
            permit.carry_out(self, &lockstep_plan::abandon_move(self.project, &seen, engine.as_deref())?, |_| ()).await
        };
        Box::pin(self.locked("abandon-move", mode, async |permit| resumable(work(permit)).await)).await
    }
}
