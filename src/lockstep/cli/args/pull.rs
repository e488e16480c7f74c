//! The IMAGE of `run`, `record`, `primary` and `protect`: gets it from the store or from its registry.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use lockstep_image::host;
use lockstep_image::reference::Reference;
use lockstep_image::store::{Pulled, Store};

/// The ID of the argument.
pub const IMAGE: &str = "image_name";

/// When to ask the registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Policy {
    /// If this computer does not have the image
    Missing,
    /// Also to find out whether the tag stands for a new image
    Always,
    /// Fail if this computer does not have the image
    Never,
}

/// A container image by its name.
#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct ContainerImageArgs {
    /// A container image, named as for `docker run`. All words after it are arguments of its entry point
    ///
    /// It is pulled if it is missing (`lockstep image pull`). Its program gets the network without root, unless there is
    /// --net or `--network none`.
    #[arg(id = IMAGE, value_name = "IMAGE", group = "root_or_image", conflicts_with_all = ["guest", "add"])]
    pub image: Option<String>,
    /// When to pull the IMAGE; by default if it is missing
    #[arg(long, value_name = "WHEN", requires = IMAGE, conflicts_with = "kernel")]
    pub pull: Option<Policy>,
    /// As in Docker, but there is only one platform
    #[arg(long, value_name = "PLATFORM", value_parser = ["linux/amd64"], requires = IMAGE, conflicts_with = "kernel")]
    pub platform: Option<String>,
}

impl ContainerImageArgs {
    /// The name of the image, if one is given.
    pub fn name(&self) -> anyhow::Result<Option<Reference>> {
        let Some(text) = &self.image else { return Ok(None) };
        let is_root_image = text.ends_with(".img") && Path::new(text).is_file();
        match text.parse() {
            _ if is_root_image => bail!("{text} is a file: name a root image with --root"),
            Ok(name) => Ok(Some(name)),
            Err(error) => bail!("{error}{}", hint(text)),
        }
    }

    /// The image and the path of its root image, if one is given.
    pub fn get(&self) -> anyhow::Result<Option<(Pulled, PathBuf)>> {
        let (Some(name), Some(text)) = (self.name()?, &self.image) else { return Ok(None) };
        let got = get(&name, self.pull.unwrap_or(Policy::Missing));
        got.map(Some).map_err(|error| anyhow::anyhow!("{error:#}{}", hint(text)))
    }
}

/// For a user who may have forgotten `--` before a program of this host.
fn hint(word: &str) -> String {
    let is_program = host::find(word, Path::new("."), &std::env::var_os("PATH").unwrap_or_default());
    is_program.map(|_| format!("; to run this host's program, write `-- {word}`")).unwrap_or_default()
}

/// An image, and the path of its root image.
pub fn get(name: &Reference, policy: Policy) -> anyhow::Result<(Pulled, PathBuf)> {
    let store = Store::open()?;
    let image = match policy {
        Policy::Always => pull(&store, name)?,
        Policy::Missing => store.find(name)?.map_or_else(|| pull(&store, name), Ok)?,
        Policy::Never => store.find(name)?.with_context(|| format!("{name} has not been pulled (--pull never)"))?,
    };
    let path = store.roots().path(image.root);
    Ok((image, path))
}

/// Asks the registry, and shows the progress.
#[cfg(feature = "registry")]
pub fn pull(store: &Store, name: &Reference) -> anyhow::Result<Pulled> {
    use lockstep_image::registry::{self, Progress};

    let bar = lockstep_hypervisor::output::progress_bar(0);
    let pulled = registry::pull(store, name, &|progress| match progress {
        Progress::Layers { missing, all, bytes } => {
            bar.suspend(|| note!("{name}: downloading {missing} of {all} layers ({})", indicatif::HumanBytes(bytes)));
            bar.set_length(bytes);
            bar.reset();
        }
        Progress::Downloaded(bytes) => bar.set_position(bytes),
        Progress::Unpacking => {
            bar.finish_and_clear();
            note!("{name}: unpacking");
        }
        Progress::Retrying(error, pause) => bar.suspend(|| note!("{name}: {error:#}; trying again in {pause:?}")),
        Progress::Warning(error) => bar.suspend(|| note!("warning: {error:#}")),
    });
    bar.finish_and_clear();
    pulled
}

/// The same without the progress.
#[cfg(feature = "cluster")]
pub fn pull_quietly(store: &Store, name: &Reference) -> anyhow::Result<Pulled> {
    #[cfg(feature = "registry")]
    return lockstep_image::registry::pull(store, name, &|progress| {
        if let lockstep_image::registry::Progress::Warning(error) = progress {
            note!("warning: {error:#}");
        }
    });
    #[cfg(not(feature = "registry"))]
    pull(store, name)
}

/// Fails.
#[cfg(not(feature = "registry"))]
pub fn pull(_: &Store, name: &Reference) -> anyhow::Result<Pulled> {
    bail!("cannot pull {name}: this lockstep was built without the feature `registry`")
}
