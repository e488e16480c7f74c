//! `lockstep volume`: creates, lists and deletes the volumes of the storage nodes, and their snapshots.

mod delete;
mod local;
mod transfer;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use lockstep_admin::lookup::{Scope, VolumeHome};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::{SharedValue, catalogue};
use lockstep_hypervisor::process::runtime;
use lockstep_hypervisor::units;
use lockstep_operations::volumes::NODE_TIMEOUT;
use lockstep_operations::volumes::histories::Copies;
use lockstep_operations::volumes::{
    CHAIN_TIMEOUT, COPIES, Local, POLL_PAUSE, health_of, histories, least_used, unreachable, wait_for_chain,
};
use lockstep_store::catalogue::{Known, SizedBy, VolumeRecord};
use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::node::Standing;
use lockstep_store::chain::snapshots::Snapshot;
use lockstep_store::chain::storage::BLOCK_BYTES;
use lockstep_store::client::ChainVolume;
use lockstep_store::growth::INITIAL_BYTES;
use lockstep_store::layers;
use lockstep_store::link;
use lockstep_store::transfer::make_snapshot;
use lockstep_store::wire::{DiskHealth, NodeState, VolumeState};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::tables::Table;

const NO_NODES: &str = "this needs storage nodes: name their arbiter (--arbiter URI or LOCKSTEP_ARBITER)";

/// The list of nodes and volumes to use.
#[derive(Clone, Debug, clap::Args)]
pub struct CatalogueArgs {
    /// The arbiter, which has the list of storage nodes and volumes: DIR, zk://HOST,… or etcd://HOST,…
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    pub arbiter: ArbiterUri,
}

impl CatalogueArgs {
    /// Opens the list.
    pub fn open(&self) -> anyhow::Result<Arc<dyn SharedValue>> {
        catalogue::open(&self.arbiter).context("--arbiter")
    }

    /// Reads the list.
    pub async fn read(&self) -> anyhow::Result<Known> {
        Known::read(self.open()?).await.with_context(|| self.arbiter.to_string())
    }
}

/// The storage nodes of a cluster, or else that of Compose on this machine.
#[derive(Clone, Debug, clap::Args)]
struct Storage {
    /// The arbiter, which has the list of storage nodes and volumes: DIR, zk://HOST,… or etcd://HOST,…
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    arbiter: Option<ArbiterUri>,
}

impl Storage {
    fn scope(&self) -> Scope {
        Scope { cluster: self.arbiter.clone() }
    }

    /// The nodes for a new volume.
    async fn any(&self) -> anyhow::Result<CatalogueArgs> {
        Ok(CatalogueArgs { arbiter: self.scope().storage().await?.context(NO_NODES)? })
    }

    /// The nodes that have this volume.
    async fn of(&self, name: &str) -> anyhow::Result<CatalogueArgs> {
        let scope = self.scope();
        match scope.require(scope.find_volume(name).await)? {
            VolumeHome::Nodes(arbiter) => Ok(CatalogueArgs { arbiter }),
            VolumeHome::File(path) => {
                bail!("this needs storage nodes, and `{name}` is a volume of `run`: the raw image {}", path.display())
            }
        }
    }
}

/// Where the volumes are.
#[derive(Clone, Debug, clap::Args)]
struct Place {
    #[command(flatten)]
    storage: Storage,
    /// Only the volumes of `run -v` and `record -v` on this host
    #[arg(long)]
    local: bool,
}

impl Place {
    fn has_files(&self) -> bool {
        self.local || self.storage.arbiter.is_none()
    }

    /// The nodes that have this volume. `None`: it is a file.
    async fn of(&self, name: &str) -> anyhow::Result<Option<CatalogueArgs>> {
        if self.local {
            return Ok(None);
        }
        Ok(match self.storage.scope().find_volume(name).await? {
            VolumeHome::Nodes(arbiter) => Some(CatalogueArgs { arbiter }),
            VolumeHome::File(_) => None,
        })
    }
}

