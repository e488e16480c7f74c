//! `up`, and the starts that `run` and `cp` need.

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::local_system::interruptible::resumable;
use lockstep_compose::Project;
use lockstep_operations::lone;
use lockstep_os::task::Runtime;
use lockstep_plan::{FromDocker, Leaving, Mode, Moves, Preview, Selection, Up, quoted};
use lockstep_service::images::Images;
use lockstep_service::settings::check::check;

use super::{Permit, arrival, departure};
use crate::Stack;
use crate::apply::await_ready;
use crate::moving::Moving;
use crate::observe::{Intent, Purpose, Targets, mark_outdated, observe};

/// Creates, changes and starts services, after the moves that the files or the `options` ask for. Returns the connection
/// to their cluster too. It blocks, because pulls and builds do.
pub fn up<'a>(
    (project, arbiter): (&'a Project, Option<&ArbiterUri>),
    runtime: &Runtime,
    options: &Up,
    mut images: Images,
    mode: Mode,
) -> anyhow::Result<(Stack<'a>, Preview)> {
    let selection = Selection::of(project, &options.services, !options.skips_dependencies)?;
    // What is wrong with the files needs no cluster.
    check(project, selection.protected.iter().map(|name| &project.services[name]))?;
    let open = || {
        runtime.block_on(async {
            let mut stack = Stack::open(project, arbiter).await?;
            // As in Docker, 0 is no limit.
            (stack.timeout, stack.expects_exits) = (options.timeout.filter(|it| !it.is_zero()), options.expects_exits);
            anyhow::Ok((Permit::take(&stack, "up", mode).await?, stack))
        })
    };
    // A machine that has never run a project gets its agent only once the images are good.
    let has_cluster = arbiter.is_some() || lone::is_used() || options.from_docker == FromDocker::All;
    let opened = has_cluster.then(open).transpose()?;
    let prepared = Moving::of_up(project, opened.as_ref().map(|(_, stack)| stack), runtime, options, &mut images)
        .and_then(|moving| Ok((moving, Targets::new(project, arbiter.is_none(), options, &mut images)?)));
    let (mut moving, targets) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            opened.into_iter().for_each(|(permit, _)| runtime.block_on(permit.release()));
            return Err(error);
        }
    };
    let (permit, stack) = opened.map_or_else(open, Ok)?;
    let preview = runtime.block_on(async {
        let (is_move, awaited) = (moving.completes_arrival, targets.clone());
        let mut result = resumable(Box::pin(run(&stack, &permit, targets, (&mut moving, images)))).await;
        if is_move {
            result = arrival::conclude(&stack, &permit, &moving, options, result).await;
        }
        permit.release().await;
        if result.is_ok() && options.waits && !is_move && mode == Mode::Apply {
            resumable(await_ready(&stack, &awaited)).await?;
        }
        result
    })?;
    Ok((stack.for_project(project), preview))
}

async fn run<'a>(
    stack: &Stack<'a>,
    permit: &Permit,
    targets: Targets<'a>,
    (moving, images): (&mut Moving, Images),
) -> anyhow::Result<Preview> {
    let (project, options) = (stack.project, targets.options);
    let mut seen = observe(stack, &targets.scope(), Intent::Start).await?;
    if permit.0.is_none() {
        mark_outdated(stack, &mut seen.containers).await?;
    }
    let arrival = arrival::observe(stack, &seen, moving, options).await?;
    let surveyed = targets.survey(stack, &seen, &Purpose::Up, moving.inbound.as_ref()).await?;
    let part = (!moving.leaving.is_empty()).then(|| project.only_in_docker(&moving.leaving));
    if let Some(part) = &part {
        note!("moving {} to Docker, as the files ask", quoted(part.services.keys()));
        departure::survey(stack, &seen, (moving, part), Leaving::Some(options.grace), images).await?;
    }
    let moves = Moves {
        starting: moving.starting.clone(),
        departure: part.as_ref().map(|part| departure::of(moving, part)).transpose()?,
        arrival,
        completes_arrival: moving.completes_arrival,
    };
    let plan = lockstep_plan::up(project, &seen, (&surveyed.wanted, &moves), options)?;
    permit.carry_out(stack, &plan, |applier| (applier.up, applier.moving) = (Some(&surveyed), Some(&*moving))).await
}

/// Starts the dependencies of a `run`, or boots the pod of one command.
pub(crate) async fn for_command<'a>(stack: &Stack<'a>, targets: Targets<'a>, purpose: &Purpose) -> anyhow::Result<()> {
    let work = async |permit: &Permit| {
        let (options, seen) = (targets.options, observe(stack, &targets.scope(), Intent::Start).await?);
        let surveyed = targets.survey(stack, &seen, purpose, None).await?;
        let plan = match purpose {
            Purpose::OneOff(..) => lockstep_plan::one_off(surveyed.targets.project, &seen, &surveyed.wanted)?,
            Purpose::Up | Purpose::Run { .. } => {
                lockstep_plan::up(stack.project, &seen, (&surveyed.wanted, &Moves::default()), options)?
            }
        };
        permit.carry_out(stack, &plan, |applier| applier.up = Some(&surveyed)).await.map(drop)
    };
    Box::pin(stack.locked("run", Mode::Apply, work)).await
}
