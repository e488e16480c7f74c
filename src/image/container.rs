//! Reads container images: an OCI layout, or the output of `docker save` and `podman save`, as a directory or an
//! archive.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::archive::{self, Budget};
use super::layers::Unpacker;
use super::oci::{Content, Descriptor, Digest, LARGEST_DOCUMENT, MOST_INDEXES, Manifest, printable};
use super::tree::{Data, Kind, Node, Tree};

/// The file in a root image that contains the container's configuration.
pub const CONFIG: &str = "/.lockstep/config.json";

/// How a container's program is started. The field names are those of the OCI image configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Config {
    /// The program and its first arguments.
    pub entrypoint: Option<Vec<String>>,
    /// More arguments, or the program if there is no entry point.
    pub cmd: Option<Vec<String>>,
    /// `NAME=VALUE`
    pub env: Option<Vec<String>>,
    /// The working directory.
    pub working_dir: Option<String>,
    /// The user that runs it.
    pub user: Option<String>,
    /// The ports on which it listens, like `6379/tcp`.
    pub exposed_ports: Option<BTreeMap<String, serde_json::Value>>,
    // The following are left out if they are not set, so that such images keep their digests.
    /// The signal that asks it to end, like `SIGINT`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// How to find out whether it works.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<Healthcheck>,
    /// The program and the first arguments that run a health check of the form `CMD-SHELL`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shell: Option<Vec<String>>,
}

/// An image's `HEALTHCHECK`. Times are in ns, and 0 stands for Docker's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Healthcheck {
    /// `NONE`; `CMD` with a program and its arguments; or `CMD-SHELL` with a command.
    #[serde(deserialize_with = "null_as_empty")]
    pub test: Vec<String>,
    /// The time between two checks.
    pub interval: u64,
    /// The time after which a check has failed.
    pub timeout: u64,
    /// The time after the start in which failures do not count.
    pub start_period: u64,
    /// The time between two checks in that period.
    pub start_interval: u64,
    /// The number of failures in a row after which the program is unhealthy.
    pub retries: u32,
}

fn null_as_empty<'a, D: serde::Deserializer<'a>>(from: D) -> Result<Vec<String>, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

impl Config {
    /// The configuration in an image. It is empty if the image has none.
    pub fn of(image: &Tree) -> anyhow::Result<Self> {
        Ok(find(image, CONFIG)?.unwrap_or_default())
    }

    /// The program and arguments to run by default.
    pub fn program(&self) -> Vec<String> {
        [self.entry_point(), self.cmd.as_deref().unwrap_or_default()].concat()
    }

    /// The entry point. `[""]` is how an image removes that of its base.
    pub fn entry_point(&self) -> &[String] {
        self.entrypoint.as_deref().filter(|words| *words != [""]).unwrap_or_default()
    }
}

/// The content of [`CONFIG`].
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Stored {
    #[serde(flatten)]
    config: Config,
    /// Left out if there are none, so that such images keep their digests.
    #[serde(skip_serializing_if = "Option::is_none")]
    volumes: Option<BTreeMap<String, serde_json::Value>>,
}

/// The directories in which an image's program keeps data that must outlive it (`VOLUME`).
pub fn volumes(image: &Tree) -> anyhow::Result<Vec<String>> {
    let stored: Stored = find(image, CONFIG)?.unwrap_or_default();
    Ok(stored.volumes.unwrap_or_default().into_keys().collect())
}

/// The OCI image configuration: `config` and the platform.
#[derive(Deserialize)]
pub(crate) struct Settings {
    architecture: Option<String>,
    os: Option<String>,
    config: Option<Stored>,
}

impl Settings {
    /// Refuses an image for another platform.
    pub(crate) fn parse(data: &Data) -> anyhow::Result<Self> {
        let bytes = data.read(LARGEST_DOCUMENT).context("cannot read the image's configuration")?;
        let this: Self =
            serde_json::from_slice(&bytes).context("the image's configuration has an unexpected format")?;
        let (os, architecture) =
            (this.os.as_deref().unwrap_or("linux"), this.architecture.as_deref().unwrap_or("amd64"));
        ensure!(
            os == "linux" && architecture == "amd64",
            "this is a container image for {}: the guest runs linux/amd64",
            printable(&format!("{os}/{architecture}"))
        );
        Ok(this)
    }
}

/// An image in Docker's `manifest.json`.
#[derive(PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Saved {
    config: String,
    layers: Vec<String>,
}

/// The paths of a container image's parts.
struct Container {
    config: String,
    layers: Vec<String>,
}

/// A container image that lacks one of its parts.
#[derive(Debug, thiserror::Error)]
#[error("the container image is incomplete: it has no {0}")]
pub struct Incomplete(String);

/// The files in a container image. `None`: `files` are not a container image.
pub fn unpack(files: &Tree, scratch: &Path) -> anyhow::Result<Option<Tree>> {
    unpack_with(files, scratch, None)
}

