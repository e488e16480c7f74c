//! Creates and deletes volumes, on storage nodes or as [files](Local) of this user. The guest makes their file systems.

mod delete;
pub mod growth;
pub mod histories;
mod local;
pub mod owners;
pub mod replace;

use std::time::Duration;

use anyhow::{Context, ensure};
pub use delete::delete;
pub use local::Local;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_spec::mounts::NamedVolume;
use lockstep_store::catalogue::{Known, NodeRecord, SizedBy};
use lockstep_store::growth::INITIAL_BYTES;
use lockstep_store::link;
pub use lockstep_store::link::NODE_TIMEOUT;
pub use lockstep_store::placement::{COPIES, health_of, least_used, unreachable};
use lockstep_store::wire::NodeState;
use tokio::time::{sleep, timeout};

pub use self::local::data_directory;
pub use self::replace::{replace, staged_name};

/// How long the nodes of a new volume may take to form its chain before this is reported.
pub const CHAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two polls at what the nodes do.
pub const POLL_PAUSE: Duration = Duration::from_millis(100);

/// The state of a node. `None`: it does not answer.
pub async fn state_of(node: &NodeRecord) -> Option<NodeState> {
    timeout(NODE_TIMEOUT, link::state_of(node)).await.ok()?
}

/// Waits until all nodes of a new volume have it, or says that some do not.
pub async fn wait_for_chain(known: &Known, name: &str) -> anyhow::Result<()> {
    wait_for_chains(known, vec![name.into()]).await
}

/// Like `wait_for_chain`, for several volumes. The timeout begins anew with each one that is complete.
async fn wait_for_chains(known: &Known, mut names: Vec<String>) -> anyhow::Result<()> {
    while !names.is_empty() {
        let progress = async {
            loop {
                let (newest, mut left) = (known.newest(), Vec::new());
                for name in &names {
                    let volume = newest.catalogue.volume(name)?;
                    left.extend((volume.chain.copies() != volume.nodes.len()).then(|| name.clone()));
                }
                if left.len() < names.len() {
                    return anyhow::Ok(left);
                }
                sleep(POLL_PAUSE).await;
                known.renew().await?;
            }
        };
        let Ok(left) = timeout(CHAIN_TIMEOUT, progress).await else { break };
        names = left?;
    }
    for name in names {
        note!("some nodes of `{name}` have not joined its chain yet (see lockstep volume status {name})");
    }
    Ok(())
}

/// Creates those of the volumes that the storage nodes lack, and enlarges those that are smaller than they ask for.
pub async fn provide_replicated(arbiter: &ArbiterUri, volumes: &[NamedVolume]) -> anyhow::Result<()> {
    wait_for_copies(arbiter, order_replicated(arbiter, volumes).await?).await
}

/// The second half of [`provide_replicated`]: waits for the copies of these volumes.
pub async fn wait_for_copies(arbiter: &ArbiterUri, names: Vec<String>) -> anyhow::Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    wait_for_chains(&Known::read(lockstep_arbiter::catalogue::open(arbiter)?).await?, names).await
}

/// The first half: changes the catalogue. Returns the volumes whose copies a VM must wait for.
pub(super) async fn order_replicated(arbiter: &ArbiterUri, volumes: &[NamedVolume]) -> anyhow::Result<Vec<String>> {
    if volumes.is_empty() {
        return Ok(Vec::new());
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
                    catalogue.create(name, size.unwrap_or(INITIAL_BYTES), &nodes)?;
                    created.push((name.clone(), nodes.len()));
                }
            }
            if size.is_some() {
                catalogue.sized.entry(name.clone()).or_insert(SizedBy::Mount);
            }
        }
        Ok(created)
    });
    for (name, copies) in created.await? {
        match copies {
            1 => note!("created the volume `{name}`. There is one storage node: the volume is lost with its disk"),
            _ => note!("created the volume `{name}` on {copies} storage nodes"),
        }
    }
    // Hosts may just have joined. Until one of them has a copy, the VM would not survive the loss of the first.
    let lacks_copies = |name: &String| {
        catalogue.volumes.get(name).is_none_or(|volume| volume.chain.copies() < volume.nodes.len().min(2))
    };
    Ok(volumes.iter().map(|volume| volume.name.clone()).filter(lacks_copies).collect())
}
