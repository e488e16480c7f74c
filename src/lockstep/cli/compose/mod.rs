//! `lockstep compose`: runs the services of a Compose file.

mod args;
mod attached;
mod check;
mod events;
mod in_docker;
mod loading;
mod one_off;
mod plan;
mod reports;
mod stats;
mod watch;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::local_system::interruptible::resumable;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::{Project, PullPolicy, Service};
use lockstep_hypervisor::process::runtime;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_operations::logs::show::Showing;
use lockstep_operations::lone;
use lockstep_plan::{Down, FromDocker, Mode, Order, Preview, Rollback, Up};
use lockstep_project::listing::{Listed, State};
use lockstep_project::moving::serve_as_courier;
use lockstep_project::{Stack, describe_copies, engines, files};
use lockstep_service::compatibility;
use lockstep_service::images::Images;
use lockstep_service::settings::check::{check, warnings};

pub use self::args::ComposeArgs;
use self::args::{Command, UpArgs};
use self::attached::Attached;
use super::args::hosts::Hosts;
use super::args::pull::{self, Policy};
use super::print;
use super::tables::Table;

fn pull_policy(policy: Policy) -> PullPolicy {
    match policy {
        Policy::Missing => PullPolicy::Missing,
        Policy::Always => PullPolicy::Always,
        Policy::Never => PullPolicy::Never,
    }
}

fn up(project: &Project, arbiter: Option<&ArbiterUri>, args: UpArgs) -> anyhow::Result<ExitCode> {
    let attached = Attached::of(&args)?;
    let choice = |yes: bool, no: bool| (yes || no).then_some(yes);
    let (mut options, mut images) = (Up::default(), Images::open(pull::pull)?);
    (options.services, options.grace) = (args.stopped.named.services, args.stopped.timeout);
    (options.skips_dependencies, options.skips_start) = (args.no_deps, args.no_start);
    options.recreates = choice(args.force_recreate || args.renew_anon_volumes, args.no_recreate);
    (options.removes_orphans, options.renews_anonymous_volumes) = (args.remove_orphans, args.renew_anon_volumes);
    (options.timeout, options.data_from) = (args.wait_timeout, args.data_from);
    (options.skips_snapshot, options.waits) = (args.no_snapshot, args.wait);
    images.builds = choice(args.build, args.no_build);
    images.policy = args.pull.map(pull_policy);
    options.replaces_files = args.replace_files;
    files::provide_images(project, arbiter, &mut images)?;
    options.expects_exits = attached.aborts;
    options.from_docker = match (args.from_docker, args.fresh) {
        (true, _) => FromDocker::All,
        (_, true) => FromDocker::Nothing,
        _ => FromDocker::Changed,
    };
    let services = project.whole().start_order(&options.services, !options.skips_dependencies)?;
    let (runtime, services) = (runtime()?, Vec::from_iter(services.iter().map(|service| service.name.clone())));
    attached.check(&services)?;
    let showing = Showing { follows: true, since_ns: Some(wall_clock_ns()), ..Showing::default() };
    let mut stack = None;
    args.plan.run(|mode| {
        let (opened, preview) = lockstep_project::up((project, arbiter), &runtime, &options, images, mode)?;
        stack = Some(opened);
        Ok(preview)
    })?;
    let Some(stack) = stack.filter(|_| !(args.wait || args.detach || args.no_start || args.plan.dry_run)) else {
        return Ok(ExitCode::SUCCESS);
    };
    runtime.block_on(attached.follow(&stack, &services, &showing))
}

/// Carries out a command that has a plan, other than `up`.
fn change(project: &Project, arbiter: Option<&ArbiterUri>, command: &Command, mode: Mode) -> anyhow::Result<Preview> {
    let (services, mut images) = (command.services(), None);
    if let Command::Down { to_docker: true, .. } = command {
        files::provide_images(project, arbiter, images.insert(Images::open(pull::pull)?))?;
    }
    runtime()?.block_on(async {
        let stack = Stack::open(project, arbiter).await?;
        let order = match *command {
            Command::Down { volumes: deletes_volumes, remove_orphans: removes_orphans, ref stopped, .. } => {
                let options = Down { services, deletes_volumes, removes_orphans, grace: stopped.timeout };
                if let Some(images) = images {
                    return stack.move_to_docker(&options, images, mode).await;
                }
                Order::Down(options)
            }
            Command::Restart { no_deps, ref stopped, .. } => {
                Order::Restart { services, with_dependents: !no_deps, grace: stopped.timeout }
            }
            Command::Stop { ref stopped, .. } => Order::Stop { services, grace: stopped.timeout },
            Command::Start { .. } => Order::Start { services, with_dependencies: true },
            Command::Rollback { ref volume, ref skip_volume, timeout: grace, ref snapshot, .. } => {
                let (snapshot, named, skipped) = (snapshot.clone(), volume.clone(), skip_volume.clone());
                return stack.rollback(&Rollback { snapshot, named, skipped, grace }, mode).await;
            }
            Command::AbandonMove(_) => return stack.abandon_move(mode).await,
            _ => unreachable!("the other commands have no plan"),
        };
        stack.change(&order, mode).await
    })
}

