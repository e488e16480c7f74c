//! Talks to the user's Docker Engine.
//!
//! It does so through the `docker` command, which knows `DOCKER_HOST`, contexts, TLS and SSH, and negotiates the API's
//! version. All calls block.

mod images;
mod monitoring;
mod notices;
mod objects;
mod orders;

use std::io::{ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
pub use monitoring::{ServiceEvent, Statistics, time_option};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
pub use objects::*;
pub use orders::Info;
use serde::de::DeserializeOwned;

use crate::links::STAND_IN_LABEL;

/// How long a question may take. An engine that hangs must not hang lockstep.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Why there is no engine to talk to.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    /// There is no `docker` command.
    #[error("Docker is not installed here: there is no `docker` command")]
    NotInstalled,
    /// No engine answers.
    #[error("no Docker Engine runs at {0}")]
    Absent(String),
    /// This user may not use the engine.
    #[error("this user has no permission for the Docker Engine at {0}: use sudo, or join the group `docker`")]
    Forbidden(String),
    /// Any other error.
    #[error("the Docker Engine does not answer: {0:#}")]
    Failed(anyhow::Error),
}

/// The engine that this user's `docker` uses.
#[derive(Clone, Debug)]
pub struct Engine {
    /// Such as `unix:///var/run/docker.sock`.
    pub endpoint: String,
}

