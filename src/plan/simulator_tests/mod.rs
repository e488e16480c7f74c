//! A simulator of a project's life. Each command is killed before every one of its writes, half of the time with the loss
//! of a host, and is then repeated.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `files` | random Compose files |
//! | `world` | the cluster and Docker, and the invariants |
//! | `steps` | what the steps do there |
//! | `commands` | observes, plans and applies |

mod commands;
mod files;
mod steps;
mod world;

use anyhow::{Context, bail, ensure};
use lockstep_compose::Project;
use seeds::seeds;

use self::commands::{Command, Conditions, Outcome, run};
use self::files::{Files, Random};
use self::world::{DockerContainer, World};
use crate::test_project::test_project;
use crate::{Action, Down, FromDocker, InMove, OnProject, OnVm, Order, Up};

const COMMANDS: usize = 6;
const UNDISTURBED: Conditions = Conditions { budget: usize::MAX, seed: 0, skips: |_| false };

fn random_command(random: &mut Random, project: &Project) -> Command {
    let names = Vec::from_iter(project.whole().services.keys());
    let services = Vec::from_iter(random.one_in(2).then(|| names[random.below(names.len())].clone()));
    match random.below(13) {
        0 => Command::Order(Order::Stop { services, grace: None }),
        1 => Command::Order(Order::Start { services, with_dependencies: true }),
        2 => Command::Order(Order::Restart { services, with_dependents: true, grace: None }),
        3 => Command::Order(Order::Down(Down { services, deletes_volumes: random.one_in(3), ..Down::default() })),
        4 => Command::ToDocker,
        5 => Command::Up(Up { from_docker: FromDocker::All, ..Up::default() }),
        6 => Command::Rollback,
        _ => Command::Up(Up {
            services,
            removes_orphans: random.one_in(2),
            skips_dependencies: random.one_in(4),
            ..Up::default()
        }),
    }
}

/// Runs a command to its end. A step that is refused or breaks an invariant is an error, and `None` a refusal.
fn complete(
    world: &mut World,
    project: &Project,
    command: &Command,
    conditions: Conditions,
) -> anyhow::Result<Option<Outcome>> {
    let Ok(outcome) = run(world, project, command, conditions) else { return Ok(None) };
    outcome
        .fault
        .as_ref()
        .map_or(Ok(()), |fault| Err(anyhow::anyhow!("{fault}\nin the plan:\n{}", outcome.preview)))?;
    Ok(Some(outcome))
}

/// Fails unless the command has nothing left to do. A restart and a rollback always have, and a second move out is refused.
fn check_converged(world: &World, project: &Project, command: &Command) -> anyhow::Result<()> {
    match (run(&mut world.clone(), project, command, UNDISTURBED), command) {
        (_, Command::Order(Order::Restart { .. }) | Command::ToDocker | Command::Rollback) => {}
        (Ok(Outcome { preview, .. }), _) => ensure!(preview.steps.is_empty(), "the next plan is not empty:\n{preview}"),
        (Err(error), _) => bail!("the next plan is refused: {error:#}"),
    }
    Ok(())
}

/// Returns how many interruptions it has tried.
fn simulate(seed: u64, skips: fn(&Action) -> bool) -> anyhow::Result<usize> {
    let (mut random, mut world, mut interruptions) = (Random(seed), World::new(1 << 20), 0);
    world.replaces_containers = !seed.is_multiple_of(4);
    let mut files = Files::random(&mut random);
    let mut command = Command::Up(Up::default());
    if random.one_in(2) {
        for (name, service) in &files.project().whole().services {
            world.containers.insert(
                name.clone(),
                DockerContainer { image: service.image.clone(), is_running: true, is_barred: false },
            );
        }
        world.serve()?;
        command = Command::Up(Up { from_docker: FromDocker::All, ..Up::default() });
    }
    let mut story = String::new();
    for _ in 0..COMMANDS {
        if matches!(command, Command::Up(_)) && !world.view.vms.is_empty() {
            world.take_snapshot();
        }
        let (project, before) = (files.project(), world.clone());
        story += &format!("{}{command:?}\n", files.text());
        let conditions = Conditions { budget: usize::MAX, seed: random.0, skips };
        if let Some(Outcome { writes, preview, .. }) =
            complete(&mut world, &project, &command, conditions).context(story.clone())?
        {
            story += &preview.to_string();
            check_converged(&world, &project, &command).context(story.clone())?;
            for budget in 0..writes {
                let (mut other, lost) = (before.clone(), random.one_in(2).then(|| ["x", "y", "z"][random.below(3)]));
                let mut repeat = || {
                    complete(&mut other, &project, &command, Conditions { budget, ..conditions })?;
                    lost.inspect(|host| other.lose_host(host));
                    let refusal =
                        run(&mut other.clone(), &project, &command, Conditions { budget: 0, ..conditions }).err();
                    complete(&mut other, &project, &command, conditions)?;
                    let [now, expected] = [&other, &world].map(World::summary);
                    ensure!(now == expected, "it ends in {now:#?}, not in {expected:#?}. Refusal: {refusal:?}");
                    check_converged(&other, &project, &command)
                };
                repeat().with_context(|| format!("{story}killed after {budget} writes, with the loss of {lost:?}"))?;
            }
            interruptions += writes;
        }
        (0..random.below(4)).for_each(|_| files.edit(&mut random));
        command = random_command(&mut random, &files.project());
    }
    Ok(interruptions)
}

