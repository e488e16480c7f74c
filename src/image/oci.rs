//! The documents that describe a container image, in a registry and in an OCI layout.
//!
//! Source: the OCI Image Format Specification 1.1. Docker's manifests (version 2, schema 2) have the same fields.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};

/// The largest manifest or configuration, bytes.
pub(crate) const LARGEST_DOCUMENT: u64 = 4 << 20;
/// The most indexes on the way to an image, with its own manifest.
pub(crate) const MOST_INDEXES: usize = 4;

/// The hash by which a blob is named: `sha256:…`. Both parts are safe as names of files.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Digest(String);

impl Digest {
    /// The name of the hash function, and the hash.
    pub fn parts(&self) -> (&str, &str) {
        self.0.split_once(':').expect("it was checked")
    }

    /// The beginning of the hash, for people.
    pub fn short(&self) -> &str {
        let (_, hash) = self.parts();
        &hash[..hash.len().min(12)]
    }
}

impl TryFrom<String> for Digest {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_word = |part: &str| (1..=128).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_alphanumeric());
        match text.split_once(':') {
            Some((function, hash)) if is_word(function) && is_word(hash) => Ok(Digest(text)),
            _ => Err(format!("`{}` is not a digest", printable(&text))),
        }
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The beginning of a foreign text, on one line and without control characters.
pub(crate) fn printable(text: &str) -> String {
    text.trim().chars().take(300).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

/// An index of images, or the manifest of one.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    schema_version: Option<u32>,
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

/// A reference to a blob or a manifest.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// Its hash.
    pub digest: Digest,
    /// Its length, bytes.
    #[serde(default)]
    pub size: u64,
    media_type: Option<String>,
    artifact_type: Option<String>,
    platform: Option<Platform>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Deserialize)]
struct Platform {
    #[serde(default)]
    architecture: String,
    #[serde(default)]
    os: String,
    variant: Option<String>,
}

/// What a [`Manifest`] says.
#[derive(Clone, Debug)]
pub enum Content {
    /// It is an index, and this is its image for the guest.
    Index(Descriptor),
    /// It is an image.
    Image {
        /// Its configuration.
        config: Descriptor,
        /// Its layers, from the lowest on.
        layers: Vec<Descriptor>,
    },
}

impl Descriptor {
    fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.as_ref()?.get(key).map(String::as_str)
    }

    /// Whether it is an attestation, a signature or the like.
    fn is_artifact(&self) -> bool {
        // From Engine 29.1 on, `docker save` lists signatures with the second annotation, and nothing else marks them.
        ["vnd.docker.reference.type", "io.containerd.manifest.subject"].iter().any(|key| self.annotation(key).is_some())
            || self.platform.as_ref().is_some_and(|platform| platform.os == "unknown")
            || self.artifact_type.as_deref().is_some_and(|kind| !is_image_config(kind))
    }

    /// The level of x86-64 that it needs: `v1` to `v4`.
    fn variant(&self) -> &str {
        let variant = self.platform.as_ref().and_then(|platform| platform.variant.as_deref());
        variant.filter(|variant| !variant.is_empty()).unwrap_or("v1")
    }
}

fn is_image_config(media_type: &str) -> bool {
    const KINDS: [&str; 3] = [
        "application/vnd.oci.image.config.v1+json",
        "application/vnd.docker.container.image.v1+json",
        "application/octet-stream",
    ];
    KINDS.contains(&media_type)
}

impl Manifest {
    /// Leaves out the images of an index that are absent, unless all are. `docker save` lists every variant of an
    /// image, and writes only the one that was pulled.
    pub(crate) fn without_absent(mut self, is_present: impl Fn(&Descriptor) -> bool) -> Self {
        let is_usable = |image: &Descriptor| !image.is_artifact() && is_present(image);
        if let Some(images) = self.manifests.as_mut().filter(|images| images.iter().any(is_usable)) {
            images.retain(is_usable);
        }
        self
    }

    /// Fails if there is nothing in it that the guest can run.
    pub fn content(self) -> anyhow::Result<Content> {
        ensure!(self.schema_version != Some(1), "the image has Docker's obsolete schema 1: push it again");
        let Some(config) = self.config else { return choose(self.manifests.unwrap_or_default()).map(Content::Index) };
        if let Some(kind) = config.media_type.as_deref().filter(|kind| !is_image_config(kind)) {
            bail!("this is not a container image, but {}", printable(kind));
        }
        Ok(Content::Image { config, layers: self.layers.unwrap_or_default() })
    }
}

