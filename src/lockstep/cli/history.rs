//! `lockstep history`, and copies of a VM as it was at an earlier moment (`lockstep restore --at`).

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, ensure};
use lockstep_hypervisor::execution::captures::When;
use lockstep_hypervisor::host::machine_log::stream;
use lockstep_hypervisor::process::runtime;
use lockstep_store::machine_log::archive::{Archive, ArchiveError};
use lockstep_store::machine_log::client::LogAccess;
use lockstep_store::machine_log::snapshots::{ArchivedSnapshot, SnapshotRecord};
use lockstep_store::machine_log::writer::Settings;
use serde_json::json;
use tempfile::NamedTempFile;

use super::replay::{replay_to, until_signal};
use super::tables::Table;
use super::volume::{CatalogueArgs, shown};

/// List how far back a VM can be restored (`lockstep restore VM --at …`).
///
/// Each line is a snapshot, on the storage nodes or in their archive (`lockstep store --archive`). Any moment after the
/// first one is possible, unless the VM has a disk.
///
/// Storage nodes must have the VM's log (`lockstep primary --log-quorum`).
#[derive(Clone, Debug, clap::Args)]
pub struct HistoryArgs {
    /// Name of the VM
    #[arg(value_name = "VM")]
    name: String,
    #[command(flatten)]
    catalogue: CatalogueArgs,
    /// Print one JSON object per line, for programs
    #[arg(long)]
    json: bool,
    /// Delete the VM's log and all its snapshots. No host may run the VM any more: it could not go on
    #[arg(long, conflicts_with = "json")]
    delete: bool,
}

/// A snapshot of a VM, and where it is.
struct Past {
    record: SnapshotRecord,
    place: Place,
}

enum Place {
    Nodes(LogAccess),
    Archive(Archive, ArchivedSnapshot),
}

/// The snapshots of a VM, oldest first.
async fn find(catalogue: &CatalogueArgs, name: &str) -> anyhow::Result<Vec<Past>> {
    let known = catalogue.read().await?;
    let newest = known.newest();
    let archives: BTreeSet<&String> = newest.catalogue.nodes.values().flat_map(|node| &node.archive).collect();
    let mut found = Vec::new();
    for url in archives {
        match archived(url, name).await {
            Ok(snapshots) => found.extend(snapshots),
            // What the nodes have can be used without it.
            Err(error) => note!("{url}: {:#}", anyhow::Error::new(error)),
        }
    }
    if let Some(log) = LogAccess::open(&known, name, Settings::default()) {
        let held = log.snapshots().await?;
        // A snapshot is archived before the nodes delete it.
        let is_held = |archived: &ArchivedSnapshot| {
            archived.log == log.log && held.iter().any(|record| record.entry == archived.file.record.entry)
        };
        found.retain(|past| !matches!(&past.place, Place::Archive(_, archived) if is_held(archived)));
        found.extend(held.iter().map(|record| Past { record: *record, place: Place::Nodes(log.clone()) }));
    } else {
        let what = "the storage nodes have no log of a VM";
        ensure!(!found.is_empty(), "{what} `{name}` (lockstep primary --log-quorum)");
    }
    Ok(found)
}

async fn archived(url: &str, name: &str) -> Result<Vec<Past>, ArchiveError> {
    let archive = Archive::open(url)?;
    let snapshots = archive.list(name).await?.into_iter();
    let past = |snapshot: ArchivedSnapshot| Past {
        record: snapshot.file.record,
        place: Place::Archive(archive.clone(), snapshot),
    };
    Ok(snapshots.map(past).collect())
}

fn date(wall_ns: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(wall_ns)).to_string()
}

/// Runs `lockstep history`.
pub fn run(args: HistoryArgs) -> anyhow::Result<ExitCode> {
    if args.delete {
        let name = args.name.clone();
        let delete = async {
            let known = args.catalogue.read().await?;
            anyhow::Ok(known.change(move |new| Ok(new.catalogue.delete_log(&name))).await?)
        };
        ensure!(runtime()?.block_on(delete)?, "the storage nodes have no log of a VM `{}`", args.name);
        return Ok(ExitCode::SUCCESS);
    }
    let snapshots = runtime()?.block_on(find(&args.catalogue, &args.name))?;
    let (mut table, mut lines) = (Table::new(["MOMENT", "ENTRY", "SIZE", "PLACE"]), String::new());
    for Past { record: SnapshotRecord { entry, wall_ns, bytes, .. }, place } in &snapshots {
        let archive = match place {
            Place::Nodes(_) => None,
            Place::Archive(archive, _) => Some(archive.url()),
        };
        let line = json!({ "moment": date(*wall_ns), "entry": entry, "bytes": bytes, "archive": archive });
        lines += &format!("{line}\n");
        table.row([date(*wall_ns), entry.to_string(), shown(*bytes), archive.unwrap_or("nodes").into()]);
    }
    super::print(&if args.json { lines } else { table.to_string() })?;
    Ok(ExitCode::SUCCESS)
}

/// The newest snapshot from which the machine reaches this moment by a replay.
fn before(snapshots: &[Past], when: When) -> Option<&Past> {
    let is_before = |past: &&Past| match when {
        When::Entry(number) => past.record.entry <= number,
        When::WallClock(ns) => past.record.wall_ns <= ns,
        // A snapshot does not say how long the guest had run.
        When::Clock(_) | When::Every { .. } => past.record.entry == 0,
    };
    snapshots.iter().rev().find(is_before)
}

/// Writes the state that the VM had at a moment to `to`, from its log.
pub fn make(catalogue: &CatalogueArgs, name: &str, when: When, to: &Path) -> anyhow::Result<()> {
    let watch = until_signal()?;
    // The log is received on other threads while this one replays it.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let file = NamedTempFile::new()?;
    let reader = runtime.block_on(async {
        let snapshots = find(catalogue, name).await?;
        let first = snapshots.first().map(|past| date(past.record.wall_ns)).unwrap_or_default();
        let Past { record, place } = before(&snapshots, when)
            .with_context(|| format!("the log of `{name}` begins later, at {first} (see lockstep history {name})"))?;
        anyhow::Ok(match place {
            Place::Nodes(log) => stream::open(log, record, file.path(), None).await?,
            Place::Archive(archive, snapshot) => stream::open_archived(archive, name, snapshot, file.path()).await?,
        })
    })?;
    ensure!(!reader.boot().needs_disk(), "`{name}` has a disk, and its contents of that moment are not known");
    let _fetching = lockstep_cluster::files::images::fetch_when_needed(&catalogue.arbiter, None)?;
    if let Some(id) = reader.boot().root {
        runtime.block_on(lockstep_cluster::files::images::open(&catalogue.arbiter, id, None))?;
    }
    replay_to(reader, when, to, &watch, |_| ())?;
    Ok(())
}
