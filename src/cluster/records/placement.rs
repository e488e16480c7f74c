//! The placement of a VM: the hosts of its replicas, as the agents have agreed. It is written only by compare-and-set,
//! so if several agents try to change it at once, one succeeds.
//!
//! A placement does not decide which host may run the VM. The VM's register does, and the placement follows it.

use lockstep_machine::machine::run::PANIC_STATUS;
use lockstep_spec::document::{Document, UnknownFields, VERSION};
use lockstep_spec::{RestartPolicy, VmSpec};
use serde::{Deserialize, Serialize};

use crate::local_system::process::Process;

/// The hosts of a VM's replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    /// Version of the record.
    pub version: u32,
    /// Grows whenever a host gets another task. Hosts name it when they report failures and answers.
    pub number: u64,
    /// The guest may be booted only as the successor of this generation (0: of none). This permission ends with the
    /// first claim. `None`: the guest was booted by hand.
    pub boot: Option<u64>,
    /// The value of `boot` for the VM's first guest. It is not 0 if an earlier VM may have had the name.
    #[serde(skip_serializing_if = "is_zero")]
    pub created_after: u64,
    /// All hosts of the VM are lost, and `primary` is to restore it from its log, as the successor of this generation.
    /// This permission ends with the next claim. `None`: the VM has run since.
    pub restore: Option<u64>,
    /// The host that runs the VM, or is to boot or restore it.
    pub primary: Option<String>,
    /// The host that protects the VM, or is to protect it.
    #[serde(rename = "backup")]
    pub standby: Option<String>,
    /// Whether the standby has protected the VM at some time.
    pub protected: bool,
    /// An old standby, which protects the VM until `backup` can replace it.
    pub leaving: Option<String>,
    /// The hosts that an operator wants, until the replicas are there.
    pub wish: Option<Wish>,
    /// Hosts that are excluded for now.
    pub out: Vec<Out>,
    /// No host runs the VM. The hosts that may have run it are asked whether a process of it is left; until they
    /// answer, nothing is started.
    pub asked: bool,
    /// How the guest ended, if it has.
    pub ended: Option<String>,
    /// How many guests in a row have crashed, or were lost and booted again. If it is not 0, the one that has `ended`
    /// is among them.
    pub crashes: u32,
    /// Like `crashes`, for guests that have ended with status 0, although nobody had asked them to.
    pub exits: u32,
    /// How many times the agents have booted the VM again since an operator last did, or changed its guest.
    pub restarts: u32,
    /// The last generation that was lost with all its replicas. Each such loss is one event.
    pub lost: Option<u64>,
    /// Why the guest does not boot, when a host has failed at it repeatedly and no other one is left to try.
    pub boot_error: Option<String>,
    /// A message for the operator about the last change.
    pub note: Option<String>,
    /// What a later release has added to the record.
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

fn is_zero(generation: &u64) -> bool {
    *generation == 0
}

/// The hosts that an operator wants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Wish {
    /// The host that is to run the VM.
    pub primary: String,
    /// The host that is to protect the VM; `None`: any.
    #[serde(rename = "backup")]
    pub standby: Option<String>,
}

/// A host that is excluded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Out {
    /// The host.
    pub host: String,
    /// The process number and beat of the host's agent when this was written; both empty if the host had no agent. If
    /// the agent's record differs from this, the host is alive again.
    pub agent: (String, u64),
    /// The reason.
    pub why: Why,
    /// How often in a row the host has failed.
    pub times: u32,
    /// The reason, as text.
    pub text: String,
}

/// Why a host is excluded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Why {
    /// A replica of the VM was lost there. Excluded until the host's agent reports again.
    Lost,
    /// The host did not start a replica when asked. Excluded for some time.
    Failed,
}

impl Default for Placement {
    fn default() -> Self {
        Placement {
            version: VERSION,
            number: 0,
            boot: None,
            created_after: 0,
            restore: None,
            primary: None,
            standby: None,
            protected: false,
            leaving: None,
            wish: None,
            out: Vec::new(),
            asked: false,
            ended: None,
            crashes: 0,
            exits: 0,
            restarts: 0,
            lost: None,
            boot_error: None,
            note: None,
            unknown_fields: UnknownFields::default(),
        }
    }
}

impl Document for Placement {
    fn version(&self) -> u32 {
        self.version
    }
}

/// Records and replicas of all releases give an end only as text.
pub fn exit_code(end: &str) -> Option<u8> {
    let rest =
        ["the guest ended with code ", "exited with status "].iter().find_map(|start| end.strip_prefix(start))?;
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

impl Placement {
    /// Whether the guest has ended, and the agents are to boot the next one.
    pub fn is_to_restart(&self, spec: &VmSpec) -> bool {
        let is_wanted = match spec.restart_policy {
            None => self.crashes > 0,
            Some(RestartPolicy::AtMost(most)) => {
                // A kernel that restarts its service ends with that one's status when the policy is used up.
                let status = self.ended.as_deref().and_then(exit_code).filter(|status| *status != PANIC_STATUS);
                let is_used_up = self.restarts >= most || (spec.program().sole_restart.is_some() && status.is_some());
                self.crashes > 0 && (!is_used_up || spec.next_boot.is_some())
            }
            Some(RestartPolicy::Always) => self.ends_in_a_row() > 0,
        };
        is_wanted && self.ended.is_some() && spec.restarts()
    }

    /// The hosts that run or protect the VM, or are to.
    pub fn hosts(&self) -> impl Iterator<Item = &String> {
        [&self.primary, &self.standby, &self.leaving].into_iter().flatten()
    }

    /// Whether the guest has ended by a crash.
    pub fn has_crashed(&self) -> bool {
        self.ended.is_some() && self.crashes > 0
    }

    /// How many guests in a row have ended in the same way. The pause before the next boot grows with it.
    pub fn ends_in_a_row(&self) -> u32 {
        self.crashes.max(self.exits)
    }

    /// Whether the placement uses a host.
    pub fn names(&self, host: &str) -> bool {
        self.hosts().any(|named| named == host)
    }

    /// The entry of an excluded host.
    pub fn out(&self, host: &str) -> Option<&Out> {
        self.out.iter().find(|out| out.host == host)
    }
}

impl Out {
    /// Whether `process` and `beat` still are the values in this entry: the agent has not reported since.
    pub fn is_of(&self, process: &Process, beat: u64) -> bool {
        self.agent.0 == process.number && self.agent.1 == beat
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placement_survives() {
        let placement = Placement {
            number: 3,
            boot: Some(0),
            primary: Some("a".into()),
            out: vec![Out {
                host: "b".into(),
                agent: ("7".into(), 2),
                why: Why::Lost,
                times: 1,
                text: "its side was lost".into(),
            }],
            ..Placement::default()
        };
        assert_eq!(Placement::from_bytes(&placement.to_bytes()).unwrap(), placement);
        assert!(placement.names("a") && !placement.names("b"));
        let out = placement.out("b").unwrap();
        assert!(out.is_of(&Process { number: "7".into(), ..Process::default() }, 2));
        assert!(!out.is_of(&Process { number: "7".into(), ..Process::default() }, 3));
    }
}
