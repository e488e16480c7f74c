//! What an engine says of itself, and the commands that change something there. Those take as long as they need.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde::Deserialize;

use super::{Engine, Volume, printed};

/// What `docker info` says.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Info {
    /// The name of its host.
    pub name: String,
    /// Where it keeps its volumes and, as a rule, its images.
    pub docker_root_dir: PathBuf,
    /// Only Podman has one.
    #[serde(default)]
    buildah_version: Option<String>,
    #[serde(default)]
    security_options: Option<Vec<String>>,
}

impl Info {
    fn has_option(&self, name: &str) -> bool {
        self.security_options.iter().flatten().any(|option| option.starts_with(name))
    }

    /// Whether Podman answers in Docker's place.
    pub fn is_podman(&self) -> bool {
        self.buildah_version.is_some()
    }

    /// Whether the engine runs without root's rights.
    pub fn is_rootless(&self) -> bool {
        self.has_option("name=rootless")
    }

    /// Whether the engine runs with `userns-remap`.
    pub fn remaps_users(&self) -> bool {
        self.has_option("name=userns")
    }
}

impl Engine {
    /// Asks the engine about itself.
    pub fn info(&self) -> anyhow::Result<Info> {
        self.get("/info")
    }

    /// Inspects one volume.
    pub fn volume(&self, name: &str) -> anyhow::Result<Volume> {
        let [volume]: [Volume; 1] = serde_json::from_str(&self.answer(&["volume", "inspect", "--", name])?)?;
        Ok(volume)
    }

    /// Whether this process sees the engine's files as its containers do: all of them, and with the same owners.
    pub fn shares_files(&self, info: &Info) -> bool {
        self.socket().is_some()
            && nix::unistd::geteuid().is_root()
            && nix::unistd::gethostname().is_ok_and(|name| name == info.name.as_str())
            && info.docker_root_dir.join("volumes").is_dir()
            && !info.is_rootless()
            && !info.remaps_users()
    }

    /// Runs `docker` with these arguments, and returns its output.
    pub fn order(&self, arguments: &[&str]) -> anyhow::Result<String> {
        printed(arguments, Command::new("docker").args(arguments).stdin(Stdio::null()).output())
    }
}
