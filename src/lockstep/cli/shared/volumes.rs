//! Creates volumes, on storage nodes or as files of this user. The guest makes their file systems.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::disk::spec::DiskSpec;
use lockstep_store::catalogue::{Catalogue, Known, NodeRecord};
use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::storage::BLOCK_BYTES;
use lockstep_store::link;
use lockstep_store::wire::{DiskHealth, NodeState};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::volume_args::{NamedVolume, check_name};

/// The number of copies, if the user does not name the nodes.
pub const COPIES: usize = 3;
/// How long the nodes of a new volume may take to form its chain before this is reported.
pub const CHAIN_PATIENCE: Duration = Duration::from_secs(10);
/// The time between two looks at what the nodes do.
pub const POLL_PAUSE: Duration = Duration::from_millis(100);
/// How long a node may take to tell its state.
pub const NODE_PATIENCE: Duration = Duration::from_secs(1);
/// The size of a new volume of `-v`. It takes space only for what is written.
const DEFAULT_BYTES: u64 = 10 << 30;

/// The state of a node. `None`: it does not answer.
pub async fn state_of(node: &NodeRecord) -> Option<NodeState> {
    timeout(NODE_PATIENCE, link::state_of(node)).await.ok()?
}

/// The state of a node, and the condition of its disk. `None`: it does not answer.
pub async fn health_of(node: &NodeRecord) -> Option<(NodeState, DiskHealth)> {
    timeout(NODE_PATIENCE, link::health_of(node)).await.ok()?
}

