//! Runs `docker compose` for a project. It prints what it always does.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lockstep_cluster::local_system::invocation::project_options;
use lockstep_compose::Project;
use lockstep_docker::client::Engine;
use lockstep_plan::quoted;

fn compose(project: &Project) -> Command {
    let mut command = Command::new("docker");
    command.arg("compose").args(project_options()).args(["--project-name", &project.name]);
    command
}

/// The options for a time that a program may take to end.
pub fn timeout(grace: Option<Duration>) -> Vec<String> {
    Vec::from_iter(grace.map(|grace| format!("--timeout={}", grace.as_millis().div_ceil(1000))))
}

/// The words of a subcommand, with those of the `flags` that are set.
pub fn words(subcommand: &str, flags: &[(&str, bool)]) -> Vec<String> {
    subcommand.split(' ').chain(flags.iter().filter(|it| it.1).map(|it| it.0)).map(String::from).collect()
}

fn judge(words: &[String], services: &[String], status: std::io::Result<ExitStatus>) -> anyhow::Result<()> {
    let status = status.with_context(|| format!("cannot start `docker` for {}", quoted(services)))?;
    ensure!(status.success(), "`docker compose {}` has failed for {} ({status})", words[0], quoted(services));
    Ok(())
}

/// Runs a subcommand for these services. Without any it does nothing, since Docker Compose would take all.
pub async fn run(project: &Project, words: Vec<String>, services: &[String]) -> anyhow::Result<()> {
    if services.is_empty() {
        return Ok(());
    }
    let mut command = tokio::process::Command::from(compose(project));
    // lockstep warns of orphans itself, and Docker Compose would count the notices of moved services among them.
    if words.iter().all(|word| word != "--remove-orphans") {
        command.env("COMPOSE_IGNORE_ORPHANS", "true").env("COMPOSE_REMOVE_ORPHANS", "false");
    }
    judge(&words, services, command.args(&words).arg("--").args(services).stdin(Stdio::null()).status().await)
}

/// For each service, the hash by which Docker Compose tells whether a container has its settings.
pub async fn config_hashes(project: &Project) -> anyhow::Result<BTreeMap<String, String>> {
    let mut command = tokio::process::Command::from(compose(project));
    let output = command.args(["config", "--hash=*"]).stdin(Stdio::null()).output().await?;
    ensure!(output.status.success(), "`docker compose config`: {}", String::from_utf8_lossy(&output.stderr).trim());
    let lines = String::from_utf8(output.stdout)?;
    Ok(lines.lines().filter_map(|line| line.split_once(' ')).map(|(name, hash)| (name.into(), hash.into())).collect())
}

/// Pulls the images of those `services` in Docker that are not built, or builds the others. `words`: the subcommand.
pub fn get_images(project: &Project, words: &[&str], services: &[String]) -> anyhow::Result<()> {
    if services.is_empty() {
        return Ok(());
    }
    Engine::find()?;
    let words = Vec::from_iter(words.iter().map(|word| (*word).to_owned()));
    judge(&words, services, compose(project).args(&words).arg("--").args(services).status())
}

/// Becomes `docker compose` with these words, for a command about one service. Returns only an error.
pub fn run_in_docker(project: &Project, words: &[OsString]) -> anyhow::Error {
    match Engine::find() {
        Ok(_) => anyhow!("cannot start `docker`: {}", compose(project).args(words).exec()),
        Err(unavailable) => unavailable.into(),
    }
}
