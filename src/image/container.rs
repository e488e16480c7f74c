//! Reads container images: an OCI layout, or the output of `docker save` and `podman save`, as a directory or an
//! archive.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::archive;
use super::tree::{Data, Kind, Node, Tree};

/// The file in a root image that contains the container's configuration.
pub const CONFIG: &str = "/.lockstep/config.json";
/// The largest manifest or configuration, bytes.
const LARGEST: u64 = 4 << 20;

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
}

impl Config {
    /// The configuration in an image. It is empty if the image has none.
    pub fn of(image: &Tree) -> anyhow::Result<Self> {
        Ok(find(image, CONFIG)?.unwrap_or_default())
    }

    /// The program and arguments to run by default.
    pub fn program(&self) -> Vec<String> {
        [&self.entrypoint, &self.cmd].into_iter().flatten().flatten().cloned().collect()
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
struct ImageConfig {
    architecture: Option<String>,
    os: Option<String>,
    config: Option<Stored>,
}

/// An OCI index or an OCI manifest.
#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    manifests: Vec<Descriptor>,
    config: Option<Descriptor>,
    #[serde(default)]
    layers: Vec<Descriptor>,
}

#[derive(Clone, Deserialize)]
struct Descriptor {
    digest: String,
    platform: Option<Platform>,
}

#[derive(Clone, Deserialize)]
struct Platform {
    architecture: String,
    os: String,
}

/// An image in Docker's `manifest.json`.
#[derive(Deserialize)]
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

/// The files in a container image. `None`: `files` are not a container image.
pub fn unpack(files: &Tree, scratch: &Path) -> anyhow::Result<Option<Tree>> {
    let Some(container) = container(files)? else { return Ok(None) };
    let config: ImageConfig = find(files, &container.config)?.context("the container image has no configuration")?;
    let (os, architecture) =
        (config.os.as_deref().unwrap_or("linux"), config.architecture.as_deref().unwrap_or("amd64"));
    ensure!(
        os == "linux" && architecture == "amd64",
        "this is a container image for {os}/{architecture}: the guest runs linux/amd64 \
         (`docker pull --platform linux/amd64 …`)"
    );
    let mut tree = Tree::default();
    for (number, layer) in (1..).zip(&container.layers) {
        let data = data(files, layer).with_context(|| format!("the container image has no layer {layer}"))?;
        let of = container.layers.len();
        archive::unpack(&mut tree, data, true, scratch).with_context(|| format!("layer {number} of {of}"))?;
    }
    // Container engines create this file when they start a container.
    let hosts = Path::new("/etc/hosts");
    if tree.resolve(hosts).is_none_or(|id| matches!(&tree.node(id).kind, Kind::File(Data::Part { length: 0, .. }))) {
        tree.insert(hosts, Node::file(b"127.0.0.1 localhost\n".to_vec()));
    }
    let config = serde_json::to_vec_pretty(&config.config.unwrap_or_default())?;
    tree.insert(Path::new(CONFIG), Node::file(config));
    Ok(Some(tree))
}

fn container(files: &Tree) -> anyhow::Result<Option<Container>> {
    if files.find(Path::new("oci-layout")).is_none() {
        // Other directories may also have a file with this name. It only counts if it has Docker's format.
        let Ok(Some(mut saved)) = find::<Vec<Saved>>(files, "manifest.json") else { return Ok(None) };
        ensure!(saved.len() <= 1, "the archive has {} container images: save one alone", saved.len());
        return Ok(saved.pop().map(|Saved { config, layers }| Container { config, layers }));
    }
    let mut manifest: Manifest = find(files, "index.json")?.context("the OCI layout has no index.json")?;
    // An index may refer to further indexes, for example one for each platform.
    for _ in 0..4 {
        if let Some(config) = manifest.config {
            let layers = manifest.layers.iter().map(|layer| blob(&layer.digest)).collect::<Result<_, _>>()?;
            return Ok(Some(Container { config: blob(&config.digest)?, layers }));
        }
        let fits = |platform: &Platform| platform.os == "linux" && platform.architecture == "amd64";
        let images: Vec<&Descriptor> =
            manifest.manifests.iter().filter(|image| image.platform.as_ref().is_none_or(fits)).collect();
        let image = match images.as_slice() {
            [] => bail!("the container image has no version for linux/amd64"),
            [image] => blob(&image.digest)?,
            _ => bail!("the OCI layout has {} container images: save one alone", images.len()),
        };
        manifest = find(files, &image)?.with_context(|| format!("the OCI layout has no {image}"))?;
    }
    bail!("the indexes of the OCI layout name no image")
}

/// The path of the blob with this digest, `sha256:…`.
fn blob(digest: &str) -> anyhow::Result<String> {
    let parts = digest.split_once(':').filter(|(_, hash)| hash.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    let (kind, hash) = parts.with_context(|| format!("`{digest}` is not a digest"))?;
    Ok(format!("blobs/{kind}/{hash}"))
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
    let bytes = data.read(LARGEST).with_context(|| format!("cannot read {path}"))?;
    serde_json::from_slice(&bytes).map(Some).with_context(|| format!("{path} has an unexpected format"))
}