impl Engine {
    /// The engine that the `docker` command reaches.
    pub fn find() -> Result<Self, Unavailable> {
        let context = match ask(&["context", "inspect", "--format={{.Endpoints.docker.Host}}"], None) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(Unavailable::NotInstalled),
            context => context.map_err(|error| Unavailable::Failed(error.into()))?,
        };
        // Podman's `docker` has no contexts. If another one fails here, so does the next question.
        let engine = Engine { endpoint: String::from_utf8_lossy(&context.stdout).trim().into() };
        // The command has one exit status for all failures.
        match engine.socket().and_then(|socket| UnixStream::connect(socket).err()).map(|error| error.kind()) {
            Some(ErrorKind::PermissionDenied) => Err(Unavailable::Forbidden(engine.endpoint)),
            Some(ErrorKind::NotFound | ErrorKind::ConnectionRefused) => Err(Unavailable::Absent(engine.endpoint)),
            _ => engine.answer(&["version"]).map(|_| engine).map_err(Unavailable::Failed),
        }
    }

    /// The engine's socket, if it is on this computer.
    pub fn socket(&self) -> Option<&Path> {
        self.endpoint.strip_prefix("unix://").map(Path::new)
    }

    /// The containers of all projects, also those that do not run. Stand-ins and notices are none.
    pub fn containers(&self) -> anyhow::Result<Vec<Container>> {
        self.containers_with(&[], false)
    }

    /// The containers of one project, also those that do not run.
    pub fn containers_of(&self, project: &str) -> anyhow::Result<Vec<Container>> {
        self.containers_with(&[&format!("--filter=label={PROJECT_LABEL}={project}")], false)
    }

    /// The stand-ins of a project's protected services.
    pub fn stand_ins_of(&self, project: &str) -> anyhow::Result<Vec<Container>> {
        self.containers_with(&[&format!("--filter=label={PROJECT_LABEL}={project}")], true)
    }

    fn containers_with(&self, filters: &[&str], are_stand_ins: bool) -> anyhow::Result<Vec<Container>> {
        let mut all = self.all_containers(filters)?;
        all.retain(|container| container.config.labels.contains_key(STAND_IN_LABEL) == are_stand_ins);
        all.retain(|container| !container.config.labels.contains_key(notices::LABEL));
        Ok(all)
    }

    fn all_containers(&self, filters: &[&str]) -> anyhow::Result<Vec<Container>> {
        self.inspect_all("container", &[&["--all", "--no-trunc"], filters].concat())
    }

    /// All networks of the engine.
    pub fn networks(&self) -> anyhow::Result<Vec<Network>> {
        self.inspect_all("network", &["--no-trunc"])
    }

    /// All volumes of the engine.
    pub fn volumes(&self) -> anyhow::Result<Vec<Volume>> {
        self.inspect_all("volume", &[])
    }

    /// Whether a volume has files. In doubt, it has: only root can look into it, and only on the engine's host.
    pub fn has_data(&self, volume: &Volume) -> bool {
        // One with options is mounted only while a container uses it.
        let is_visible = self.socket().is_some() && volume.driver == "local" && volume.options.is_empty();
        !(is_visible && std::fs::read_dir(&volume.mountpoint).is_ok_and(|mut entries| entries.next().is_none()))
    }

    /// All images of the engine.
    pub fn images(&self) -> anyhow::Result<Vec<Image>> {
        // Otherwise version 29 of the command leaves out those without a tag.
        self.inspect_all("image", &["--all", "--no-trunc"])
    }

    /// The output of a command that only asks.
    pub fn answer(&self, arguments: &[&str]) -> anyhow::Result<String> {
        printed(arguments, ask(arguments, None))
    }

    fn inspect_all<T: DeserializeOwned>(&self, kind: &str, options: &[&str]) -> anyhow::Result<Vec<T>> {
        let list = || -> anyhow::Result<Vec<String>> {
            let listed = self.answer(&[&[kind, "ls", "--quiet"], options].concat())?;
            let mut names = Vec::from_iter(listed.lines().map(String::from));
            names.sort();
            names.dedup();
            Ok(names)
        };
        let mut names = list()?;
        while !names.is_empty() {
            let arguments = [kind, "inspect", "--"].into_iter().chain(names.iter().map(String::as_str));
            let error = match self.answer(&Vec::from_iter(arguments)) {
                Ok(text) => return serde_json::from_str(&text).with_context(|| format!("`docker {kind} inspect`")),
                Err(error) => error,
            };
            // One may have been removed since it was listed.
            let (before, now) = (names.len(), list()?);
            names.retain(|name| now.contains(name));
            ensure!(names.len() < before, error);
        }
        Ok(Vec::new())
    }

    /// Asks the API for what no command prints.
    fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.request("GET", path, "")
    }

    /// With HTTP/1.0, the answer's body is all that follows its header.
    fn request<T: DeserializeOwned>(&self, method: &str, path: &str, json: &str) -> anyhow::Result<T> {
        let header = format!("Host: docker\r\nContent-Type: application/json\r\nContent-Length: {}", json.len());
        let (arguments, request) =
            (["system", "dial-stdio"], format!("{method} {path} HTTP/1.0\r\n{header}\r\n\r\n{json}"));
        let response = printed(&arguments, ask(&arguments, Some(&request)))?;
        let (header, body) = response.split_once("\r\n\r\n").context("the Docker Engine's answer is cut off")?;
        let is_done = matches!(header.split(' ').nth(1), Some("200" | "201"));
        ensure!(is_done, "the Docker Engine refuses {path}: {}", body.trim());
        serde_json::from_str(body).with_context(|| format!("the Docker Engine's answer to {path}"))
    }
}

/// Runs `docker`, for [`TIMEOUT`] at most.
fn ask(arguments: &[&str], input: Option<&str>) -> std::io::Result<Output> {
    let mut command = Command::new("docker");
    let mut child =
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // It stays open, because the engine takes its end for that of the client.
    let mut pipe = child.stdin.take().expect("it is piped");
    // If the command has ended already, its status says why.
    let _ = pipe.write_all(input.unwrap_or_default().as_bytes());
    let (pid, (sender, output)) = (Pid::from_raw(child.id() as i32), mpsc::channel());
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    output.recv_timeout(TIMEOUT).unwrap_or_else(|_| {
        let _ = kill(pid, Signal::SIGKILL);
        Err(std::io::Error::new(ErrorKind::TimedOut, format!("no answer within {} s", TIMEOUT.as_secs())))
    })
}

/// The standard output of a command that has succeeded.
fn printed(arguments: &[&str], output: std::io::Result<Output>) -> anyhow::Result<String> {
    let command = || format!("`docker {}`", arguments[..arguments.len().min(2)].join(" "));
    let Output { status, stdout, stderr } = output.with_context(command)?;
    if !status.success() {
        bail!("{} has failed ({status}): {}", command(), String::from_utf8_lossy(&stderr).trim());
    }
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}