#[test]
fn a_command_that_is_killed_anywhere_converges_and_loses_nothing() {
    let interruptions: usize = seeds!(16).into_iter().map(|seed| simulate(seed, |_| false).unwrap()).sum();
    assert!(interruptions > 0);
}

#[test]
fn every_injected_bug_is_found() {
    let bugs: [fn(&Action) -> bool; 5] = [
        |action| matches!(action, Action::Vm(_, OnVm::Commit { .. })),
        |action| matches!(action, Action::Move(InMove::Complete)),
        |action| matches!(action, Action::Move(InMove::CopyOut { .. })),
        |action| matches!(action, Action::Project(OnProject::RecordInterrupted(_))),
        |action| matches!(action, Action::Vm(_, OnVm::ReleasePorts(_))),
    ];
    for (index, bug) in bugs.into_iter().enumerate() {
        let finds_it = |seed: u64| simulate(seed, bug).is_err() && simulate(seed, |_| false).is_ok();
        assert!((0..200).any(finds_it), "bug {index} was not found");
    }
}

/// The plan of a whole `up` with these files, after one with the `earlier` ones.
fn second_up(mut world: World, earlier: &str, files: &str) -> anyhow::Result<String> {
    let up = Command::Up(Up { removes_orphans: true, ..Up::default() });
    run(&mut world, &test_project(earlier), &up, UNDISTURBED)?;
    Ok(run(&mut world, &test_project(files), &up, UNDISTURBED)?.preview.to_string())
}

#[test]
fn a_plan_says_who_restarts_and_why() {
    let files = |version| {
        format!(
            "services:
  a: {{image: 'a:{version}', x-lockstep: {{vm: both}}}}
  b: {{image: b, x-lockstep: {{vm: both}}}}
  c: {{image: c, depends_on: {{b: {{condition: service_started, restart: true}}}}}}
  d: {{image: d}}"
        )
    };
    let plan = second_up(World::new(1 << 20), &files(1), &files(2)).unwrap();
    for line in [
        "restart VM shop-both\n    a: image: a:1 -> a:2\n",
        "    the VM boots: its kernel is of an earlier release",
        "restart service b\n    its VM `shop-both` boots\n",
        "restart service c\n    its `depends_on` restarts it with `b`\n",
    ] {
        assert!(plan.contains(line), "{plan}");
    }
    assert!(!plan.contains("service d"), "{plan}");
    let plan = second_up(World { replaces_containers: true, ..World::new(1 << 20) }, &files(1), &files(2)).unwrap();
    let restarted = Vec::from_iter(plan.lines().filter(|line| line.starts_with("restart")));
    assert_eq!(restarted, ["restart service a"], "{plan}");
    assert_eq!(second_up(World::new(1 << 20), &files(1), &files(1)).unwrap(), "shop: nothing changes\n");
}

#[test]
fn services_that_fit_only_one_by_one_are_refused_before_an_orphan_goes() {
    let (old, new) = ("services: {old: {image: x}}", "services: {a: {image: x}, b: {image: x}, c: {image: x}}");
    let refusal = second_up(World::new(400), old, new).unwrap_err();
    assert!(format!("{refusal:#}").contains("no host can run `shop-c`"), "{refusal:#}");
    // The orphan's memory counts as free.
    assert!(second_up(World::new(400), old, "services: {a: {image: x}}").unwrap().contains("remove VM shop-old"));
}