fn table(all: &[Listed]) -> Table<6> {
    let mut table = Table::new(["NAME", "IMAGE", "SERVICE", "STATUS", "HOST", "PORTS"]);
    for Listed { name, image, service, status, health, safe_mode, host, mut ports, address, .. } in all.iter().cloned()
    {
        let status = health.map_or_else(|| status.clone(), |health| format!("{status} ({health})"));
        let status = if safe_mode.is_some() { format!("{status}, safe mode") } else { status };
        ports.extend(address.map(|ip| format!("at {ip}")));
        table.row([name, image, service, status, host.unwrap_or("-".into()), ports.join(", ")]);
    }
    table
}

fn lines<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    names.into_iter().map(|name| format!("{name}\n")).collect()
}

/// The volumes that keep directories of the host, each with its directory.
fn directories_of(project: &Project) -> impl Iterator<Item = (&String, std::path::Display<'_>)> {
    project.volumes.values().filter_map(|volume| Some((&volume.name, volume.host_directory.as_ref()?.display())))
}

/// Carries out a command for the project's VMs.
async fn operate(stack: &Stack<'_>, command: Command) -> anyhow::Result<()> {
    let services = command.services();
    match command {
        Command::Ps { all, quiet, only_services, format, .. } => {
            let mut listed = stack.list(&services).await?;
            let of_project = listed.first().map(|it| (it.project.clone(), it.backup_problems.clone()));
            listed.retain(|service| all || !matches!(service.state, State::Created | State::Exited));
            let objects = listed.iter().map(|service| serde_json::to_string(service).map(|line| line + "\n"));
            print(&match format.as_deref() {
                _ if quiet => lines(listed.iter().map(|service| &service.name)),
                _ if only_services => lines(listed.iter().map(|service| &service.service)),
                Some("json") => objects.collect::<Result<_, _>>()?,
                _ => table(&listed).to_string(),
            })?;
            for Listed { name, safe_mode, unreachable, .. } in listed.iter().filter(|_| !quiet && !only_services) {
                safe_mode.iter().chain(unreachable).for_each(|text| note!("{name}: {text}"));
            }
            if let Some((project, problems)) = of_project.filter(|_| !quiet && !only_services) {
                problems.iter().for_each(|text| note!("project {project}: {text}"));
            }
            Ok(())
        }
        Command::Logs { show, no_log_prefix, .. } => stack.logs(&services, &show.into(), !no_log_prefix).await,
        Command::Kill { signal, .. } => resumable(stack.kill(&services, signal)).await,
        Command::Rm { force, stop, volumes, .. } => {
            if stop {
                stack.stop(&services, None).await?;
            }
            let stopped = stack.stopped(&services).await?;
            if stopped.is_empty() {
                note!("no service is stopped");
            } else if !force {
                confirm(&format!(
                    "remove `{}`{}?",
                    stopped.join("`, `"),
                    if volumes { ", with anonymous volumes" } else { "" }
                ))?;
            }
            stack.change(&Order::Remove { services: stopped, deletes_volumes: volumes }, Mode::Apply).await.map(drop)
        }
        Command::Backup { directory } => stack.backup(&directory).await,
        Command::Restore { replace, directory } => stack.restore(&directory, replace).await,
        Command::Port { protocol, service, port } => {
            Ok(print(&(stack.published_at(&service, port, &protocol).await? + "\n"))?)
        }
        Command::Stats(args) => stats::run(stack.monitor(&services)?, &args).await,
        Command::Events(args) => events::run(stack.monitor(&services)?, &args).await,
        Command::Top(_) => Ok(print(&reports::processes(stack.processes(&services).await?))?),
        Command::Images { quiet, format, .. } => {
            Ok(print(&reports::images(&stack.used_images(&services).await?, quiet, format.as_deref())?)?)
        }
        Command::Up(_)
        | Command::Down { .. }
        | Command::AbandonMove(_)
        | Command::Rollback { .. }
        | Command::Restart { .. }
        | Command::Stop { .. }
        | Command::Start { .. }
        | Command::Version { .. }
        | Command::Run(_)
        | Command::Cp(_)
        | Command::Watch(_)
        | Command::Ls { .. }
        | Command::Exec { .. }
        | Command::Pull { .. }
        | Command::Build { .. }
        | Command::Config { .. }
        | Command::Check { .. }
        | Command::Checkout { .. }
        | Command::Agent
        | Command::Courier { .. }
        | Command::Serve => {
            unreachable!("`run` carries these out")
        }
    }
}

