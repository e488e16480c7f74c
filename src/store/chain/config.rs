//! The record that says which nodes keep a volume, and in which order. Only the arbiter changes it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The number of a storage node.
pub type NodeId = u64;

/// A node's place in the chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// The epoch in which it was added. It tells this membership from earlier ones of the same node.
    pub since: u64,
    /// Whether it has the whole volume. Only the last member can lack something: it copies from the one before it.
    pub complete: bool,
}

/// The chain of a volume. The arbiter's register holds it: the generation is the epoch, and the text is
/// [`fmt::Display`]'s.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Config {
    /// Counts the changes, from 1. 0: no chain is known.
    pub epoch: u64,
    /// The members, the head first.
    pub members: Vec<Member>,
    /// The size of the volume, in blocks, if it has grown; 0: it is as it was created.
    #[serde(default)]
    pub blocks: u64,
}

impl Config {
    /// The member that is this node.
    pub fn member(&self, node: NodeId) -> Option<Member> {
        self.members.iter().copied().find(|member| member.node == node)
    }

    /// The node that takes the writes.
    pub fn head(&self) -> Option<NodeId> {
        self.members.first().map(|member| member.node)
    }

    /// The node that knows which records are committed: the last one that has the whole volume.
    pub fn tail(&self) -> Option<NodeId> {
        self.members.iter().rfind(|member| member.complete).map(|member| member.node)
    }

    /// The node from which this one gets its records.
    pub(crate) fn predecessor(&self, node: NodeId) -> Option<NodeId> {
        let index = self.members.iter().position(|member| member.node == node)?;
        index.checked_sub(1).map(|before| self.members[before].node)
    }

    /// The node to which this one passes its records.
    pub fn successor(&self, node: NodeId) -> Option<NodeId> {
        let index = self.members.iter().position(|member| member.node == node)?;
        self.members.get(index + 1).map(|member| member.node)
    }

    /// How many members have the whole volume.
    pub fn copies(&self) -> usize {
        self.members.iter().filter(|member| member.complete).count()
    }

    /// The next chain when the disk of this node is lost. `None`: the chain does not count on it.
    ///
    /// If no other member has the volume, the node stays as the only member, and is not complete. No manager starts the
    /// volume from an empty disk then.
    pub fn without_disk(&self, node: NodeId) -> Option<Config> {
        let lost = self.member(node)?;
        let mut members: Vec<Member> = self.members.iter().copied().filter(|member| *member != lost).collect();
        if !members.iter().any(|member| member.complete) {
            members = vec![Member { complete: false, ..lost }];
        }
        Some(Config { epoch: self.epoch + 1, members, blocks: self.blocks })
    }

    /// All members but this node.
    pub fn others(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        self.members.iter().map(|member| member.node).filter(move |other| *other != node)
    }
}

/// For example `3@1 4@7 1@9?`: nodes 3, 4 and 1, with the epochs in which they were added. Node 1 still copies.
impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, Member { node, since, complete }) in self.members.iter().enumerate() {
            let (space, copies) = (if index > 0 { " " } else { "" }, if *complete { "" } else { "?" });
            write!(f, "{space}{node}@{since}{copies}")?;
        }
        Ok(())
    }
}

/// A register holds a text that is no chain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a chain of nodes")]
pub struct ConfigError(String);

impl Config {
    /// Reads what the arbiter's register holds.
    pub fn parse(epoch: u64, text: &str) -> Result<Config, ConfigError> {
        let member = |word: &str| {
            let complete = !word.ends_with('?');
            let (node, since) = word.trim_end_matches('?').split_once('@')?;
            Some(Member { node: node.parse().ok()?, since: since.parse().ok()?, complete })
        };
        let members: Option<Vec<Member>> = text.split_whitespace().map(member).collect();
        members.map(|members| Config { epoch, members, blocks: 0 }).ok_or_else(|| ConfigError(text.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_register_holds_a_chain_as_text() {
        let text = "3@1 4@7 1@9?";
        let config = Config::parse(9, text).unwrap();
        assert_eq!((config.to_string().as_str(), config.head(), config.tail()), (text, Some(3), Some(4)));
        assert_eq!((config.successor(4), config.predecessor(3)), (Some(1), None));
        for bad in ["3", "3@", "x@1", "3@1??x"] {
            assert_eq!(Config::parse(9, bad), Err(ConfigError(bad.into())));
        }
    }
}
