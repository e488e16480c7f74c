//! Finds the project that a command means: in a folder, in the cluster, or in a backup.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_backup::files::{Checkout, StoredFiles, ignored_variables};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::{Project, Source};
use lockstep_docker::client::Engine;
use lockstep_project::files;

use super::args::{Command, ComposeArgs, RunArgs, UpArgs};
use crate::cli::print;

/// What the command line and the shell say.
fn asked(args: &ComposeArgs) -> anyhow::Result<Source> {
    let text =
        |(name, value): (std::ffi::OsString, std::ffi::OsString)| name.into_string().ok().zip(value.into_string().ok());
    let here = std::env::current_dir().context("the working directory is gone")?;
    let mut source = Source::new(here, std::env::vars_os().filter_map(text).collect());
    (source.files, source.env_files) = (args.file.clone(), args.env_file.clone());
    (source.project_name, source.project_directory) = (args.project_name.clone(), args.project_directory.clone());
    (source.profiles, source.services) = (args.profile.clone(), args.command.services());
    source.tolerates_absence = args.command.tolerates_absence();
    Ok(source)
}

/// How much a command needs of a project's files.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// As in Docker, a command for running services needs only the project's name.
    Name,
    /// It does better with them.
    Optional,
    /// The volumes of all profiles.
    Volumes,
    Settings,
    /// It creates services.
    Mounts,
}

fn need(command: &Command) -> Need {
    match command {
        Command::Up(_) | Command::Run(_) | Command::Watch(_) => Need::Mounts,
        Command::Pull { .. } | Command::Build { .. } | Command::Config { .. } | Command::Check { .. } => Need::Settings,
        Command::Backup { .. } | Command::Restore { .. } | Command::Rollback { .. } => Need::Volumes,
        Command::Cp(_) | Command::Start { .. } | Command::Restart { .. } | Command::Stop { .. } => Need::Optional,
        Command::Down { .. } | Command::Kill { .. } | Command::Rm { .. } => Need::Optional,
        _ => Need::Name,
    }
}

/// Refuses what only a folder can give.
fn check_without_folder(args: &ComposeArgs, name: &str) -> anyhow::Result<()> {
    let checkout = format!("{COMPOSE} checkout NEW-FOLDER");
    match args.command {
        Command::Build { .. } | Command::Up(UpArgs { build: true, .. }) | Command::Run(RunArgs { build: true, .. }) => {
            bail!("the cluster keeps no build contexts: build in a folder that has those of `{name}`")
        }
        Command::Watch(_) => bail!("`watch` needs a folder with the files of `{name}`: {checkout}"),
        Command::Down { to_docker: true, .. } | Command::Up(UpArgs { from_docker: true, .. }) => {
            bail!("Docker needs a folder for `{name}`. Write one, and run this command there: {checkout}")
        }
        _ => {}
    }
    let has_options = !args.env_file.is_empty() || args.project_directory.is_some();
    ensure!(
        !has_options || need(&args.command) < Need::Settings,
        "--env-file and --project-directory need a folder with the files of `{name}`: {checkout}"
    );
    Ok(())
}

/// What reads the project's files. `None`: there are none, and the command does without.
pub(super) fn source(args: &ComposeArgs, arbiter: Option<&ArbiterUri>) -> anyhow::Result<Option<Source>> {
    let (mut asked, need) = (asked(args)?, need(&args.command));
    if args.project_name.is_none() || lockstep_compose::has_files(&asked) {
        return Ok(Some(asked));
    }
    let name = lockstep_compose::project_name(&asked)?;
    check_without_folder(args, &name)?;
    if need == Need::Optional {
        // Such a command is for all VMs that have the project's name.
        (asked.profiles, asked.services) = (vec!["*".into()], Vec::new());
    }
    let stored = match &args.command {
        _ if need == Need::Name => return Ok(None),
        Command::Restore { directory, .. } if let Some(files) = StoredFiles::in_backup(directory, &name)? => {
            files.source(&asked).map(Some)
        }
        _ => files::stored_source(arbiter, &name, &asked, need == Need::Mounts),
    };
    match stored {
        Ok(None) if need > Need::Optional => bail!("no Compose file is here, and {}", files::missing(&name)),
        Err(error) if need == Need::Optional => {
            note!("warning: {error:#}");
            Ok(None)
        }
        stored => stored,
    }
}

