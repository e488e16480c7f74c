//! A file tree with a manifest, in the format of a root image.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use lockstep_cluster::files::images;
use lockstep_cluster::state::View;
use lockstep_image::roots::{RootId, Roots};
use lockstep_image::tree::{Kind, Node, NodeId, Tree};
use lockstep_image::{cache, erofs};
use lockstep_operations::roots::{fetch, first_difference};
use serde::Serialize;
use serde::de::DeserializeOwned;

const MANIFEST: &str = "/manifest.json";
const MAX_MANIFEST_BYTES: u64 = 16 << 20;
const FORMAT: u32 = 1;

#[derive(Clone, Default)]
pub(super) struct Bundle<M> {
    pub manifest: M,
    /// Without the manifest.
    pub tree: Tree,
}

/// Whether two nodes differ at most in their times, with all that is in them.
pub(super) fn are_same(one: (&Tree, NodeId), other: (&Tree, NodeId)) -> anyhow::Result<bool> {
    let [one, other] = [one, other].map(|(tree, id)| {
        let mut own = Tree::default();
        own.graft(Path::new("/node"), tree, id);
        own
    });
    Ok(first_difference(&one, &other)?.is_none())
}

impl<M: Serialize + DeserializeOwned + PartialEq> Bundle<M> {
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let mut tree = lockstep_machine::image::open(path)?.1;
        let Some(Kind::File(data)) = tree.find(Path::new(MANIFEST)).map(|id| &tree.node(id).kind) else {
            anyhow::bail!("{} has no manifest", path.display());
        };
        let value: serde_json::Value = serde_json::from_slice(&data.read(MAX_MANIFEST_BYTES)?)?;
        ensure!(value["format"] == FORMAT, "they have the format {}, and this program knows {FORMAT}", value["format"]);
        tree.remove(Path::new(MANIFEST));
        Ok(Bundle { manifest: serde_json::from_value(value)?, tree })
    }

    /// Gets it from the hosts, unless this computer has it.
    pub async fn fetch(view: &View, id: RootId) -> anyhow::Result<Self> {
        Self::open(&fetch(view, id).await?)
    }

    pub fn is_same(&self, other: &Self) -> anyhow::Result<bool> {
        Ok(self.manifest == other.manifest && first_difference(&self.tree, &other.tree)?.is_none())
    }

    /// Adds its image to a directory of this computer.
    pub fn write(&self, roots: &Roots) -> anyhow::Result<(RootId, PathBuf)> {
        let (mut manifest, mut tree) = (serde_json::to_value(&self.manifest)?, self.tree.clone());
        manifest["format"] = FORMAT.into();
        let manifest = serde_json::to_vec_pretty(&manifest)?;
        ensure!(manifest.len() as u64 <= MAX_MANIFEST_BYTES, "their list is longer than {MAX_MANIFEST_BYTES} bytes");
        tree.insert(Path::new(MANIFEST), Node::file(manifest));
        let mut file = roots.begin()?;
        erofs::write(&tree, file.as_file_mut())?;
        let id = roots.add(file, None)?;
        Ok((id, roots.path(id)))
    }

    /// Gives it to enough hosts to survive the loss of one.
    pub async fn send(&self, view: &View) -> anyhow::Result<RootId> {
        let cache = cache::directory().context("nowhere to keep an image: neither XDG_CACHE_HOME nor HOME is set")?;
        let roots = Roots::at(cache.join("fetched"));
        let (id, file) = self.write(&roots)?;
        roots.tidy(&[id].into());
        images::send(view, None, (&file, id), false, |_, _, _| ()).await.map(|()| id)
    }
}
