//! The machine's log on storage nodes, as the host that writes it sees it.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The machine log; [`crate::host::machine_log::HostLog::status`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogStatus {
    /// Entries so far.
    pub entries: u64,
    /// The first so many are durable.
    pub durable_entries: u64,
    /// An entry is durable when so many nodes have it.
    pub write_quorum: usize,
    /// The nodes that keep the log.
    pub nodes: Vec<LogNodeStatus>,
}

/// A node that keeps the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogNodeStatus {
    /// The number of the storage node. `None`: it was removed, or has lost its disk.
    pub node: Option<u64>,
    /// Where it is, `HOST:PORT`.
    pub address: Option<String>,
    /// Whether it answers.
    pub is_reachable: bool,
    /// It has the first so many entries, without those that a snapshot covers. `None`: it has not said so yet.
    pub entries: Option<u64>,
    /// Whether its disk is full.
    pub is_full: bool,
    /// What becomes of it.
    pub part: LogNodePart,
}

/// Whether a node stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogNodePart {
    /// It keeps the log.
    #[default]
    Keeps,
    /// It replaces another one, and gets what it lacks.
    Joins,
    /// It is being replaced.
    Leaves,
}

impl LogStatus {
    /// How many nodes answer, of how many.
    pub fn reachable(&self) -> String {
        format!("{} of {}", self.nodes.iter().filter(|node| node.is_reachable).count(), self.nodes.len())
    }
}

impl fmt::Display for LogStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LogStatus { entries, durable_entries, write_quorum, .. } = self;
        let reachable = self.reachable();
        write!(f, "{entries} entries, {durable_entries} durable ({write_quorum} nodes needed, {reachable} answer)")
    }
}

impl LogNodeStatus {
    /// What the node is called.
    pub fn name(&self) -> String {
        self.node.map_or_else(|| "  lost node".into(), |node| format!("  node {node}"))
    }
}

impl fmt::Display for LogNodeStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.entries.map_or_else(|| "-".into(), |entries| entries.to_string());
        write!(f, "{}, {entries} entries", self.address.as_deref().unwrap_or("-"))?;
        f.write_str(if self.is_reachable { "" } else { ", UNREACHABLE" })?;
        f.write_str(if self.is_full { ", DISK FULL" } else { "" })?;
        f.write_str(match self.part {
            LogNodePart::Keeps => "",
            LogNodePart::Joins => ", joins",
            LogNodePart::Leaves => ", leaves",
        })
    }
}
