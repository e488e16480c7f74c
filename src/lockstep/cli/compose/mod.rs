//! `lockstep compose`: runs the services of a Compose file.

mod args;

use std::io::IsTerminal;
use std::pin::pin;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::compose::images::Images;
use lockstep_cluster::compose::listing::{Listed, State};
use lockstep_cluster::compose::up::{Plan, Up};
use lockstep_cluster::compose::{Down, Stack, lone};
use lockstep_cluster::operations::logs::show::Showing;
use lockstep_compose::{Project, PullPolicy, Service, Source};
use lockstep_hypervisor::process::{runtime, signalled};
use lockstep_machine::os::clock::wall_clock_ns;

pub use self::args::ComposeArgs;
use self::args::{Command, UpArgs};
use super::args::hosts::Hosts;
use super::args::pull::{self, Policy};
use super::print;
use super::tables::Table;

/// Reads the project. Commands for its running services need only its name, as in Docker.
fn project(args: &ComposeArgs) -> anyhow::Result<Project> {
    let text =
        |(name, value): (std::ffi::OsString, std::ffi::OsString)| name.into_string().ok().zip(value.into_string().ok());
    let here = std::env::current_dir().context("the working directory is gone")?;
    let mut source = Source::new(here, std::env::vars_os().filter_map(text).collect());
    (source.files, source.env_files) = (args.file.clone(), args.env_file.clone());
    (source.project_name, source.project_directory) = (args.project_name.clone(), args.project_directory.clone());
    (source.profiles, source.services) = (args.profile.clone(), args.command.services());
    let needs_files =
        matches!(args.command, Command::Up(_) | Command::Pull { .. } | Command::Build(_) | Command::Config { .. });
    match lockstep_compose::load(&source) {
        Ok(project) => {
            project.warnings.iter().filter(|_| needs_files).for_each(|warning| note!("warning: {warning}"));
            Ok(project)
        }
        Err(_) if !needs_files && args.project_name.is_some() && !lockstep_compose::has_files(&source) => {
            let mut project = Project::default();
            project.name = lockstep_compose::project_name(&source)?;
            Ok(project)
        }
        Err(error) => Err(error.into()),
    }
}

/// Fails at Ctrl-C. What has been ordered goes on.
async fn interruptible<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::select! {
        biased;
        _ = signalled() => bail!("interrupted: the same command goes on from here"),
        result = work => result,
    }
}

fn up(project: &Project, arbiter: Option<&ArbiterUri>, args: UpArgs) -> anyhow::Result<()> {
    let choice = |yes: bool, no: bool| (yes || no).then_some(yes);
    let (mut options, mut images) = (Up::default(), Images::open(pull::pull)?);
    (options.services, options.grace) = (args.stopped.named.services, args.stopped.timeout);
    (options.skips_dependencies, options.skips_start) = (args.no_deps, args.no_start);
    (options.recreates, options.removes_orphans) = (choice(args.force_recreate, args.no_recreate), args.remove_orphans);
    images.builds = choice(args.build, args.no_build);
    images.policy = args.pull.map(|policy| match policy {
        Policy::Missing => PullPolicy::Missing,
        Policy::Always => PullPolicy::Always,
        Policy::Never => PullPolicy::Never,
    });
    let mut plan = Plan::new(project, arbiter, &options, &mut images)?;
    runtime()?.block_on(async {
        let mut showing = Showing::default();
        (showing.follows, showing.since_ns) = (true, Some(wall_clock_ns()));
        let stack = interruptible(plan.run()).await?;
        if args.wait {
            return interruptible(plan.await_ready(&stack, args.wait_timeout)).await;
        }
        if args.detach || args.no_start {
            return Ok(());
        }
        let (interrupted, services) = (signalled(), plan.services());
        let mut logs = pin!(stack.logs(&services, &showing, true));
        tokio::select! {
            result = &mut logs => return result,
            _ = interrupted => note!("stopping (send the signal again to end this command at once)"),
        }
        tokio::try_join!(stack.stop(&services, options.grace), logs).map(drop)
    })
}

fn table(all: &[Listed]) -> Table<6> {
    let mut table = Table::new(["NAME", "IMAGE", "SERVICE", "STATUS", "HOST", "PORTS"]);
    for Listed { name, image, service, status, health, safe_mode, host, ports, .. } in all.iter().cloned() {
        let status = health.map_or_else(|| status.clone(), |health| format!("{status} ({health})"));
        let status = if safe_mode.is_some() { format!("{status}, safe mode") } else { status };
        table.row([name, image, service, status, host.unwrap_or("-".into()), ports.join(", ")]);
    }
    table
}

fn lines<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    names.into_iter().map(|name| format!("{name}\n")).collect()
}