fn confirm(question: &str) -> anyhow::Result<()> {
    note!("{question} [y/N]");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()), "nothing was removed (--force)");
    Ok(())
}

/// Lists the projects, each with the number of its services in each state.
async fn list_projects(arbiter: Option<&ArbiterUri>, all: bool, quiet: bool, is_json: bool) -> anyhow::Result<()> {
    let (none, mut rows) = (Project::default(), Vec::new());
    let cluster = Stack::open(&none, arbiter).await?;
    for name in cluster.all_projects().await? {
        let (mut project, mut counts) = (Project::default(), BTreeMap::<_, usize>::new());
        project.name = name;
        for Listed { state, .. } in Stack::open(&project, Some(cluster.arbiter())).await?.list(&[]).await? {
            if all || !matches!(state, State::Created | State::Exited) {
                *counts.entry(format!("{state:?}").to_lowercase()).or_default() += 1;
            }
        }
        let status = Vec::from_iter(counts.iter().map(|(state, count)| format!("{state}({count})"))).join(", ");
        rows.extend((!status.is_empty()).then_some([project.name, status]));
    }
    let mut table = Table::new(["NAME", "STATUS"]);
    rows.iter().for_each(|row| table.row(row.clone()));
    let objects = rows.iter().map(|[name, status]| serde_json::json!({ "Name": name, "Status": status }));
    Ok(print(&match is_json {
        _ if quiet => lines(rows.iter().map(|[name, _]| name)),
        true => format!("{}\n", serde_json::Value::from_iter(objects)),
        false => table.to_string(),
    })?)
}

/// Pulls the images that are not built, or builds the others.
fn get_images(project: &Project, command: &Command) -> anyhow::Result<()> {
    let quiet = matches!(command, Command::Pull { quiet: true, .. });
    let ignores_failures = matches!(command, Command::Pull { ignore_pull_failures: true, .. });
    let builds = matches!(command, Command::Build { .. });
    let mut images = Images::open(if quiet { pull::pull_quietly } else { pull::pull })?;
    (images.policy, images.builds) = (Some(PullPolicy::Always), Some(builds));
    images.for_project(project);
    if let Command::Build { pull, no_cache, .. } = *command {
        (images.pulls_bases, images.skips_cache) = (pull, no_cache);
    }
    let mut services = project.whole().start_order(&command.services(), false)?;
    let left_out = Vec::from_iter(services.extract_if(.., |service| service.build.is_some() != builds));
    for Service { name, .. } in left_out.into_iter().filter(|_| !quiet) {
        note!("`{name}` is left out: use {COMPOSE} {} {name}", if builds { "pull" } else { "build" });
    }
    if builds && services.is_empty() {
        note!("warning: no services to build");
    }
    let in_docker =
        Vec::from_iter(services.extract_if(.., |it| project.in_docker.has(&it.name)).map(|it| it.name.clone()));
    for service in services {
        let image = images.get(service).with_context(|| format!("service `{}`", service.name));
        if let Some(image) = image.as_ref().ok().filter(|_| project.is_stored()) {
            images.keep(service, image.clone())?;
        }
        match image {
            Err(error) if ignores_failures => note!("warning: {error:#}"),
            Ok(_) if quiet => {}
            image => print(&image.map(|image| format!("{}: {} {}\n", service.name, image.name, image.digest))?)?,
        }
    }
    let words = [
        (if builds { "build" } else { "pull" }, true),
        ("--quiet", quiet),
        ("--ignore-pull-failures", ignores_failures),
        ("--pull", images.pulls_bases),
        ("--no-cache", images.skips_cache),
    ];
    engines::get_images(project, &Vec::from_iter(words.into_iter().filter(|it| it.1).map(|it| it.0)), &in_docker)
}

