//! The phase of a replica, the same type for primary and backup. Status reports and cluster records show it, and agents
//! decide by it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The phase of a replica. The names are those in `lockstep status` and in the cluster's records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// It runs a guest that belongs to no pair.
    Alone,
    /// A primary without a backup. Its guest has not started.
    Waiting,
    /// A primary claims its first generation.
    Claiming,
    /// A primary sends its first backup the boot.
    Preparing,
    /// The guest runs, and a backup follows.
    Protected,
    /// The guest runs without a backup.
    Unprotected,
    /// A primary sends a backup the memory of the running guest.
    Transferring,
    /// A primary sends the rest of the state. The backup cannot take over yet.
    Joining,
    /// A primary has asked its backup to take over.
    #[serde(rename = "handing over")]
    HandingOver,
    /// The backup has taken over.
    #[serde(rename = "handed over")]
    HandedOver,
    /// A backup looks for its primary.
    Connecting,
    /// A backup waits for the boot, or builds its machine.
    Loading,
    /// A backup receives the state of a running guest.
    Receiving,
    /// A backup loads that state into its machine.
    Restoring,
    /// A backup's machine is ready, but the backup cannot take over yet.
    Ready,
    /// A backup replays, and can take over.
    Following,
    /// The guest has ended, and a backup replays the rest of the log.
    Finishing,
    /// A backup takes over from a primary that has handed over.
    #[serde(rename = "taking over")]
    TakingOver,
    /// The replica has given up its peer and asks the arbiter.
    Asking,
    /// A backup has won the generation and replays the rest of the log.
    #[serde(rename = "going live")]
    GoingLive,
    /// A backup has taken over, and the guest runs on its host.
    Live,
    /// It has stopped for good.
    Stopped,
    /// There is no report yet, or it has a phase of a later lockstep version.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Phase {
    /// The name, as status reports show it.
    pub fn as_str(self) -> &'static str {
        match self {
            Phase::Alone => "alone",
            Phase::Waiting => "waiting",
            Phase::Claiming => "claiming",
            Phase::Preparing => "preparing",
            Phase::Protected => "protected",
            Phase::Unprotected => "unprotected",
            Phase::Transferring => "transferring",
            Phase::Joining => "joining",
            Phase::HandingOver => "handing over",
            Phase::HandedOver => "handed over",
            Phase::Connecting => "connecting",
            Phase::Loading => "loading",
            Phase::Receiving => "receiving",
            Phase::Restoring => "restoring",
            Phase::Ready => "ready",
            Phase::Following => "following",
            Phase::Finishing => "finishing",
            Phase::TakingOver => "taking over",
            Phase::Asking => "asking",
            Phase::GoingLive => "going live",
            Phase::Live => "live",
            Phase::Stopped => "stopped",
            Phase::Unknown => "unknown",
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_phase_is_written_as_it_is_shown_and_a_later_versions_word_is_none_to_decide_by() {
        let words = "alone waiting claiming preparing protected unprotected transferring joining handing_over \
                     handed_over connecting loading receiving restoring ready following finishing taking_over asking \
                     going_live live stopped unknown";
        for word in words.split_whitespace().map(|word| word.replace('_', " ")) {
            let phase: Phase = serde_json::from_value(word.clone().into()).unwrap();
            assert_eq!((phase.as_str(), serde_json::to_value(phase).unwrap()), (word.as_str(), word.clone().into()));
        }
        assert_eq!(serde_json::from_str::<Phase>(r#""hovering""#).unwrap(), Phase::Unknown);
    }
}