/// Manage volumes: those of a cluster's storage nodes, or else of this machine.
#[derive(Clone, Debug, clap::Args)]
pub struct VolumeArgs {
    #[command(subcommand)]
    command: VolumeCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum VolumeCommand {
    /// Create a volume. It reads as zeros
    ///
    /// On a machine that is in no cluster, one without --size is for Compose, and one with --size or --local for `run`.
    Create {
        /// Name of the volume
        #[arg(value_name = "NAME")]
        name: String,
        /// Size in bytes, or like 512M, 10G or 2T; without it, the volume grows by itself
        #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
        size: Option<u64>,
        /// Numbers of the storage nodes that shall keep it: N,N,…; by default the three with the fewest volumes
        #[arg(long, value_name = "NODES", value_delimiter = ',', conflicts_with = "local")]
        chain: Vec<NodeId>,
        #[command(flatten)]
        place: Place,
    },
    /// List the volumes, and their snapshots as NAME@SNAPSHOT
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        place: Place,
        /// Print one JSON object per line, for programs
        #[arg(long)]
        json: bool,
    },
    /// Show a volume's chain of nodes, in order: what each of them has, and how far a new copy is
    #[command(alias = "inspect")]
    Status {
        /// Name of the volume
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        place: Place,
        /// Print one JSON object, for programs
        #[arg(long)]
        json: bool,
    },
    /// Make a volume larger
    ///
    /// A program that has it by `-v NAME:DIR` finds the new space within a few seconds, or at its next start. A VM that
    /// has it as its --disk must be stopped first.
    Resize {
        /// Name of the volume
        #[arg(value_name = "NAME")]
        name: String,
        /// New size in bytes, or with a suffix: K, M, G or T; by default twice as much, and at least 128M more
        #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
        size: Option<u64>,
        #[command(flatten)]
        place: Place,
    },
    /// Keep the volume as it is now, while it is in use
    ///
    /// The snapshot has every write that was completed before this command, and takes no space until blocks are written
    /// again. Every storage node serves it by NBD, read-only: nbd://NODE/NAME@SNAPSHOT. A file system in it is as after
    /// a power failure. `lockstep volume delete NAME@SNAPSHOT` deletes it.
    Snapshot {
        /// Name of the volume
        #[arg(value_name = "NAME")]
        name: String,
        /// Name for the snapshot
        #[arg(value_name = "SNAPSHOT")]
        snapshot: String,
        #[command(flatten)]
        storage: Storage,
    },
    #[command(flatten)]
    Transfer(transfer::TransferCommand),
    /// Take a volume away from the virtual machine that has it. If that still runs, it stops
    ///
    /// While a machine has a volume, or after it has crashed, other machines cannot open it, and NBD clients can only
    /// read it.
    Release {
        /// Name of the volume
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        storage: Storage,
    },
    /// Choose the copy from which a volume goes on, after a disk was restored from an earlier image
    ///
    /// `lockstep volume status NAME` says when this is needed. The copies on the other nodes that answer are overwritten.
    /// If the volume does not run on this node now, its VM must boot anew.
    Choose {
        /// Name of the volume
        #[arg(value_name = "NAME")]
        name: String,
        /// Number of the storage node with that copy
        #[arg(value_name = "NODE")]
        node: NodeId,
        /// Choose it although a VM uses the volume, or the copy may be incomplete
        #[arg(long, short)]
        force: bool,
        #[command(flatten)]
        storage: Storage,
    },
    /// Delete a volume with all its data and snapshots, or one of its snapshots: NAME@SNAPSHOT
    #[command(visible_alias = "rm")]
    Delete {
        /// Delete a volume although a process uses it, or a VM that was killed or lost may need it
        #[arg(long, short, conflicts_with = "local")]
        force: bool,
        /// Name of the volume or snapshot
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        place: Place,
    },
}

/// The size as people write it.
pub fn shown(bytes: u64) -> String {
    let units = [(40, "T"), (30, "G"), (20, "M"), (10, "K")];
    let fitting = units.iter().find(|(shift, _)| bytes.is_multiple_of(1 << shift));
    fitting.map_or_else(|| bytes.to_string(), |(shift, unit)| format!("{}{unit}", bytes >> shift))
}

/// The size that `resize` gives by default. It brings more inodes too.
fn doubled(size: u64) -> u64 {
    size.saturating_add(size.max(128 << 20))
}