/// Carries out a command for the project's VMs.
async fn operate(stack: &Stack<'_>, command: Command) -> anyhow::Result<()> {
    let services = command.services();
    match command {
        Command::Down { volumes, remove_orphans, stopped } => {
            let mut options = Down::default();
            (options.services, options.grace) = (services, stopped.timeout);
            (options.deletes_volumes, options.removes_orphans) = (volumes, remove_orphans);
            interruptible(stack.down(&options)).await
        }
        Command::Ps { all, quiet, only_services, format, .. } => {
            let mut listed = stack.list(&services).await?;
            listed.retain(|service| all || !matches!(service.state, State::Created | State::Exited));
            let objects = listed.iter().map(|service| serde_json::to_string(service).map(|line| line + "\n"));
            print(&match format.as_deref() {
                _ if quiet => lines(listed.iter().map(|service| &service.name)),
                _ if only_services => lines(listed.iter().map(|service| &service.service)),
                Some("json") => objects.collect::<Result<_, _>>()?,
                _ => table(&listed).to_string(),
            })?;
            for Listed { name, safe_mode, .. } in listed.iter().filter(|_| !quiet && !only_services) {
                safe_mode.iter().for_each(|text| note!("{name}: {text}"));
            }
            Ok(())
        }
        Command::Logs { show, no_log_prefix, .. } => stack.logs(&services, &show.into(), !no_log_prefix).await,
        Command::Restart { no_deps, stopped } => {
            interruptible(stack.restart(&services, !no_deps, stopped.timeout)).await
        }
        Command::Stop(stopped) => interruptible(stack.stop(&services, stopped.timeout)).await,
        Command::Start(_) => interruptible(stack.start(&services)).await,
        Command::Up(_)
        | Command::Exec { .. }
        | Command::Pull { .. }
        | Command::Build(_)
        | Command::Config { .. }
        | Command::Agent
        | Command::Serve => {
            unreachable!("`run` carries these out")
        }
    }
}

/// Pulls the images that are not built, or builds the others.
fn get_images(project: &Project, named: &[String], builds: bool, ignores_failures: bool) -> anyhow::Result<()> {
    let mut images = Images::open(pull::pull)?;
    (images.policy, images.builds) = (Some(PullPolicy::Always), Some(builds));
    let mut services = project.start_order(named, false)?;
    for Service { name, .. } in services.extract_if(.., |service| service.build.is_some() != builds) {
        note!("`{name}` is left out: use lockstep compose {} {name}", if builds { "pull" } else { "build" });
    }
    ensure!(!builds || !services.is_empty(), "none of these services has `build`");
    for service in services {
        match images.get(service).with_context(|| format!("service `{}`", service.name)) {
            Err(error) if ignores_failures => note!("warning: {error:#}"),
            image => print(&image.map(|image| format!("{}: {} {}\n", service.name, image.name, image.digest))?)?,
        }
    }
    Ok(())
}

/// Runs `lockstep compose`.
pub fn run(args: ComposeArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::Serve => return runtime()?.block_on(lone::serve()).map(|()| ExitCode::SUCCESS),
        Command::Agent => return runtime()?.block_on(lone::hold()).map(|()| ExitCode::SUCCESS),
        _ => {}
    }
    let (project, services, arbiter) =
        (project(&args)?, args.command.services(), args.arbiter.as_ref().filter(|_| !args.local));
    match args.command {
        Command::Up(options) => up(&project, arbiter, options)?,
        Command::Pull { ignore_pull_failures, .. } => get_images(&project, &services, false, ignore_pull_failures)?,
        Command::Build(_) => get_images(&project, &services, true, false)?,
        Command::Config { format, quiet, services, volumes, images } => print(&match format.as_deref() {
            _ if quiet => String::new(),
            _ if services => lines(project.start_order(&[], true)?.into_iter().map(|service| &service.name)),
            _ if volumes => lines(project.volumes.keys()),
            _ if images => lines(project.services.values().map(|service| &service.image)),
            Some("json") => project.to_json(),
            _ => project.to_yaml(),
        })?,
        Command::Exec { no_tty, options, words } => {
            let find = async {
                let stack = Stack::open(&project, arbiter).await?;
                anyhow::Ok(Hosts::of(&stack.vm_of(&services[0])?, stack.arbiter()))
            };
            let hosts = runtime()?.block_on(find)?;
            let has_terminal = !no_tty && std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
            return options.interactive(has_terminal).run(&hosts, words.into_iter().skip(1));
        }
        command => runtime()?.block_on(async { operate(&Stack::open(&project, arbiter).await?, command).await })?,
    }
    Ok(ExitCode::SUCCESS)
}
