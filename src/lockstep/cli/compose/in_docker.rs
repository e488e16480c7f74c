//! Hands a command for one service over to `docker compose`, if Docker runs that.

use std::ffi::OsString;

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_compose::Project;
use lockstep_project::FirstUp;
use lockstep_project::engines::run_in_docker;
use lockstep_project::one_off::OneOff;
use lockstep_service::images::Images;

use super::args::Command;
use super::one_off::aside;
use crate::cli::args::pull;

/// The options before the subcommand whose next word is their value.
const OPTIONS_WITH_VALUES: [&str; 8] =
    ["-f", "--file", "-p", "--project-name", "--project-directory", "--env-file", "--profile", "--arbiter"];

/// The words after the subcommand, as they were typed.
fn typed_after(subcommand: &str) -> Vec<OsString> {
    let mut words = std::env::args_os().skip_while(|word| word != "compose");
    while let Some(word) = words.next().filter(|word| word != subcommand) {
        if OPTIONS_WITH_VALUES.iter().any(|option| word == *option) {
            words.next();
        }
    }
    words.collect()
}

/// Returns only if the command is none for Docker, or with an error.
pub(super) fn hand_over(project: &Project, arbiter: Option<&ArbiterUri>, command: &Command) -> anyhow::Result<()> {
    let Some(service) = command.services().pop().filter(|service| project.in_docker.has(service)) else {
        return Ok(());
    };
    let subcommand: &[&str] = match command {
        Command::Exec { .. } => &["exec"],
        Command::Cp(_) => &["cp"],
        Command::Port { .. } => &["port"],
        Command::Run(args) => {
            let (one_off, mut images) = (OneOff::new(project, arbiter, &service)?, Images::open(pull::pull)?);
            FirstUp::find(project, arbiter, std::slice::from_ref(&service), !args.no_deps)?.respect_docker(&images)?;
            aside(|| one_off.prepare_for_docker(args.no_deps, &mut images))?;
            &["run", "--no-deps"]
        }
        _ => return Ok(()),
    };
    Err(run_in_docker(
        project,
        &Vec::from_iter(subcommand.iter().map(OsString::from).chain(typed_after(subcommand[0]))),
    ))
}
