//! Gives a cluster's only arbiter the newer records of a [mirror](super::mirror), if its disk is an earlier image.

use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use futures_util::future::join_all;
use lockstep_ensemble::member::{Address, MemberId};
use lockstep_ensemble::stored;
use lockstep_ensemble::tree::{Tree, path};
use lockstep_hypervisor::files::create_private_directory;
use lockstep_transport::roster::{self, ARBITER_PORT};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use tokio::task::spawn_blocking;

use super::local::{DATA, PEER_PORT, arbiter_directory};
use super::mirror::{Records, sole_arbiter};
use super::port;

/// If the member with this ID has the cluster's only arbiter, gives it the records of a mirror that are newer than its
/// own. The arbiter must not run.
pub async fn adopt_newer(id: &str) -> anyhow::Result<()> {
    let roster = roster::current().unwrap_or_default();
    let Some((_, number, address)) = sole_arbiter(&roster).filter(|(owner, ..)| *owner == id) else { return Ok(()) };
    let others = Vec::from_iter(roster.machines().filter(|(_, member, _)| member.id != id));
    if others.is_empty() {
        return Ok(());
    }
    let directory = PathBuf::from(arbiter_directory(number));
    // The arbiter reports damaged files itself.
    let Ok(Some(own)) = spawn_blocking(move || stored::read(&directory)).await? else { return Ok(()) };
    // The tree's last change has ended its sessions, and is not in the log. So no mirror has seen that number.
    let asked = others.iter().map(|(name, _, at)| async {
        let records = port::ask_for_records(*at, id, own.zxid()).await.ok()??;
        (records.cluster == roster.cluster).then_some((*name, records))
    });
    let newest = join_all(asked).await.into_iter().flatten().max_by_key(|(_, records)| records.zxid);
    let Some((name, records)) = newest else { return Ok(()) };
    let adopted = spawn_blocking(move || replace_arbiter(number, address, &records)).await?;
    adopted.with_context(|| format!("this host's disk is an earlier image, and cannot take the records of {name}"))?;
    note!("this host's disk is an earlier image: its arbiter goes on with the newer records of {name}");
    Ok(())
}

/// Replaces the directory of the arbiter with this number, in one step.
fn replace_arbiter(number: u32, address: IpAddr, records: &Records) -> anyhow::Result<()> {
    ensure!(records.nodes.keys().all(|at| path::is_valid(at)), "they have an invalid path");
    let nodes = records.nodes.iter().map(|(at, (data, version))| (at.as_str(), data.clone().into(), *version));
    let directory = PathBuf::from(arbiter_directory(number));
    let other = directory.with_extension("other");
    if other.exists() {
        fs::remove_dir_all(&other)?;
    }
    create_private_directory(&other)?;
    let member = MemberId { id: number, incarnation: getrandom::u64()? | 1 };
    let [peer, client] = [PEER_PORT, ARBITER_PORT].map(|port| SocketAddr::new(address, port).to_string());
    stored::create(&other, member, Address { peer, client }, &Tree::with_nodes(nodes, records.zxid))?;
    renameat2(AT_FDCWD, &other, AT_FDCWD, &directory, RenameFlags::RENAME_EXCHANGE)?;
    File::open(DATA)?.sync_all()?;
    Ok(fs::remove_dir_all(&other)?)
}
