//! The actions and the states of a backup.

use crate::claim::{Election, Question};
use crate::message::Envelope;
use crate::phase::Phase;
use crate::{StopReason, Suspicion};
#[cfg(doc)]
use crate::{claim::Answer, input::Input};
use bytes::Bytes;
use lockstep_machine::machine::execution_point::ExecutionPoint;

/// An action that the driver carries out for a backup.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Connect to the primary; answer with `Connected` or `Disconnected`. Abandon a machine that was loaded or is being
    /// loaded.
    Connect,
    /// Send this message.
    Send(Envelope),
    /// Close the connection after all messages have been sent, and ignore what still arrives on it.
    Disconnect,
    /// Build the machine from this boot; answer with [`Input::Loaded`].
    Load(Bytes),
    /// Build an empty machine of the kind that this boot describes; its state comes in pieces. No answer.
    LoadBlank(Bytes),
    /// Load this piece of the state into the machine. No answer. In Following it is a piece of a checkpoint: keep it
    /// until the checkpoint is complete, because the machine must go on from the last complete one.
    Apply(Bytes),
    /// Load the last piece of the state; answer with [`Input::Loaded`]. Entries to replay may arrive before that; they
    /// follow the state. In Following this completes a checkpoint: load all of it now, because an acknowledgement
    /// follows.
    Restore {
        /// Entries before the state, which is also the number of the next entry.
        entries: u64,
        /// The last piece.
        rest: Bytes,
    },
    /// Give these entries to the vCPU for replay.
    Replay {
        /// Number of the first entry.
        first: u64,
        /// How many.
        count: u32,
        /// The entries.
        log: Bytes,
        /// `sent_at` of the frame, for [`Input::Executed`].
        sent_at: u64,
    },
    /// The vCPU may run to `at` once it has passed `entries` entries.
    RunTo {
        /// Entries before the horizon.
        entries: u64,
        /// The horizon.
        at: ExecutionPoint,
        /// `sent_at` of the frame, for [`Input::Executed`].
        sent_at: u64,
    },
    /// Outputs of entries below this number have left the primary, so they need not be repeated after going live. The
    /// number only increases.
    Left {
        /// The first number whose outputs may not have left.
        below: u64,
    },
    /// Ask the arbiter; answer with [`Input::Arbiter`]. If the arbiter does not answer, use [`Answer::Unreachable`].
    Ask(Question),
    /// Let the vCPU replay every received entry, then give it the events of this host; answer with [`Input::WentLive`].
    GoLive {
        /// The generation won.
        generation: u64,
        /// Entries of the log that this replica continues.
        entries: u64,
        /// Whether there is no backup then. If there is one (the old primary), nothing may leave before the first
        /// `Release`.
        alone: bool,
    },
    /// The guest runs here now. This is the last action: replace this state machine by
    /// [`Backup::into_primary`](super::Backup::into_primary) and give the primary its `Start`, whose actions decide
    /// what may leave. Without a backup that is everything, including outputs of the replayed log that the old primary
    /// may have sent already. The connection, if there is one, stays.
    BecomePrimary,
    /// Write to the process's log that the primary was given up, and why.
    Suspect(Suspicion),
    /// The end: stop the machine, report the reason.
    Stop(StopReason),
}

/// The state of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum State {
    /// Looks for its primary, or waits for the primary's hello.
    Connecting {
        /// When to connect again, ns; `None` while it connects or is connected.
        again_at: Option<u64>,
    },
    /// Waits for the boot, or builds the machine from it.
    Loading,
    /// Receives the state of a running guest in pieces.
    Receiving,
    /// Loads the state into the machine; the log after it may already arrive.
    Restoring,
    /// The machine is ready at the beginning of the log. The guest may not have started, or this backup cannot take
    /// over yet.
    Ready,
    /// The guest runs, and this backup replays.
    Following,
    /// The guest has ended and all its outputs have left; this backup replays the rest of the log.
    Finishing,
    /// The primary has handed over and the arbiter is asked; nothing is acknowledged, but the connection stays.
    Taking(Election),
    /// The primary is given up and the arbiter is asked; nothing is acknowledged.
    Asking(Election),
    /// It has won, and the vCPU replays the rest of the received log.
    GoingLive,
    /// The guest runs here; a primary replaces this state machine.
    Live,
    /// Stopped for good.
    Stopped(StopReason),
}

impl State {
    /// The state without its data.
    pub fn phase(&self) -> Phase {
        match self {
            State::Connecting { .. } => Phase::Connecting,
            State::Loading => Phase::Loading,
            State::Ready => Phase::Ready,
            State::Following => Phase::Following,
            State::Finishing => Phase::Finishing,
            State::Receiving => Phase::Receiving,
            State::Restoring => Phase::Restoring,
            State::Taking(_) => Phase::TakingOver,
            State::Asking(_) => Phase::Asking,
            State::GoingLive => Phase::GoingLive,
            State::Live => Phase::Live,
            State::Stopped(_) => Phase::Stopped,
        }
    }
}
