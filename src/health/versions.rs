//! Finds out which version of lockstep each process of a cluster runs.

use std::time::Duration;

use lockstep_cluster::state::View;
use lockstep_store::catalogue::Catalogue;
use lockstep_store::link;
use lockstep_store::wire::Caller;
use lockstep_transport::Service;
use lockstep_transport::features::{Lack, check_release};
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long a process may take to answer.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// The most bytes that are read of the answer to a four-letter word.
const MAX_ANSWER: u64 = 16 << 20;

/// A kind of process, in the order of an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// `lockstep arbiter`.
    Arbiter,
    /// `lockstep agent`.
    Agent,
    /// `lockstep store`.
    Store,
    /// A replica that protects a VM, or waits.
    #[serde(rename = "backup")]
    Standby,
    /// A replica that runs a VM.
    Primary,
}

impl Kind {
    /// What tables and messages call such a process.
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Arbiter => "arbiter",
            Kind::Agent => "agent",
            Kind::Store => "store",
            Kind::Standby => "standby",
            Kind::Primary => "primary",
        }
    }
}

/// A process and its version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ProcessVersion {
    /// What it is.
    pub kind: Kind,
    /// The VM of a replica, or the number of a storage node.
    pub name: Option<String>,
    /// The name of its host, or its address.
    pub host: String,
    /// The process's version. `None`: it does not answer.
    pub version: Option<String>,
}

impl ProcessVersion {
    /// The number of its release, such as `0.8`. `None`: it does not answer, or its version has an unknown form.
    pub fn release(&self) -> Option<&str> {
        let version = self.version.as_deref()?;
        let number = version.split_once('+').map_or(version, |(number, _build)| number);
        number.rsplit_once('.').map(|(release, _patch)| release)
    }

    /// Fails if it is of a release before 0.8.
    pub fn check_release(&self) -> Result<(), Lack> {
        let role = match self.kind {
            Kind::Store => "storage node",
            Kind::Standby | Kind::Primary => "replica",
            Kind::Arbiter | Kind::Agent => self.kind.as_str(),
        };
        check_release(self.version.as_deref().unwrap_or_default(), role, &self.host)
    }
}

/// The agents and replicas in the cluster's records.
pub fn of_records(view: &View) -> Vec<ProcessVersion> {
    let listed = |kind, name: Option<&String>, host: &String, program: &str| ProcessVersion {
        kind,
        name: name.cloned(),
        host: host.clone(),
        version: Some(program.into()),
    };
    let agents = view.hosts.values().filter_map(|host| host.record.as_ref());
    let mut all: Vec<_> = agents.map(|agent| listed(Kind::Agent, None, &agent.name, &agent.program)).collect();
    for (name, vm) in &view.vms {
        for replica in &vm.replicas {
            let kind = if vm.runner() == Some(replica) { Kind::Primary } else { Kind::Standby };
            all.push(listed(kind, Some(name), &replica.host, &replica.program));
        }
    }
    all
}

/// Asks the arbiters at these addresses, and the storage nodes of the catalogue. Servers of ZooKeeper itself are left
/// out.
pub async fn of_servers(arbiters: Vec<String>, catalogue: &Catalogue) -> Vec<ProcessVersion> {
    let mut asked = JoinSet::new();
    for host in arbiters {
        asked.spawn(async move {
            let version = match four_letters(&host, "envi").await {
                Some(answer) => Some(answer.lines().find_map(|line| line.split_once("-lockstep-"))?.1.to_owned()),
                None => None,
            };
            Some(ProcessVersion { kind: Kind::Arbiter, name: None, host, version })
        });
    }
    for (number, node) in &catalogue.nodes {
        let (name, host) = (Some(number.to_string()), node.address.clone());
        asked.spawn(async move {
            let version =
                timeout(TIMEOUT, link::ask(Some(host.clone()), Caller::Version)).await.ok().and_then(Result::ok);
            Some(ProcessVersion { kind: Kind::Store, name, host, version })
        });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

/// An arbiter's answer to one of ZooKeeper's four-letter words.
pub async fn four_letters(address: &str, word: &str) -> Option<String> {
    let ask = async {
        let mut stream = lockstep_transport::connect(address, Service::ArbiterClients, TIMEOUT).await.ok()?;
        stream.write_all(word.as_bytes()).await.ok()?;
        let mut answer = String::new();
        stream.take(MAX_ANSWER).read_to_string(&mut answer).await.ok()?;
        Some(answer)
    };
    timeout(TIMEOUT, ask).await.ok()?
}