/// Reads the project.
pub(super) fn project(args: &ComposeArgs, arbiter: Option<&ArbiterUri>) -> anyhow::Result<Project> {
    let (need, asked) = (need(&args.command), asked(args)?);
    let only_name = || Ok(Project { name: lockstep_compose::project_name(&asked)?, ..Project::default() });
    let Some(source) = source(args, arbiter)? else { return only_name() };
    if need == Need::Volumes {
        match lockstep_compose::load(&Source { profiles: vec!["*".into()], ..source.clone() }) {
            Ok(project) => return Ok(project),
            Err(_) if lockstep_compose::load(&source).is_err() => {}
            Err(error) => note!("warning: named volumes of inactive profiles may be left out: {error}"),
        }
    }
    let project = match lockstep_compose::load(&source) {
        Err(_) if source.stored.is_some() && need == Need::Optional => return only_name(),
        project => project?,
    };
    let is_left_to_up = |warning: &String| {
        matches!(args.command, Command::Up(_) | Command::Watch(_)) && project.notices.contains_key(warning)
    };
    let warnings = project.warnings.iter().filter(|it| need >= Need::Volumes && !is_left_to_up(it));
    warnings.for_each(|warning| note!("warning: {warning}"));
    if project.is_stored() { without_folder(project, &asked, &args.command) } else { Ok(project) }
}

/// Docker Compose can create no service without the folder, so the commands leave those alone.
fn without_folder(project: Project, asked: &Source, command: &Command) -> anyhow::Result<Project> {
    let need = need(command);
    for name in ignored_variables(&project, asked).into_iter().filter(|_| need >= Need::Settings) {
        note!(
            "warning: the shell's {name} is ignored: without a folder, the project has the variables of its last `up`"
        );
    }
    let has_containers = !project.in_docker.services.is_empty();
    let goes_by_name = match command {
        Command::Down { volumes: true, .. } => false,
        // The cluster's record names Docker's services, and this computer's engine may have their containers.
        _ if has_containers => need == Need::Optional && Engine::find().is_ok(),
        // These are for orphans too.
        command => matches!(command, Command::Down { .. } | Command::Kill { .. } | Command::Rm { .. }),
    };
    if goes_by_name {
        return Ok(Project { name: project.name, ..Project::default() });
    } else if !has_containers || need == Need::Volumes || matches!(command, Command::Config { .. }) {
        return Ok(project);
    }
    let in_docker = Vec::from_iter(project.in_docker.services.keys().map(String::as_str));
    let why = format!("`{}` would need Docker, and a folder ({COMPOSE} checkout NEW-FOLDER)", in_docker.join("`, `"));
    ensure!(!asked.services.iter().any(|name| project.in_docker.has(name)), "{why}");
    note!("warning: only the protected services are covered, because {why}");
    Ok(project.only(&project.services.keys().cloned().collect()))
}

/// Carries out `checkout`.
pub(super) fn check_out(args: &ComposeArgs, arbiter: Option<&ArbiterUri>, to: &Path) -> anyhow::Result<()> {
    let name = lockstep_compose::project_name(&asked(args)?)?;
    let Checkout { directory, options, variables, warnings } = files::check_out(arbiter, &name, to)?;
    warnings.iter().for_each(|warning| note!("warning: {warning}"));
    print(&format!("{name}: its files are in {}\n", directory.display()))?;
    let variables = variables.map(|file| format!(". ./{file} && ")).unwrap_or_default();
    note!("to apply them, in that directory: {variables}lockstep compose {options} up -d");
    Ok(())
}