/// Runs `lockstep volume`.
pub fn run(args: VolumeArgs) -> anyhow::Result<ExitCode> {
    let runtime = runtime()?;
    let ended = runtime.block_on(async {
        let done = match args.command {
            VolumeCommand::Transfer(command) => return transfer::run(&command).await,
            VolumeCommand::Create { name, size, chain, place } => {
                if place.local || place.has_files() && chain.is_empty() && size.is_some() {
                    local::create(&name, size)
                } else if size.is_none() {
                    let arbiter = place.storage.scope().new_storage().await?.context(NO_NODES)?;
                    create(&CatalogueArgs { arbiter }, name, size, chain).await
                } else {
                    create(&place.storage.any().await?, name, size, chain).await
                }
            }
            VolumeCommand::List { place, json } => list_all(&place, json).await,
            VolumeCommand::Status { name, place, json } => {
                match place.storage.scope().require(place.of(&name).await)? {
                    Some(catalogue) => status(&catalogue, &name, json).await,
                    None => local::status(&name, json),
                }
            }
            VolumeCommand::Resize { name, size, place } => match place.of(&name).await? {
                Some(catalogue) => {
                    let known = catalogue.read().await?;
                    let size = size.unwrap_or(doubled(known.newest().catalogue.volume(&name)?.size));
                    Ok(known.change(move |new| new.catalogue.resize(&name, size)).await?)
                }
                None => local::resize(&name, size),
            },
            VolumeCommand::Release { name, storage } => release(&storage.of(&name).await?, name).await,
            VolumeCommand::Choose { name, node, force, storage } => {
                let catalogue = storage.of(&name).await?;
                histories::choose(&catalogue.arbiter, &catalogue.read().await?, &name, node, force).await
            }
            VolumeCommand::Snapshot { name, snapshot, storage } => {
                change_snapshots(&storage.of(&name).await?, &name, &snapshot, true).await
            }
            VolumeCommand::Delete { name, place, force } => match (place.of(&name).await?, name.split_once('@')) {
                (None, _) => local::delete(&name),
                (Some(catalogue), Some((name, snapshot))) => change_snapshots(&catalogue, name, snapshot, false).await,
                (Some(catalogue), None) => delete::run(&catalogue, name, force).await,
            },
        };
        done.map(|()| ExitCode::SUCCESS)
    });
    // A thread of a transfer may still wait for a pipe.
    runtime.0.shutdown_background();
    ended
}

async fn create(args: &CatalogueArgs, name: String, size: Option<u64>, chain: Vec<NodeId>) -> anyhow::Result<()> {
    let known = args.read().await?;
    let nodes = known.newest().catalogue.nodes.len();
    ensure!(nodes > 0 || size.is_some(), "there are no storage nodes: start the agents with --store DIR");
    // Without a size, it is made like a volume of `-v`.
    ensure!(
        !chain.is_empty() || nodes >= COPIES || size.is_none(),
        "there are {nodes} storage nodes, and {COPIES} are usual: name those that shall keep the volume with --chain"
    );
    let created = name.clone();
    let unreachable = if chain.is_empty() { unreachable(&known.newest().catalogue).await } else { Vec::new() };
    known
        .change(move |new| {
            let nodes = if chain.is_empty() { least_used(&new.catalogue, &unreachable) } else { chain.clone() };
            new.catalogue.create(&created, size.unwrap_or(INITIAL_BYTES), &nodes)?;
            new.catalogue.sized.extend(size.map(|_| (created.clone(), SizedBy::Creation)));
            Ok(())
        })
        .await?;
    wait_for_chain(&known, &name).await
}

async fn release(args: &CatalogueArgs, name: String) -> anyhow::Result<()> {
    let known = args.read().await?;
    let number = known.newest().catalogue.volume(&name)?.number;
    let generation = known.change(move |new| new.catalogue.release(&name)).await?;
    // From now on, the nodes refuse the writes of the machine that had it.
    ChainVolume::open(known, number, Some(generation)).await.context("no storage node of the volume answers")?;
    Ok(())
}

/// Makes or deletes a snapshot, and waits until the nodes serve it, or do so no more.
async fn change_snapshots(args: &CatalogueArgs, name: &str, snapshot: &str, is_new: bool) -> anyhow::Result<()> {
    let known = args.read().await?;
    if is_new {
        make_snapshot(&known, name, snapshot).await?;
    } else {
        let number = known.newest().catalogue.volume(name)?.number;
        let volume = ChainVolume::open(known.clone(), number, None).await;
        volume.context("no storage node of the volume answers")?.delete_snapshot(snapshot).await?;
    }
    let listed = async {
        while known.newest().catalogue.volume(name)?.snapshots.0.contains_key(snapshot) != is_new {
            sleep(POLL_PAUSE).await;
            known.renew().await?;
        }
        served(&known).await;
        anyhow::Ok(())
    };
    match timeout(CHAIN_TIMEOUT, listed).await {
        Ok(listed) => listed,
        Err(_) => {
            note!("the storage nodes have done it, but not listed it yet (see lockstep volume list)");
            Ok(())
        }
    }
}