/// Runs `lockstep compose`.
pub fn run(mut args: ComposeArgs) -> anyhow::Result<ExitCode> {
    if args.dry_run {
        let plan = args.command.plan_args();
        plan.context("--dry-run: only up, down, start, stop, restart, rollback and abandon-move have a plan")?
            .dry_run = true;
    }
    let arbiter = args.arbiter.as_ref().filter(|_| !args.local);
    args.invocation().install();
    match args.command {
        Command::Ls { all, quiet, ref format } => {
            let listed = list_projects(arbiter, all, quiet, format.as_deref() == Some("json"));
            return runtime()?.block_on(listed).map(|()| ExitCode::SUCCESS);
        }
        Command::Check { ref format } => {
            let source = loading::source(&args, arbiter)?.context("there are no files to check")?;
            return check::run(&source, arbiter.is_some(), format.as_deref() == Some("json"));
        }
        Command::Version { short, ref format } => {
            return Ok(print(&reports::version(short, format.as_deref())).map(|()| ExitCode::SUCCESS)?);
        }
        Command::Checkout { ref directory } => {
            return loading::check_out(&args, arbiter, directory).map(|()| ExitCode::SUCCESS);
        }
        Command::Serve => return runtime()?.block_on(lone::serve()).map(|()| ExitCode::SUCCESS),
        Command::Agent => return runtime()?.block_on(lone::hold()).map(|()| ExitCode::SUCCESS),
        Command::Courier { ref order } => return serve_as_courier(order).map(|()| ExitCode::SUCCESS),
        _ => {}
    }
    let (project, services) = (loading::project(&args, arbiter)?, args.command.services());
    if let Command::Config { .. } = args.command {
        check(&project, project.services.values())?;
        warnings(&project)?
            .iter()
            .chain(&compatibility::warnings(&project))
            .for_each(|warning| note!("warning: {warning}"));
    }
    if let Command::Config { services: false, volumes: false, directories: false, images: false, .. } = args.command {
        describe_copies(&project).iter().for_each(|copy| note!("{copy}"));
    }
    in_docker::hand_over(&project, arbiter, &args.command)?;
    match args.command {
        Command::Run(options) => return one_off::run(&project, arbiter, options),
        Command::Cp(options) => return one_off::copy(&project, arbiter, &options),
        Command::Watch(options) => watch::run(&project, arbiter, options)?,
        Command::Up(options) => return up(&project, arbiter, options),
        command @ (Command::Pull { .. } | Command::Build { .. }) => get_images(&project, &command)?,
        Command::Config { format, quiet, services, volumes, directories, images } => print(&match format.as_deref() {
            _ if quiet => String::new(),
            _ if services => lines(project.whole().start_order(&[], true)?.into_iter().map(|service| &service.name)),
            _ if volumes => {
                directories_of(&project)
                    .for_each(|(name, path)| note!("{path} has the volume `{name}` (--directories)"));
                lines(project.whole().volumes.iter().filter(|(_, it)| it.host_directory.is_none()).map(|it| it.0))
            }
            _ if directories => directories_of(&project).map(|(name, path)| format!("{name} {path}\n")).collect(),
            _ if images => lines(project.whole().services.values().map(|service| &service.image)),
            Some("json") => project.to_json(),
            _ => project.to_yaml(),
        })?,
        Command::Exec { detach, no_tty, mut options, words } => {
            let find = async {
                let stack = Stack::open(&project, arbiter).await?;
                options.container.name = stack.container_of(&services[0])?;
                anyhow::Ok(Hosts::of(&stack.vm_of(&services[0])?, stack.arbiter()))
            };
            let hosts = runtime()?.block_on(find)?;
            if detach {
                return options.detach(&hosts, words.into_iter().skip(1));
            }
            let has_terminal = !no_tty && std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
            return options.interactive(has_terminal).run(&hosts, words.into_iter().skip(1));
        }
        mut command => match command.plan_args().cloned() {
            Some(plan) => plan.run(|mode| change(&project, arbiter, &command, mode))?,
            None => runtime()?.block_on(async { operate(&Stack::open(&project, arbiter).await?, command).await })?,
        },
    }
    Ok(ExitCode::SUCCESS)
}
