//! The inputs and effects of an agent.
#![allow(missing_docs, reason = "a variant's comment covers its fields")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::Claim;
use lockstep_cluster::local_system::process::Process;
use lockstep_cluster::records::Host;
use lockstep_cluster::scheduling::scheduler::Place;
use lockstep_cluster::state::View;
use lockstep_cluster::state::watcher::Seen;
use lockstep_hypervisor::control::commands::{PATIENCE, SWITCH_PATIENCE};
use lockstep_hypervisor::status::PairStatus;
use lockstep_spec::VmSpec;

use super::host_state::Health;
use crate::reconciler::{Here, Origin};

/// What happens to an agent.
pub enum Input {
    /// Something has changed, or some time has passed.
    Sample(Sample),
    /// The reply to the last effect.
    Reply(Reply),
    /// The outcome of [`Effect::Ask`]: the text with which the replica has accepted, or why it has not.
    Answered { request: Request, answer: Result<String, String> },
    /// The host begins to shut down.
    ShutDown(Departure),
    /// The outcome of [`Effect::Probe`].
    Probed { voter: String, answers: bool },
    /// [`Effect::Flush`] is over, successfully or not.
    Flushed { vm: String },
}

/// The state of the world.
pub struct Sample {
    /// The cluster, without the records of this host's processes that have ended; or why it cannot be read.
    pub cluster: Result<Seen, String>,
    /// Whether the host's uplink works. `None`: nobody checks.
    pub uplink: Option<bool>,
    /// Whether a replica runs that an agent of this host has started.
    pub runs_replicas: bool,
}

/// How a host shuts down.
pub enum Departure {
    /// The host returns at once, or no arbiter of a roster ends with it.
    Harmless,
    /// The host stays off. These machines have a vote among the arbiters.
    PowerOff { voters: Vec<String> },
}

/// The reply to an effect.
pub enum Reply {
    /// To [`Effect::Survey`].
    Survey(Box<Survey>),
    /// To [`Effect::Prepare`], [`Effect::Place`] and [`Effect::Confirm`]: whether a majority has accepted.
    Committed(bool),
    /// To [`Effect::AskNeeds`], by VM: the answers of the replicas that have answered.
    Needs(BTreeMap<String, PairStatus>),
    /// To [`Effect::FindRoot`].
    Root(Root),
    /// To [`Effect::Start`]: the process ID, or why there is no process.
    Started(Result<u32, String>),
    /// To [`Effect::CheckListens`].
    Listens(bool),
}

/// The state of this host.
#[derive(Default)]
pub struct Survey {
    pub here: Here,
    pub health: Health,
    /// Why clients do not reach a VM through this host, by VM.
    pub unreachable: BTreeMap<String, String>,
    /// The runnable threads for each of its processors.
    pub load: u64,
}

/// The root image for a replica.
pub enum Root {
    /// The root image's path. `None`: the guest has none, or the replica must find it.
    Ready(Option<PathBuf>),
    /// The root image is being fetched.
    Coming,
    /// The root image cannot be had, for this reason.
    Missing(String),
}

/// What an agent does.
pub enum Effect {
    /// Tell the operator.
    Note(String),
    /// Publish this record of the host, from now on.
    Publish(Box<Host>),
    /// End with an error: the agent with this process ID has the host's name.
    GiveUp { rival: u32 },
    /// Read all of the cluster's state again.
    Renew,
    /// Let the host's images, routes and ports follow this view, and report on the host. The effects up to the next
    /// look refer to this view.
    Survey(Arc<View>),
    /// Create the parent nodes for later writes.
    Prepare,
    /// Ask the replicas at these console ports, all at once, what their guests need of other hosts. The keys are the VMs.
    AskNeeds(BTreeMap<String, String>),
    /// Write a placement, if the reservations of its new hosts still have these versions.
    Place { place: Box<Place>, reservations: BTreeMap<String, Option<i32>> },
    /// Write the event of a VM that was lost, because none of its own processes is left to do so.
    ReportLoss { vm: String, holder: Claim, reason: String },
    /// Ask a majority whether the VM's placement still has this version.
    Confirm { vm: String, version: i32 },
    /// Send a request to a replica, in the background.
    Ask(Request),
    /// Kill a replica that can never run its VM again.
    Kill { vm: String, process: Process },
    /// Send a replica SIGTERM.
    Terminate(Process),
    /// Look for the root image of a new replica.
    FindRoot(Box<Start>),
    /// Start a replica.
    Start(Box<Start>),
    /// Record that a replica cannot start.
    Fail { slot: Slot, reason: String },
    /// Find out whether a primary would understand [`Effect::StartAlone`].
    CheckListens(Process),
    /// Tell a primary to start its guest without a standby.
    StartAlone(Process),
    /// Find out in the background whether the arbiter of a machine accepts a connection.
    Probe { voter: String },
    /// Have the guest of the replica at this console port flush its cache, in the background.
    Flush { vm: String, control: String },
    /// Send SIGTERM to all replicas of this host.
    EndReplicas,
    /// Take the storage node out of its chains, and end. The arbiters have not answered for this time.
    LeaveChains { silent_for: Duration },
}

/// A request to a replica.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Request {
    pub vm: String,
    /// The replica's console port.
    pub control: String,
    pub demand: Demand,
}

/// What a replica is asked to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Demand {
    Leave,
    Switch,
}

impl Demand {
    /// The time limit for its answer.
    pub fn timeout(self) -> Duration {
        match self {
            Demand::Leave => PATIENCE,
            Demand::Switch => SWITCH_PATIENCE,
        }
    }
}

/// The task that a placement gives to this host.
#[derive(Clone)]
pub struct Slot {
    pub vm: String,
    /// The placement's number.
    pub number: u64,
    /// The placement's `boot` value.
    pub boot: Option<u64>,
}

/// A replica that is to be started.
#[derive(Clone)]
pub struct Start {
    pub slot: Slot,
    pub origin: Origin,
    pub spec: VmSpec,
    /// Whether a guest that boots does not wait for a standby.
    pub is_alone: bool,
    /// Whether the host that has run the VM last executes guests in another way. `None`: the agent has not seen it.
    pub follows_other_cpu: Option<bool>,
}
