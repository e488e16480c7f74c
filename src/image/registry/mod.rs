//! Pulls container images from registries into the [`Store`].
//!
//! Source: the OCI Distribution Specification 1.1, and the token authentication of Docker's registry.

mod agent;
mod blobs;
mod challenge;
mod client;
mod forward;
mod hash;
mod login;
mod proxy;
mod retry;
mod settings;
mod tls;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail, ensure};

pub use self::agent::agent_for;
pub use self::challenge::Challenge;
use self::client::Client;
use self::hash::Hasher;
use self::retry::{Failure, retrying};
use self::settings::Endpoint;
use super::oci::{Content, Descriptor, Digest, LARGEST_DOCUMENT, MOST_INDEXES, Manifest};
use super::reference::{Reference, Version};
use super::roots::Roots;
use super::store::{Pulled, Store};
use super::tree::Data;
use super::{archive, container};

/// What a pull is doing.
#[derive(Clone, Copy, Debug)]
pub enum Progress<'a> {
    /// It begins to download the layers that the store lacks.
    Layers {
        /// Their number.
        missing: usize,
        /// The number of all layers.
        all: usize,
        /// The size of the missing ones.
        bytes: u64,
    },
    /// So many of these bytes are here.
    Downloaded(u64),
    /// It makes the root image.
    Unpacking,
    /// Something failed that may work after a pause.
    Retrying(&'a anyhow::Error, Duration),
    /// Something failed, and it goes on in another way.
    Warning(&'a anyhow::Error),
}

/// Is told of a pull's progress, by several threads.
pub type Report<'a> = &'a (dyn Fn(Progress) + Sync);

/// Asks the registry which image a name stands for, and gets what the store lacks of it.
pub fn pull(store: &Store, name: &Reference, report: Report) -> anyhow::Result<Pulled> {
    let _held = store.hold()?;
    let (mirrors, last) = settings::endpoints(&name.registry)?;
    let from = |endpoint: Endpoint| {
        let host = endpoint.host.clone();
        pull_from(endpoint, store, name, report).with_context(|| format!("cannot pull {name} from {host}"))
    };
    for mirror in mirrors {
        match from(mirror) {
            Ok(pulled) => return Ok(pulled),
            Err(error) => report(Progress::Warning(&error)),
        }
    }
    from(last)
}

fn pull_from(endpoint: Endpoint, store: &Store, name: &Reference, report: Report) -> anyhow::Result<Pulled> {
    let client = Client::new(endpoint, &name.repository, report)?;
    let (digest, config, layers) = resolve(&client, &name.version, report)?;
    let blobs: Vec<Digest> = [&config].into_iter().chain(&layers).map(|blob| blob.digest.clone()).collect();
    let known = store.list()?.into_iter().find(|known| known.blobs == blobs && store.roots().is_intact(known.root));
    let root = match known {
        Some(known) => known.root,
        None => {
            ensure!(config.size <= LARGEST_DOCUMENT, "its configuration has {} bytes", config.size);
            let bytes = layers.iter().fold(0, |bytes: u64, layer| bytes.saturating_add(layer.size));
            archive::check_layers(layers.len(), bytes)?;
            // An image for another platform is refused before its layers are downloaded.
            blobs::get(&client, store, &config, report, &|_| ())?;
            let settings = container::Settings::parse(&Data::File(store.blob(&config.digest)))?;
            let mut unpacker = store.unpacker();
            let listed: BTreeSet<&Digest> = blobs[1..].iter().filter(|layer| unpacker.knows(layer)).collect();
            blobs::get_layers(&client, store, &layers, &listed, report)?;
            report(Progress::Unpacking);
            let files = unpacker.stack(&blobs[1..], |index| {
                let layer = &layers[index];
                if listed.contains(&layer.digest) {
                    blobs::get(&client, store, layer, report, &|_| ())?;
                }
                Ok(Data::File(store.blob(&layer.digest)))
            })?;
            unpacker.finish(&container::configure(files, &settings)?, Roots::add_unflushed)?
        }
    };
    let pulled = Pulled { name: name.to_string(), digest, blobs, root };
    store.add(&pulled).map(|()| pulled)
}

/// The digest that a name stands for, and the configuration and the layers of its image for the guest.
fn resolve(
    client: &Client,
    version: &Version,
    report: Report,
) -> anyhow::Result<(Digest, Descriptor, Vec<Descriptor>)> {
    let (first, mut manifest) = retrying(report, || get_manifest(client, version))?;
    for _ in 0..MOST_INDEXES {
        match manifest.content()? {
            Content::Image { config, layers } => return Ok((first, config, layers)),
            Content::Index(image) => {
                let version = Version::Digest(image.digest);
                (_, manifest) = retrying(report, || get_manifest(client, &version))?;
            }
        }
    }
    bail!("its indexes name no image")
}

fn get_manifest(client: &Client, version: &Version) -> Result<(Digest, Manifest), Failure> {
    let response = client.manifest(version)?;
    let stated = client::header(&response, "docker-content-digest").and_then(|text| text.to_owned().try_into().ok());
    let expected = match version {
        Version::Digest(digest) => Some(digest.clone()),
        Version::Tag(_) => stated,
    };
    let bytes = client::body(response, LARGEST_DOCUMENT)?;
    let parse = || {
        let manifest: Manifest = serde_json::from_slice(&bytes).context("its manifest has an unexpected format")?;
        let mut hasher = Hasher::new(expected.as_ref().map_or("sha256", |digest| digest.parts().0))?;
        hasher.update(&bytes);
        let digest = hasher.finish();
        if let Some(expected) = expected.filter(|expected| *expected != digest) {
            // The digest of an obsolete manifest does not cover all its bytes, and its format is the better reason.
            manifest.content()?;
            bail!("the manifest {expected} arrived with the digest {digest}");
        }
        Ok((digest, manifest))
    };
    Ok(parse()?)
}