/// Like [`unpack`]. An `unpacker` skips the layers that it knows by their names, so these must be an engine's.
pub fn unpack_with(files: &Tree, scratch: &Path, unpacker: Option<&mut Unpacker>) -> anyhow::Result<Option<Tree>> {
    let Some(container) = container(files)? else { return Ok(None) };
    let settings = Settings::parse(data(files, &container.config).ok_or(Incomplete("configuration".into()))?)?;
    let layer = |path: &String| data(files, path).cloned().ok_or_else(|| Incomplete(format!("layer {path}")));
    let layers: Vec<Data> = container.layers.iter().map(layer).collect::<Result<_, _>>()?;
    let digest = |path: &String| Digest::try_from(path.strip_prefix("blobs/")?.replacen('/', ":", 1)).ok();
    match unpacker.zip(container.layers.iter().map(digest).collect::<Option<Vec<_>>>()) {
        Some((unpacker, digests)) => configure(unpacker.stack(&digests, |index| Ok(layers[index].clone()))?, &settings),
        None => assemble(&settings, &layers, scratch),
    }
    .map(Some)
}

/// The files in the output of `docker export` for a container that has never run. `config` has its `Cmd`, `Env` and so on.
pub fn exported(archive: Data, config: serde_json::Value, scratch: &Path) -> anyhow::Result<Tree> {
    let settings = Settings { architecture: None, os: None, config: serde_json::from_value(config)? };
    let mut files = assemble(&settings, &[archive], scratch)?;
    files.remove(Path::new("/.dockerenv"));
    Ok(files)
}

/// The files of these layers, one on the other, with the configuration.
fn assemble(settings: &Settings, layers: &[Data], scratch: &Path) -> anyhow::Result<Tree> {
    archive::check_layers(layers.len(), 0)?;
    let (mut tree, mut budget) = (Tree::default(), Budget::FULL);
    for (number, layer) in (1..).zip(layers) {
        archive::unpack_within(&mut tree, layer, true, scratch, &mut budget)
            .with_context(|| format!("layer {number} of {}", layers.len()))?;
    }
    configure(tree, settings)
}

/// Adds the configuration to the files of an image's layers.
pub(crate) fn configure(mut tree: Tree, settings: &Settings) -> anyhow::Result<Tree> {
    // Container engines create this file when they start a container.
    let hosts = Path::new("/etc/hosts");
    if tree.resolve(hosts).is_none_or(|id| matches!(&tree.node(id).kind, Kind::File(Data::Part { length: 0, .. }))) {
        tree.insert(hosts, Node::file(b"127.0.0.1 localhost\n".to_vec()));
    }
    let config = serde_json::to_vec_pretty(settings.config.as_ref().unwrap_or(&Stored::default()))?;
    tree.insert(Path::new(CONFIG), Node::file(config));
    Ok(tree)
}

fn container(files: &Tree) -> anyhow::Result<Option<Container>> {
    if files.find(Path::new("oci-layout")).is_none() {
        // Other directories may also have a file with this name. It only counts if it has Docker's format.
        let Ok(Some(mut saved)) = find::<Vec<Saved>>(files, "manifest.json") else { return Ok(None) };
        // An image may be listed once for each of its tags.
        saved.dedup();
        ensure!(saved.len() <= 1, "the archive has {} container images: save one alone", saved.len());
        return Ok(saved.pop().map(|Saved { config, layers }| Container { config, layers }));
    }
    let mut path = "index.json".to_owned();
    for _ in 0..=MOST_INDEXES {
        let manifest: Manifest = find(files, &path)?.ok_or_else(|| Incomplete(path.clone()))?;
        match manifest.without_absent(|image| data(files, &blob(image)).is_some()).content()? {
            Content::Index(image) => path = blob(&image),
            Content::Image { config, layers } => {
                return Ok(Some(Container { config: blob(&config), layers: layers.iter().map(blob).collect() }));
            }
        }
    }
    bail!("the indexes of the OCI layout name no image")
}

/// The path of a blob in an OCI layout.
fn blob(blob: &Descriptor) -> String {
    let (function, hash) = blob.digest.parts();
    format!("blobs/{function}/{hash}")
}

fn data<'a>(files: &'a Tree, path: &str) -> Option<&'a Data> {
    match &files.node(files.resolve(Path::new(path))?).kind {
        Kind::File(data) => Some(data),
        _ => None,
    }
}

/// Parses a JSON file. `None`: it does not exist.
fn find<T: DeserializeOwned>(files: &Tree, path: &str) -> anyhow::Result<Option<T>> {
    let Some(data) = data(files, path) else { return Ok(None) };
    let bytes = data.read(LARGEST_DOCUMENT).with_context(|| format!("cannot read {path}"))?;
    serde_json::from_slice(&bytes).map(Some).with_context(|| format!("{path} has an unexpected format"))
}