/// Waits until the nodes that answer serve what the catalogue has now.
async fn served(known: &Known) {
    let newest = known.newest();
    let mut waiting = JoinSet::new();
    for address in newest.catalogue.nodes.values().map(|node| node.address.clone()) {
        let number = newest.number;
        waiting.spawn(timeout(NODE_TIMEOUT, async move {
            while link::state(Some(address.clone())).await.is_ok_and(|state| state.catalogue < number) {
                sleep(POLL_PAUSE).await;
            }
        }));
    }
    waiting.join_all().await;
}

fn numbers(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let nodes: Vec<String> = nodes.into_iter().map(|node| node.to_string()).collect();
    if nodes.is_empty() { "-".into() } else { nodes.join(",") }
}

async fn list_all(place: &Place, json: bool) -> anyhow::Result<()> {
    let mut parts = Vec::new();
    if !place.local
        && let Some(arbiter) = place.storage.scope().storage().await?
    {
        parts.push(list(&CatalogueArgs { arbiter }, json).await?);
    }
    if place.has_files() {
        parts.push(local::list(None, json)?);
    }
    parts.retain(|part| !part.is_empty());
    match place.storage.arbiter.as_ref().filter(|_| !place.local) {
        _ if json || !parts.is_empty() => super::print(&parts.join(if json { "" } else { "\n" }))?,
        Some(arbiter) => note!("no volumes are known to {arbiter}"),
        None => note!("there are no volumes in {}", Local::open()?.directory().display()),
    }
    Ok(())
}

/// The volumes of storage nodes. Empty if there are none.
async fn list(args: &CatalogueArgs, json: bool) -> anyhow::Result<String> {
    let newest = args.read().await?.newest();
    let mut table = Table::new(["VOLUME", "SIZE", "NODES", "COMPLETE"]);
    let mut lines = String::new();
    for (name, volume) in newest.catalogue.volumes.iter().filter(|(name, _)| !layers::is_hidden(name)) {
        let complete = volume.chain.members.iter().filter(|member| member.complete).map(|member| member.node);
        lines += &format!("{}\n", json!({ "name": name, "volume": volume }));
        let (nodes, complete) = (numbers(volume.nodes.iter().copied()), numbers(complete));
        table.row([name.clone(), shown(volume.size), nodes.clone(), complete.clone()]);
        for (snapshot, Snapshot { blocks, .. }) in &volume.snapshots.0 {
            let size = shown(blocks * BLOCK_BYTES);
            table.row([format!("{name}@{snapshot}"), size, nodes.clone(), complete.clone()]);
        }
    }
    Ok(if json || table.is_empty() { lines } else { table.to_string() })
}

/// What a node does for a volume, for people.
fn part(volume: &VolumeRecord, node: NodeId, state: &VolumeState) -> String {
    let done = |next: u64, blocks: u64| next * 100 / blocks.max(1);
    match state.status.standing {
        Standing::Outside => {
            let mut silent = state.status.silent.clone();
            silent.retain(|node| state.chain.member(*node).is_some());
            match silent.is_empty() {
                true => "outside of the chain".into(),
                false => format!("outside of the chain, does not hear {}", numbers(silent)),
            }
        }
        Standing::Entering { .. } => "enters the chain".into(),
        Standing::Copying { kept, next, .. } => match volume.snapshots.after(kept) {
            Some((name, snapshot)) => format!("copies @{name}, {} % done", done(next, snapshot.blocks)),
            None => format!("copies, {} % done", done(next, volume.size / BLOCK_BYTES)),
        },
        Standing::Securing { .. } => "has copied, and flushes".into(),
        Standing::Complete { .. } if state.chain.head() == Some(node) => "head".into(),
        Standing::Complete { .. } if state.chain.tail() == Some(node) => "tail".into(),
        Standing::Complete { .. } => "middle".into(),
    }
}

