//! Turns a project's files and one observation into steps, or into a refusal. Nothing here reads or writes anything, so
//! a dry run shows the very plan that the command would apply, and a simulator can interrupt it anywhere.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `options` | what the user asks for |
//! | `state` | what was observed, and what the files ask for |
//! | `record` | how far a move has come |
//! | `services`, `selection`, `volumes` | which services and volumes a command means |
//! | `action` | the steps |
//! | `admission` | refuses a VM that could not boot |
//! | `order` | arranges starts and stops by their dependencies |
//! | `up`, `start`, `down`, `moves`, `rollback` | the plans of the commands |
//! | `in_place` | whether a change needs a boot |
//! | `preview` | a plan in the user's words |
//! | `words` | lists of names in messages |
//! | `stages` | has an executor run the steps in their order |

#[macro_use(note)]
extern crate lockstep_hypervisor;

mod action;
mod admission;
mod down;
mod in_place;
mod moves;
mod options;
mod order;
mod preview;
mod record;
mod rollback;
mod selection;
mod services;
#[cfg(test)]
mod simulator_tests;
mod stages;
mod start;
mod state;
#[cfg(test)]
#[path = "../../tests/support/test_project.rs"]
mod test_project;
mod up;
mod volumes;
mod words;

use std::collections::{BTreeMap, BTreeSet};

use lockstep_cluster::scheduling::filter::PlacementErrors;
use lockstep_compose::Project;
use lockstep_spec::VmSpec;

pub use self::action::*;
pub use self::in_place::Replacement;
pub use self::moves::{Leaving, abandon_move, rest_of_departure, scope_of_departure, to_docker, undo_arrival};
pub use self::options::*;
pub use self::preview::{Line, Preview};
pub use self::record::*;
pub use self::rollback::rollback;
pub use self::selection::*;
pub use self::services::*;
pub use self::stages::*;
pub use self::state::*;
pub use self::up::{one_off, up};
pub use self::volumes::*;
pub use self::words::*;

/// What a command will do.
#[derive(Debug, Default)]
pub struct Plan {
    /// They are printed before the first step.
    pub warnings: Vec<Warning>,
    /// A stage begins when all steps of the one before have succeeded. Its own steps run side by side.
    pub stages: Vec<Vec<Step>>,
    /// What the user is told after the last step.
    pub conclusion: Vec<String>,
}

/// What the user should know before the first step.
#[derive(Debug)]
#[allow(missing_docs, reason = "a variant's comment covers its fields")]
pub enum Warning {
    /// A finished message.
    Text(String),
    /// A new VM will wait for a host that can be its standby.
    NoStandby { vm: String, spec: Box<VmSpec>, reasons: PlacementErrors },
    /// A service of this VM is about to stop, and its guest may lose what it has written outside of its volumes.
    Unsaved { vm: String, service: String },
}

/// An action, and its place in its stage.
#[derive(Debug)]
pub struct Step {
    /// What it does.
    pub action: Action,
    /// The steps of its stage that end before it begins.
    pub after: Vec<Edge>,
    /// What the user should do if it fails.
    pub advice: Option<String>,
}

/// What a step waits for.
#[derive(Clone, Copy, Debug)]
pub struct Edge {
    /// An index into the stage.
    pub step: usize,
    /// Whether the later step is left out if that one has failed.
    pub is_required: bool,
}

impl Edge {
    fn required(step: usize) -> Self {
        Edge { step, is_required: true }
    }
}

/// What commands for existing services know beyond [`Observed`].
#[derive(Clone, Debug, Default)]
pub struct Local {
    /// For each VM whose copies of the host's files are old, a path that has changed, and the services that it concerns.
    pub changed_files: BTreeMap<String, (String, Vec<String>)>,
    /// For each service, the volumes for the `VOLUME`s of the image that this computer has for it.
    pub image_volumes: BTreeMap<String, Vec<String>>,
    /// Those for the services that start.
    pub edits: Edits,
    /// The names of Docker's volumes.
    pub docker_volumes: BTreeSet<String>,
}

impl Plan {
    /// Those of all stages.
    pub fn actions(&self) -> impl Iterator<Item = &Action> {
        self.stages.iter().flatten().map(|step| &step.action)
    }
}

/// A plan in the making.
struct Planner<'a> {
    /// During a move out, the part that moves.
    project: &'a Project,
    /// The state after the steps so far.
    seen: Observed,
    /// The VMs that those have stopped or removed. They have given their volumes back.
    ended: BTreeSet<String>,
    plan: Plan,
    /// The advice for the steps that are added now.
    advice: Option<String>,
}

