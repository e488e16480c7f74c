//! What `lockstep primary`, `protect` and `restore` have in common: how a VM is protected.

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::catalogue;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::disk::spec::{DiskSpec, Mode};
use lockstep_hypervisor::host::machine_log::NewLog;
use lockstep_replication::{Method, ReleaseOn};
use lockstep_store::catalogue::Known;

/// What the outputs of a VM wait for, if storage nodes keep its log.
#[derive(Clone, Debug, clap::Args)]
pub struct ReleaseArgs {
    /// What an output waits for if storage nodes keep the VM's log: `backup`, `quorum` (of the nodes) or, by default,
    /// `both`
    ///
    /// With `backup`, a VM that is restored from its log may lack its last moments. This is not possible with a disk,
    /// which could be newer than the VM.
    #[arg(long, value_name = "WHAT")]
    release_on: Option<ReleaseOn>,
}

impl ReleaseArgs {
    /// What an output waits for.
    pub fn release_on(&self) -> ReleaseOn {
        self.release_on.unwrap_or(ReleaseOn::Both)
    }

    /// The same, if the option was given.
    pub fn given(&self) -> Option<ReleaseOn> {
        self.release_on
    }
}

/// A quorum of storage nodes. It is written as `2/3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorum {
    write: usize,
    pub(in crate::cli) nodes: usize,
}

impl std::str::FromStr for Quorum {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers = text.split_once('/').and_then(|(write, nodes)| Some((write.parse().ok()?, nodes.parse().ok()?)));
        match numbers {
            Some((write, nodes)) if write <= nodes && write > nodes / 2 => Ok(Quorum { write, nodes }),
            Some(_) => Err("a quorum is more than half of the nodes: 2/3, 3/5 or 4/6, for example".into()),
            None => {
                Err("this must be two numbers, such as 2/3: the size of the quorum, and the number of nodes".into())
            }
        }
    }
}

impl std::fmt::Display for Quorum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.write, self.nodes)
    }
}

impl Quorum {
    /// The log for the VM `name`, which boots. Fails if the VM has a log already, unless it is to be replaced.
    pub async fn new_log(self, name: &str, arbiter: &ArbiterUri, replace: bool) -> anyhow::Result<NewLog> {
        let known =
            Known::read(catalogue::open(arbiter)?).await.context("cannot find the storage nodes (--arbiter)")?;
        let newest = known.newest();
        let nodes = newest.catalogue.nodes.len();
        if nodes < self.nodes {
            // The arbiter has not been asked for the VM yet, so it can still boot when there are enough.
            bail!(
                "{} storage nodes are to keep the log, and there are {nodes}: start `lockstep store` on more hosts",
                self.nodes
            );
        }
        let held = newest.catalogue.logs.get(name);
        if held.is_some_and(|log| !log.has_ended) && !replace {
            bail!(
                "`{name}` did not end: `lockstep restore {name}` starts it as it was, from its log. To boot it anew and \
                 delete that log, add --replace"
            );
        }
        Ok(NewLog { write_quorum: self.write, nodes: self.nodes, replaces: held.map(|log| log.number) })
    }
}

/// The `--log-quorum` for a VM in a cluster of so many hosts, each with a storage node. `None`: a log would not survive
/// the loss of a host, or the VM cannot have one.
pub fn default_quorum(hosts: usize, method: Method, disk: Option<&str>) -> Option<&'static str> {
    let disk = disk.and_then(|disk| disk.parse().ok());
    check(method, Some(ReleaseOn::Both), disk.as_ref()).ok()?;
    match hosts {
        0..3 => None,
        3..5 => Some("2/3"),
        5.. => Some("3/5"),
    }
}

/// Checks that the method, the log (what outputs wait for) and the disk go together.
pub fn check(method: Method, log: Option<ReleaseOn>, disk: Option<&DiskSpec>) -> anyhow::Result<()> {
    let is_own = disk.is_some_and(|disk| disk.mode == Mode::Separate || disk.backup_reads);
    let replays = [(log.is_some(), "--log-quorum"), (is_own, "a --disk with mode=separate or reads=backup")];
    if let Some((_, option)) = replays.iter().find(|(is_given, _)| *is_given && method != Method::Replay) {
        bail!("{option} needs a backup that replays the log: use it without --protect {method}");
    }
    ensure!(
        log.is_none() || !is_own,
        "--log-quorum needs a shared disk whose reads are in the log: without mode=separate and reads=backup"
    );
    ensure!(
        log != Some(ReleaseOn::Backup) || disk.is_none(),
        "--release-on backup: the disk could be newer than the VM when all its hosts are lost"
    );
    Ok(())
}

/// Parses `--protect`, whose time may have a unit.
pub fn method(text: &str) -> Result<Method, &'static str> {
    let in_ms = text.strip_prefix("checkpoint=").and_then(|time| super::units::milliseconds(time).ok());
    in_ms.map_or_else(|| text.parse(), |ms| format!("checkpoint={ms}").parse())
}