async fn status(args: &CatalogueArgs, name: &str, json: bool) -> anyhow::Result<()> {
    let newest = args.read().await?.newest();
    let volume = newest.catalogue.volume(name)?;
    // Those in the chain first, in its order.
    let mut nodes: Vec<NodeId> = volume.chain.members.iter().map(|member| member.node).collect();
    nodes.extend(volume.nodes.iter().filter(|node| volume.chain.member(**node).is_none()));
    let mut states: BTreeMap<NodeId, NodeState> = BTreeMap::new();
    let mut disks: BTreeMap<NodeId, DiskHealth> = BTreeMap::new();
    let mut table = Table::new(["NODE", "ADDRESS", "PART", "UNCOMMITTED", "READS", "DISK"]);
    for node in nodes.iter().copied() {
        let record = newest.catalogue.nodes.get(&node);
        let address = record.map_or_else(|| "-".into(), |record| record.address.clone());
        let state = match record {
            Some(record) => health_of(record).await,
            None => None,
        };
        let Some((state, disk)) = state else {
            table.row([node.to_string(), address, "unreachable".into(), "-".into(), "-".into(), "-".into()]);
            continue;
        };
        disks.insert(node, disk);
        match state.volumes.get(&volume.number) {
            Some(part_of) => {
                let uncommitted = part_of.status.last.number.saturating_sub(part_of.status.committed.number);
                let part = part(volume, node, part_of);
                let reads = part_of.reads.to_string();
                table.row([node.to_string(), address, part, uncommitted.to_string(), reads, disk.to_string()]);
            }
            None => table.row([node.to_string(), address, "starts".into(), "-".into(), "-".into(), disk.to_string()]),
        }
        states.insert(node, state);
    }
    let mut answering = newest.catalogue.clone();
    answering.nodes.retain(|node, _| states.contains_key(node));
    let disputes = Copies::ask(&answering).await.disputes(name, volume, |_| None);
    if json {
        let nodes = nodes.iter().map(|node| {
            let state = states.get(node).and_then(|state| state.volumes.get(&volume.number));
            json!({ "node": node, "is_reachable": states.contains_key(node), "disk": disks.get(node), "state": state })
        });
        let (nodes, awaited) = (nodes.collect::<Vec<_>>(), volume.awaited_nodes(&states));
        let line =
            json!({ "name": name, "volume": volume, "nodes": nodes, "waits_for": awaited, "disputes": disputes });
        return Ok(super::print(&format!("{line}\n"))?);
    }
    let epoch = volume.chain.epoch;
    let names: Vec<&str> = volume.snapshots.0.keys().map(String::as_str).collect();
    let snapshots = if names.is_empty() { String::new() } else { format!("snapshots: {}\n", names.join(", ")) };
    let (size, copies, wanted) = (shown(volume.size), volume.chain.copies(), volume.nodes.len());
    // To replace a silent node could give up the newest data.
    let advice = match disputes.is_empty() {
        true => advice(name, volume, &states),
        false => disputes.iter().map(|dispute| format!("{dispute}\n")).collect(),
    };
    Ok(super::print(&format!(
        "{name}: {size}, epoch {epoch}, {copies} of {wanted} copies\n{table}{snapshots}{advice}"
    ))?)
}

/// What to do about the copies that a volume lacks, a line for each. `states` has the nodes that answer.
fn advice(name: &str, volume: &VolumeRecord, states: &BTreeMap<NodeId, NodeState>) -> String {
    if let Some(node) = volume.chain.head().filter(|_| volume.chain.copies() == 0) {
        return format!(
            "the last copy was on a disk that node {node} has lost. If you find it: stop the node, run `lockstep store \
             --remove {node}`, and start it with that disk. Otherwise, {}\n",
            volume.last_resort(name, lockstep_transport::roster::known().is_some())
        );
    }
    let awaited = volume.awaited_nodes(states);
    // To replace the disk of such a node would give up the newest data.
    if !awaited.is_empty() {
        return format!(
            "the volume waits for node {}: no other has its newest data. Start it\n",
            alternatives(&awaited)
        );
    }
    let silent = volume.nodes.iter().filter(|node| !states.contains_key(node));
    let line = |node| {
        format!(
            "if node {node} does not come back: run `lockstep store --remove {node}`, and start a node with `--id \
             {node}` and an empty directory\n"
        )
    };
    silent.map(line).collect()
}

fn alternatives(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" or ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_they_are_shown() {
        for (text, bytes) in [("512", 512), ("4K", 4096), ("3M", 3 << 20), ("10G", 10 << 30), ("2T", 2 << 40)] {
            assert_eq!((units::bytes(text), shown(bytes).as_str()), (Ok(bytes), text));
        }
        for text in ["", "G", "-1", "99999999999999999999", "99999999T"] {
            assert!(units::bytes(text).is_err(), "{text}");
        }
    }
}
