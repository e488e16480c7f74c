//! The records of replicas and hosts: what their processes publish while they run.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_arbiter::Claim;
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::status::{Role, VolumeStatus};
use lockstep_image::roots::RootId;
use lockstep_replication::phase::Phase;
use lockstep_spec::document::Document;
use serde::{Deserialize, Serialize};

use crate::local_system::process::Process;

/// A replica: a process that runs or protects a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Replica {
    /// Version of the record.
    pub version: u32,
    /// The VM's name.
    pub vm: String,
    /// The host's name.
    pub host: String,
    /// The process.
    pub process: Process,
    /// The replica's role.
    pub role: Role,
    /// The replica's phase.
    pub state: Phase,
    /// The newest generation that it knows.
    pub generation: u64,
    /// Whether the VM would survive the loss of the host that runs it, as far as this replica knows.
    pub protected: bool,
    /// Name of the other replica's host.
    pub peer: Option<String>,
    /// Console port, `HOST:PORT`.
    pub control: String,
    /// Logging channel, `HOST:PORT`.
    pub channel: String,
    /// The guest's memory, in MiB, once it is known.
    pub memory_mib: Option<u64>,
    /// The host's processor type.
    pub cpu: String,
    /// The program's version; empty in records of the first release.
    pub program: String,
    /// The volume of storage nodes that is the guest's disk. Only the replica that runs the VM tells it.
    pub volume: Option<VolumeStatus>,
    /// The root image that it was started with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<RootId>,
    /// The [features](lockstep_transport::features) of its program. Empty in records of release 0.8.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub features: String,
}

impl Replica {
    /// The replica's console port, at which no other VM is taken for it.
    pub fn port(&self) -> Port<'_> {
        Port::of(&self.vm, &self.control)
    }

    /// Whether the replica can never run the VM again: another process has won a later generation, and does not share
    /// it.
    pub fn is_beaten_by(&self, claim: &Claim) -> bool {
        let number = u64::from_str_radix(&self.process.number, 16);
        (1..claim.generation).contains(&self.generation) && number.is_ok_and(|number| !claim.names(number))
    }
}

/// A host whose agent runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// Version of the record.
    pub version: u32,
    /// The host's name.
    pub name: String,
    /// The agent's process.
    pub process: Process,
    /// The address of [the agent's port](crate::files), `HOST:PORT`. Agents of earlier releases have none.
    pub control: Option<String>,
    /// The host's addresses, for logging channels and consoles.
    pub addresses: Vec<String>,
    /// Total memory for guests on the host, in MiB.
    pub capacity_mib: u64,
    /// Memory that guests use on the host, in MiB.
    pub used_mib: u64,
    /// The host's processor type. Both hosts of a pair must have the same model.
    pub cpu: String,
    /// The most that `--cpu` can ask for there. Empty for an agent of a release without that option.
    pub instruction_sets: String,
    /// Labels that its owner has given it, for placement.
    pub labels: BTreeMap<String, String>,
    /// The program's version.
    pub program: String,
    /// Whether the agent connects guests' network cards to a bridge.
    pub bridge: bool,
    /// Whether the agent moves routed addresses to its host. `None`: it is of a release that has neither those nor
    /// user-mode networking.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routes: Option<bool>,
    /// Why clients do not reach a VM through this host: a port is in use, or the route's command fails. By VM.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unreachable: BTreeMap<String, String>,
    /// Whether the host's uplink to the network of the guests' clients works, as far as the host can see. `None`: the
    /// agent does not check.
    pub uplink: Option<bool>,
    /// Grows when the agent sees that its host was taken for lost. This shows that the host is alive.
    pub beat: u64,
    /// VMs that have a process on the host.
    #[serde(rename = "sides")]
    pub replicas: Vec<String>,
    /// How many replicas the host starts at once. `None`: its agent is of a release that starts all at once, and that
    /// does not read `starting`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_slots: Option<u32>,
    /// VMs whose replica on the host waits for a slot, or has one. The agents do not give these up as late.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub starting: BTreeSet<String>,
    /// Failed starts, by VM.
    pub failed: BTreeMap<String, Failure>,
    /// Guests that ended on the host, by themselves or on an operator's request, by VM. An end is listed until the
    /// VM's placement has it.
    pub ended: BTreeMap<String, GuestEnd>,
    /// VMs that have no process on the host, with the number of the placement that asked. Nothing was started for them
    /// since.
    pub without: BTreeMap<String, u64>,
}

/// A replica that the host was asked to start and could not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failure {
    /// The number of the placement that asked.
    pub number: u64,
    /// The reason, as text.
    pub text: String,
}

/// A guest that has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestEnd {
    /// The generation after which the guest had been booted, from the placement when the replica was started.
    pub boot: Option<u64>,
    /// How it ended, as text.
    pub text: String,
    /// Whether the guest failed although nobody had asked it to end.
    pub crashed: bool,
    /// Whether the guest ended with status 0 although nobody had asked it to end.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub exited: bool,
}

/// A document that a process publishes while it runs.
pub trait Record: Document {
    /// The process that it belongs to.
    fn process(&self) -> &Process;
}

impl Document for Replica {
    fn version(&self) -> u32 {
        self.version
    }
}

impl Record for Replica {
    fn process(&self) -> &Process {
        &self.process
    }
}

impl Document for Host {
    fn version(&self) -> u32 {
        self.version
    }
}

impl Record for Host {
    fn process(&self) -> &Process {
        &self.process
    }
}

#[cfg(test)]
mod tests {
    use lockstep_spec::document::{MAX_BYTES, RecordError, VERSION};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_record_survives_and_later_versions_may_add_to_it() {
        let replica =
            Replica { version: VERSION, vm: "vm".into(), role: Role::Primary, generation: 3, ..Replica::default() };
        assert_eq!(Replica::from_bytes(&replica.to_bytes()).unwrap(), replica);
        let read = Replica::from_bytes(
            br#"{"version":1,"vm":"vm","role":"backup","colour":"red","process":{"number":"7","x":1}}"#,
        );
        let read = read.unwrap();
        assert_eq!((read.role, read.process.number.as_str(), read.memory_mib), (Role::Backup, "7", None));
        // A state that this program does not know is read as unknown.
        let read = Replica::from_bytes(br#"{"version":1,"vm":"vm","role":"backup","state":"hovering"}"#).unwrap();
        assert_eq!(read.state, Phase::Unknown);
        let host = Host { version: VERSION, labels: [("rack".into(), "1".into())].into(), ..Host::default() };
        assert_eq!(Host::from_bytes(&host.to_bytes()).unwrap(), host);
    }

    #[test]
    fn what_cannot_be_understood_is_refused() {
        assert!(matches!(Replica::from_bytes(br#"{"version":2}"#), Err(RecordError::Version(2))));
        assert!(matches!(Replica::from_bytes(b"{}"), Err(RecordError::Version(0))));
        assert!(matches!(Replica::from_bytes(b"7"), Err(RecordError::Json(_))));
        assert!(matches!(Replica::from_bytes(&vec![b' '; MAX_BYTES + 1]), Err(RecordError::Long)));
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_record_or_a_named_error(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = (Replica::from_bytes(&bytes).is_ok(), Host::from_bytes(&bytes).is_ok());
        }
    }
}