/// The entry of an index for linux/amd64. Of several variants it takes the lowest, which every host can run.
fn choose(mut images: Vec<Descriptor>) -> anyhow::Result<Descriptor> {
    images.retain(|image| !image.is_artifact());
    let fits = |platform: &Platform| platform.os == "linux" && platform.architecture == "amd64";
    let (images, others): (Vec<_>, Vec<_>) =
        images.into_iter().partition(|image| image.platform.as_ref().is_none_or(fits));
    let Some(best) = images.iter().min_by_key(|image| (image.platform.is_none(), image.variant())) else {
        let others = others.iter().filter_map(|image| image.platform.as_ref());
        let others: BTreeSet<String> = others.map(|other| format!("{}/{}", other.os, other.architecture)).collect();
        ensure!(!others.is_empty(), "the index names no container image");
        let others = printable(&Vec::from_iter(others).join(", "));
        bail!("the container image has no version for linux/amd64, only for {others}");
    };
    // Entries with a platform and the same tag are one image, for example with gzip and with zstd.
    let tag = |image: &'_ Descriptor| image.annotation("org.opencontainers.image.ref.name").map(str::to_owned);
    let is_other = |image: &&Descriptor| best.platform.is_none() || tag(image).is_some_and(|t| Some(t) != tag(best));
    let digests: BTreeSet<&Digest> = images.iter().filter(is_other).chain([best]).map(|image| &image.digest).collect();
    ensure!(digests.len() == 1, "the index has {} container images: save one alone", digests.len());
    Ok(best.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn chosen(entries: Value) -> Result<String, String> {
        let index: Manifest = serde_json::from_value(json!({ "manifests": entries })).unwrap();
        match index.content().map_err(|error| error.to_string())? {
            Content::Index(image) => Ok(image.digest.short().into()),
            Content::Image { .. } => unreachable!(),
        }
    }

    fn on(hash: &str, architecture: &str, variant: &str) -> Value {
        let platform = json!({ "os": "linux", "architecture": architecture, "variant": variant });
        json!({ "digest": format!("sha256:{hash}"), "platform": platform })
    }

    fn with(hash: &str, key: &str, value: &str) -> Value {
        json!({ "digest": format!("sha256:{hash}"), "annotations": { key: value } })
    }

    #[test]
    fn an_index_gives_the_image_that_every_host_can_run() {
        let tagged = |hash, tag| with(hash, "org.opencontainers.image.ref.name", tag);
        let attestation = with("e", "vnd.docker.reference.type", "attestation-manifest");
        let variants = [on("a", "arm64", "v8"), on("b", "amd64", "v3"), on("c", "amd64", ""), on("d", "amd64", "")];
        assert_eq!(chosen(json!(variants)).unwrap(), "c");
        assert_eq!(chosen(json!([attestation, tagged("a", "1"), tagged("a", "latest")])).unwrap(), "a");
        assert!(chosen(json!([tagged("a", "1"), tagged("b", "2")])).unwrap_err().contains("2 container images"));
        assert!(chosen(json!([on("a", "arm64", ""), attestation])).unwrap_err().ends_with("only for linux/arm64"));
    }

    #[test]
    fn an_archive_of_engine_29_gives_the_variant_that_it_has() {
        assert_eq!(chosen(json!([with("a", "", ""), with("b", "io.containerd.manifest.subject", "a")])).unwrap(), "a");
        let index = json!({ "manifests": [on("a", "amd64", ""), on("b", "amd64", "v3")] });
        let index = serde_json::from_value::<Manifest>(index).unwrap().without_absent(|it| it.digest.short() == "b");
        assert!(matches!(index.content().unwrap(), Content::Index(image) if image.digest.short() == "b"));
    }

    #[test]
    fn a_digest_is_no_path() {
        for text in ["sha256:../x", "../..:ab", "sha256:", "ab"] {
            assert!(Digest::try_from(text.to_owned()).is_err(), "{text}");
        }
    }
}