/// The nodes that do not answer, or whose disk is sick.
pub async fn unreachable(catalogue: &Catalogue) -> Vec<NodeId> {
    let mut asked = JoinSet::new();
    for (node, record) in catalogue.nodes.clone() {
        asked.spawn(async move { (!matches!(health_of(&record).await, Some((_, DiskHealth::Ok)))).then_some(node) });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

/// The nodes that keep the fewest volumes. Those that are `unreachable` come last.
pub fn least_used(catalogue: &Catalogue, unreachable: &[NodeId]) -> Vec<NodeId> {
    let uses = |node: &NodeId| catalogue.volumes.values().filter(|volume| volume.nodes.contains(node)).count();
    let mut nodes: Vec<NodeId> = catalogue.nodes.keys().copied().collect();
    nodes.sort_by_key(|node| (unreachable.contains(node), uses(node)));
    nodes.truncate(COPIES);
    nodes
}

/// Waits until all nodes of a new volume have it, or says that some do not.
pub async fn wait_for_chain(known: &Known, name: &str) -> anyhow::Result<()> {
    let formed = async {
        loop {
            let newest = known.newest();
            let volume = newest.catalogue.volume(name)?;
            if volume.chain.copies() == volume.nodes.len() {
                return anyhow::Ok(());
            }
            sleep(POLL_PAUSE).await;
            known.renew().await?;
        }
    };
    timeout(CHAIN_PATIENCE, formed).await.unwrap_or_else(|_| {
        note!("some nodes of `{name}` have not joined its chain yet (see lockstep volume status {name})");
        Ok(())
    })
}

/// The value of `--disk` for these volumes of storage nodes. `None`: there are none.
pub fn replicated_disk(volumes: &[NamedVolume]) -> Option<String> {
    let images: Vec<String> = volumes.iter().map(|volume| format!("chain://{}", volume.name)).collect();
    (!images.is_empty()).then(|| format!("{},format=volumes", images.join(",also=")))
}

/// Creates those of the volumes that the storage nodes lack, and enlarges those that are smaller than they ask for.
pub async fn provide_replicated(arbiter: &ArbiterUri, volumes: &[NamedVolume]) -> anyhow::Result<()> {
    if volumes.is_empty() {
        return Ok(());
    }
    let known = Known::read(lockstep_arbiter::catalogue::open(arbiter)?).await.with_context(|| arbiter.to_string())?;
    let catalogue = known.newest().catalogue.clone();
    ensure!(
        !catalogue.nodes.is_empty(),
        "the volume `{}` needs storage nodes, and there are none: start the agents with --store DIR, or run `lockstep \
         store`",
        volumes[0].name
    );
    let lacks_one = volumes.iter().any(|volume| !catalogue.volumes.contains_key(&volume.name));
    let silent = if lacks_one { unreachable(&catalogue).await } else { Vec::new() };
    let wanted = volumes.to_vec();
    // One change of the catalogue: of two commands at the same time, one creates a volume, and the other finds it.
    let created = known.change(move |new| {
        let (catalogue, mut created) = (&mut new.catalogue, Vec::new());
        for NamedVolume { name, size, .. } in &wanted {
            match (catalogue.volumes.get(name), *size) {
                (Some(volume), Some(size)) if size > volume.size => catalogue.resize(name, size)?,
                (Some(_), _) => {}
                (None, _) => {
                    let nodes = least_used(catalogue, &silent);
                    catalogue.create(name, size.unwrap_or(DEFAULT_BYTES), &nodes)?;
                    created.push((name.clone(), nodes.len()));
                }
            }
        }
        Ok(created)
    });
    for (name, copies) in created.await? {
        match copies {
            1 => note!("created the volume `{name}`. There is one storage node: the volume is lost with its disk"),
            _ => note!("created the volume `{name}` on {copies} storage nodes"),
        }
        wait_for_chain(&known, &name).await?;
    }
    // Hosts may just have joined. Until one of them has a copy, the VM would not survive the loss of the first.
    for NamedVolume { name, .. } in volumes {
        if catalogue.volumes.get(name).is_some_and(|volume| volume.chain.copies() < volume.nodes.len().min(2)) {
            wait_for_chain(&known, name).await?;
        }
    }
    Ok(())
}

/// The volumes of this user on this host: a sparse file for each.
pub struct Local(PathBuf);

impl Local {
    /// Those in `$XDG_DATA_HOME/lockstep/volumes`, or `~/.local/share/lockstep/volumes`.
    pub fn open() -> anyhow::Result<Self> {
        let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let data = absolute("XDG_DATA_HOME").or_else(|| Some(absolute("HOME")?.join(".local/share")));
        Ok(Local(
            data.context("nowhere to keep volumes: neither XDG_DATA_HOME nor HOME is set")?.join("lockstep/volumes"),
        ))
    }

    /// Their directory, which may not exist yet.
    pub fn directory(&self) -> &Path {
        &self.0
    }

    /// The file of a volume.
    pub fn path(&self, name: &str) -> anyhow::Result<PathBuf> {
        check_name(name).map_err(anyhow::Error::msg)?;
        Ok(self.0.join(format!("{name}.img")))
    }

    /// Opens the file of a volume for changes.
    pub fn file(&self, name: &str) -> anyhow::Result<File> {
        let path = self.path(name)?;
        match File::options().read(true).write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                anyhow::bail!("there is no volume `{name}` in {}", self.0.display())
            }
            opened => opened.with_context(|| format!("cannot open {}", path.display())),
        }
    }

    /// Creates a volume. `false`: there is one of this name.
    pub fn create(&self, name: &str, size: u64) -> anyhow::Result<bool> {
        ensure!(
            size > 0 && size.is_multiple_of(BLOCK_BYTES),
            "the size must be a multiple of {BLOCK_BYTES}, and not 0"
        );
        let path = self.path(name)?;
        if path.exists() {
            return Ok(false);
        }
        let create = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            // It gets its name only with its size, and never replaces a volume that another command has just made.
            let file = tempfile::NamedTempFile::new_in(&self.0)?;
            file.as_file().set_len(size)?;
            file.as_file().sync_all()?;
            file.persist_noclobber(&path)?;
            File::open(&self.0)?.sync_all()
        };
        match create() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.exists() => Ok(false),
            created => created.map(|()| true).with_context(|| format!("cannot create {}", path.display())),
        }
    }

    /// Makes a volume at least this large, and returns the size that it had.
    pub fn enlarge(&self, name: &str, size: u64) -> anyhow::Result<u64> {
        ensure!(size.is_multiple_of(BLOCK_BYTES), "the size must be a multiple of {BLOCK_BYTES}");
        let file = self.file(name)?;
        let enlarge = || {
            // Of two commands at the same time, the one with the smaller size must not cut the file.
            let directory = File::open(&self.0)?;
            directory.lock()?;
            let old = file.metadata()?.len();
            if size > old {
                file.set_len(size)?;
                file.sync_all()?;
            }
            io::Result::Ok(old)
        };
        enlarge().with_context(|| format!("cannot enlarge the volume `{name}`"))
    }

    /// The disk of these volumes, which are created or enlarged as needed. `None`: there are none.
    pub fn provide(volumes: &[NamedVolume]) -> anyhow::Result<Option<DiskSpec>> {
        let Some((first, others)) = volumes.split_first() else { return Ok(None) };
        let local = Local::open()?;
        let provide = |NamedVolume { name, size, .. }: &NamedVolume| {
            if local.create(name, size.unwrap_or(DEFAULT_BYTES))? {
                note!("created the volume `{name}` in {}", local.0.display());
            }
            size.map(|size| local.enlarge(name, size)).transpose()?;
            local.path(name)
        };
        Ok(Some(DiskSpec::of_volumes(provide(first)?, others.iter().map(provide).collect::<anyhow::Result<_>>()?)))
    }
}
