//! `lockstep df`: shows what uses the space of a cluster's hosts, or of this computer.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Context;
use indicatif::HumanBytes;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::files::space::{self, Unknown};
use lockstep_cluster::state::reader::read_current;
use lockstep_hypervisor::process::runtime;
use lockstep_image::cache;
use lockstep_operations::volumes;
use lockstep_store::space::Kind;
use lockstep_store::space::usage::{FileSystemUsage, Tally, bytes_below};
use lockstep_transport::roster;
use serde_json::json;

use super::args::own_cluster::default_arbiter;
use super::tables::Table;

/// Show what uses the disk space of a cluster's hosts, or of this computer.
///
/// History, recordings, output and images each have a budget. They give way, oldest first, when they exceed it, and
/// when a file system has less free space than it must keep (`lockstep agent --keep-free`). RECLAIMABLE is what would
/// give way at once.
///
/// Without a cluster, this shows the user's own volumes, images and recordings.
#[derive(Clone, Debug, clap::Args)]
pub struct DfArgs {
    /// The arbiter of the cluster whose agents are asked: zk://HOST,…
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    arbiter: Option<ArbiterUri>,
    /// Show this user's files on this computer, even if it is in a cluster
    #[arg(long)]
    local: bool,
    /// Show the storage node with this directory, which was started by hand on this computer
    #[cfg(feature = "store")]
    #[arg(long, value_name = "DIR", conflicts_with = "local")]
    store: Option<std::path::PathBuf>,
    /// Print one JSON object per host, for programs
    #[arg(long)]
    json: bool,
}

type Hosts = BTreeMap<String, Result<Vec<FileSystemUsage>, Unknown>>;

/// Runs `lockstep df`.
pub fn run(args: DfArgs) -> anyhow::Result<ExitCode> {
    let hosts = find(&args)?;
    if args.json {
        let line = |(host, usage): (&String, &Result<_, Unknown>)| match usage {
            Ok(usage) => json!({ "host": host, "state": "up", "error": null, "file_systems": usage }),
            Err(why) => json!({ "host": host, "state": why.as_str(), "error": why.to_string(), "file_systems": [] }),
        };
        super::print(&hosts.iter().map(|host| format!("{}\n", line(host))).collect::<String>())?;
    } else if hosts.is_empty() {
        note!("no hosts are known to the arbiter");
    } else {
        super::print(&text(&hosts))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn find(args: &DfArgs) -> anyhow::Result<Hosts> {
    let here = |usage| anyhow::Ok([(nix::unistd::gethostname()?.to_string_lossy().into_owned(), Ok(usage))].into());
    #[cfg(feature = "store")]
    if let Some(data) = &args.store {
        return here(of_node(data).with_context(|| format!("cannot read {} (--store)", data.display()))?);
    }
    match args.arbiter.clone().or_else(default_arbiter).filter(|_| !args.local) {
        Some(arbiter) => runtime()?.block_on(of_cluster(arbiter)),
        None => here(of_user()?),
    }
}

async fn of_cluster(arbiter: ArbiterUri) -> anyhow::Result<Hosts> {
    let is_own = default_arbiter().is_some_and(|own| own.to_string() == arbiter.to_string());
    let mut hosts = space::of_hosts(&read_current(&arbiter).await?).await;
    // The records of a host disappear when it is down.
    let roster = roster::current().filter(|_| is_own).unwrap_or_default();
    for (name, member, _) in roster.machines() {
        let why = if member.kind == roster::Kind::Witness { Unknown::NoAgent } else { Unknown::Unreachable };
        hosts.entry(name.clone()).or_insert(Err(why));
    }
    Ok(hosts)
}

/// The files of `run` and `record`. Only the cache of images has a budget, and its pulled images stay.
fn of_user() -> anyhow::Result<Vec<FileSystemUsage>> {
    let (mut tally, volumes) = (Tally::default(), volumes::Local::open()?);
    tally.add(volumes.directory(), Kind::Volumes, bytes_below(volumes.directory()), 0)?;
    let recordings = lockstep_hypervisor::keeper::directory::default_parent().context("there is no home directory")?;
    tally.add(&recordings, Kind::Recordings, bytes_below(&recordings), 0)?;
    let images = cache::directory().context("there is no home directory")?;
    let (all, pulled) = (bytes_below(&images), bytes_below(&images.join("pulled")));
    tally.add(&images, Kind::Images, all, all.saturating_sub(pulled))?;
    Ok(without_limits(tally, |kind| kind != Kind::Images))
}

/// The files of a storage node. Only its process knows its limits.
#[cfg(feature = "store")]
fn of_node(data: &std::path::Path) -> anyhow::Result<Vec<FileSystemUsage>> {
    let mut tally = Tally::default();
    std::fs::read_dir(data)?;
    lockstep_store::machine_log::retention::count(data, &mut tally)?;
    Ok(without_limits(tally, |_| true))
}

/// The usage without a reserve, and without the budgets of some kinds.
fn without_limits(tally: Tally, lacks_budget: impl Fn(Kind) -> bool) -> Vec<FileSystemUsage> {
    let mut all = tally.finish();
    for disk in &mut all {
        disk.keep_free_bytes = None;
        disk.usage.iter_mut().filter(|row| lacks_budget(row.kind)).for_each(|row| row.budget_bytes = None);
    }
    all
}

/// A paragraph for each file system.
fn text(hosts: &Hosts) -> String {
    let size = |bytes| HumanBytes(bytes).to_string();
    let mut paragraphs = Vec::new();
    for (host, usage) in hosts {
        if let Err(why) = usage {
            paragraphs.push(format!("{host}: {why}\n"));
        }
        for disk in usage.iter().flatten() {
            let mut table = Table::new(["KIND", "USED", "RECLAIMABLE", "BUDGET"]);
            for row in &disk.usage {
                let is_disposable = row.budget_bytes.is_some() || row.reclaimable_bytes > 0;
                let reclaimable = is_disposable.then_some(row.reclaimable_bytes);
                let [reclaimable, budget] = [reclaimable, row.budget_bytes].map(|bytes| bytes.map_or("-".into(), size));
                table.row([row.kind.as_str().into(), size(row.used_bytes), reclaimable, budget]);
            }
            let (path, free, all) = (disk.path.escape_debug(), size(disk.free_bytes), size(disk.size_bytes));
            let kept =
                disk.keep_free_bytes.map(|bytes| format!(", and keeps {} free", size(bytes))).unwrap_or_default();
            paragraphs.push(format!("{host}: {path} has {free} free of {all}{kept}\n{table}"));
        }
    }
    paragraphs.join("\n")
}