impl<'a> Planner<'a> {
    fn new(project: &'a Project, seen: &Observed) -> Self {
        Planner { project, seen: seen.clone(), ended: BTreeSet::new(), plan: Plan::default(), advice: None }
    }

    fn begin_stage(&mut self) {
        self.plan.stages.push(Vec::new());
    }

    /// Adds a step to the last stage, and returns its index there.
    fn add(&mut self, action: impl Into<Action>, after: Vec<Edge>) -> usize {
        let stage = self.plan.stages.last_mut().expect("a stage has begun");
        stage.push(Step { action: action.into(), after, advice: self.advice.clone() });
        stage.len() - 1
    }

    /// Adds a step that follows all earlier ones.
    fn then(&mut self, action: impl Into<Action>) {
        self.begin_stage();
        self.add(action, Vec::new());
    }

    fn warn(&mut self, text: String) {
        self.plan.warnings.push(Warning::Text(text));
    }

    /// Each of the `named` services that has a VM, or each of all, after the name of that VM.
    fn vms(&self, named: &[String]) -> anyhow::Result<BTreeSet<(String, String)>> {
        vms_in(self.project, &self.seen.view, named)
    }

    /// Changes which services a later `up` still has to start.
    fn record_interrupted(&mut self, change: impl FnOnce(&mut BTreeSet<String>)) {
        let before = self.seen.interrupted.clone();
        change(&mut self.seen.interrupted);
        if self.seen.interrupted != before {
            self.then(OnProject::RecordInterrupted(self.seen.interrupted.clone()));
        }
    }

    fn finish(mut self) -> Plan {
        self.plan.stages.retain(|stage| !stage.is_empty());
        self.plan
    }
}

/// The services that an order is about, whether they exist or not. `in_docker`: all that Docker is to run.
pub fn scope(project: &Project, in_docker: &BTreeSet<String>, order: &Order) -> anyhow::Result<Scope> {
    let whole = project.whole();
    let named = match order {
        Order::Start { services, with_dependencies } if !whole.services.is_empty() => {
            Vec::from_iter(whole.start_order(services, *with_dependencies)?.iter().map(|it| it.name.clone()))
        }
        Order::Restart { services, with_dependents: true, .. } => {
            let mut names = services.clone();
            for service in whole.start_order(&[], true)? {
                let follows = service.depends_on.iter().any(|(other, it)| it.restarts && names.contains(other));
                names.extend((follows && !names.contains(&service.name)).then(|| service.name.clone()));
            }
            names
        }
        Order::Start { services, .. }
        | Order::Restart { services, .. }
        | Order::Stop { services, .. }
        | Order::Remove { services, .. } => services.clone(),
        Order::Down(options) => options.services.clone(),
    };
    let in_docker = Vec::from_iter(in_docker.iter().filter(|it| named.is_empty() || named.contains(it)).cloned());
    Ok(Scope { named, in_docker })
}

/// See [`scope`].
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// The services of both engines. Empty: all.
    pub named: Vec<String>,
    /// Those that Docker runs.
    pub in_docker: Vec<String>,
}

impl Scope {
    /// Each of its services that has a VM, after the name of that VM. Until `up` has moved it, that includes one whose
    /// engine has changed. Fails for a name that the project lacks.
    pub fn vms(&self, project: &Project, seen: &Observed) -> anyhow::Result<BTreeSet<(String, String)>> {
        let protected = Vec::from_iter(self.named.iter().filter(|name| !self.in_docker.contains(name)).cloned());
        vms_in(project, &seen.view, &protected)?;
        let mut all = vms_in(project, &seen.view, &[])?;
        all.retain(|(_, service)| match self.named.is_empty() {
            true => !is_left_out(project, service),
            false => self.named.contains(service),
        });
        Ok(all)
    }
}

/// The plan of a command for existing services.
pub fn order(
    project: &Project,
    seen: &Observed,
    (scope, local): (&Scope, &Local),
    order: &Order,
) -> anyhow::Result<Plan> {
    let mut planner = Planner::new(project, seen);
    match order {
        Order::Start { services, .. } => planner.start(services, scope, local, None)?,
        Order::Restart { services, grace, .. } => planner.start(services, scope, local, Some(*grace))?,
        Order::Stop { grace, .. } => planner.stop(scope, *grace)?,
        Order::Remove { services, .. } if services.is_empty() => {}
        Order::Remove { deletes_volumes, .. } => planner.remove(scope, *deletes_volumes)?,
        Order::Down(options) => planner.down(scope, local, options)?,
    }
    Ok(planner.finish())
}
