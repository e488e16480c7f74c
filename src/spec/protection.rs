//! How a VM is protected: the quorum of its log, and which methods, logs and disks go together.

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::catalogue;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::disk::spec::{DiskSpec, Mode};
use lockstep_hypervisor::host::machine_log::NewLog;
use lockstep_replication::{Method, ReleaseOn};
use lockstep_store::catalogue::Known;
use serde::{Deserialize, Serialize};

use crate::as_text;

/// A log that storage nodes keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineLog {
    /// How many of them keep it.
    #[serde(with = "as_text::one")]
    pub quorum: Quorum,
    /// What the VM's outputs wait for.
    #[serde(with = "as_text::one")]
    pub release_on: ReleaseOn,
}

impl MachineLog {
    /// What outputs wait for unless the user says otherwise.
    pub const RELEASE_ON: ReleaseOn = ReleaseOn::Both;

    /// One with this quorum.
    pub fn new(quorum: Quorum) -> Self {
        MachineLog { quorum, release_on: Self::RELEASE_ON }
    }
}

/// A quorum of storage nodes. It is written as `2/3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorum {
    write: usize,
    nodes: usize,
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
    /// The smallest one that survives the loss of a node.
    pub(crate) const TWO_OF_THREE: Quorum = Quorum { write: 2, nodes: 3 };

    /// The quorum for a VM in a cluster of so many hosts, each with a storage node. `None`: a log would not survive the
    /// loss of a host, or the VM cannot have one.
    pub fn default_for(hosts: usize, method: Method, disk: Option<&DiskSpec>) -> Option<Self> {
        check(method, Some(ReleaseOn::Both), disk).ok()?;
        match hosts {
            0..3 => None,
            3..5 => Some(Quorum::TWO_OF_THREE),
            5.. => Some(Quorum { write: 3, nodes: 5 }),
        }
    }

    /// The number of nodes that keep the log.
    pub fn nodes(self) -> usize {
        self.nodes
    }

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

/// A quorum, or `none` for a VM without a machine log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogChoice(pub Option<Quorum>);

impl std::str::FromStr for LogChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "none" => Ok(LogChoice(None)),
            _ => text.parse().map(|quorum| LogChoice(Some(quorum))).map_err(|why| format!("{why}; or `none`")),
        }
    }
}

/// Checks that the method, the log (what outputs wait for) and the disk go together.
pub fn check(method: Method, log: Option<ReleaseOn>, disk: Option<&DiskSpec>) -> anyhow::Result<()> {
    let is_own = disk.is_some_and(|disk| disk.mode == Mode::Separate || disk.backup_reads);
    let replays = [(log.is_some(), "--log-quorum"), (is_own, "a --disk with mode=separate or reads=backup")];
    if let Some((_, option)) = replays.iter().find(|(is_given, _)| *is_given && method != Method::Replay) {
        bail!("{option} needs a standby that replays the log: use it without --protect {method}");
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
