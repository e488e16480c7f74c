//! The actions and the states of a primary.

use crate::claim::{Election, Question};
use crate::message::{Envelope, Operation};
use crate::phase::Phase;
use crate::{StopReason, Suspicion};
#[cfg(doc)]
use crate::{claim::Answer, input::Input};
use bytes::Bytes;
use std::fmt;

/// An action that the driver carries out for a primary.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send this message.
    Send(Envelope),
    /// Send [`Message::Boot`](crate::message::Message::Boot). The guest boots as soon as the backup is
    /// ready.
    SendBoot,
    /// Close the connection after all messages have been sent, and ignore what still arrives on it.
    Disconnect,
    /// Let the guest run.
    StartGuest,
    /// Released outputs may leave only before `until_ns`, on the clock that `on` is given (`u64::MAX`: at any time).
    /// Read that clock directly before each write, because the process may have been stopped meanwhile. An output that
    /// is too late waits for the next `Release`.
    Lease {
        /// The end of the lease, ns.
        until_ns: u64,
    },
    /// Let the outputs of entries below this number leave (`u64::MAX`: all, now and later).
    Release {
        /// The first number that still has to wait.
        below: u64,
    },
    /// Let nothing leave until the next `Release`, not even outputs that were released before.
    Hold,
    /// Stall the vCPU: too much of the log is in flight.
    Stall,
    /// Let the vCPU continue.
    Resume,
    /// Slow the vCPU down.
    SlowDown {
        /// The part of its full speed that it loses.
        per_mille: u16,
    },
    /// Ask the arbiter; answer with [`Input::Arbiter`]. If the arbiter does not answer, use [`Answer::Unreachable`].
    Ask(Question),
    /// Deliver the stop event to the guest; [`Input::GuestEnded`] follows.
    StopGuest,
    /// Deliver these packets to the guest. They arrived at the other host.
    Inject(Bytes),
    /// Carry out this operation as if an operator had requested it here. It was requested at the other host after that
    /// one had handed over.
    Operate(Operation),
    /// Write to the process's log that the backup was given up, and why.
    Suspect(Suspicion),
    /// The end: stop the guest, drop all held outputs, report the reason.
    Stop(StopReason),
    /// A backup joins. Send it [`Message::Transfer`](crate::message::Message::Transfer), and then the
    /// machine's state in [`Message::Chunk`](crate::message::Message::Chunk)s while the guest continues to
    /// run unprotected. Then capture the rest of the state and report [`Input::Captured`]. The driver alone handles the
    /// chunks; the protocol neither sends nor counts them. With [`Method::Checkpoint`](crate::Method), do
    /// the same again and again while the guest is protected, with what has changed since the last time.
    BeginTransfer {
        /// The number for [`Input::Captured`].
        transfer: u64,
    },
    /// That transfer is over and its backup is gone. Send and capture nothing more for it, and give the guest its full
    /// speed. If outputs are held for it, a `Lease` and a `Release` without end follow.
    EndTransfer,
    /// Let the vCPU append `Control::Switch` as its last entry and pause; answer with [`Input::Parked`].
    SwitchGuest,
    /// The requested switch does not take place.
    NoSwitch(NoSwitch),
    /// The vCPU that was paused for [`Action::SwitchGuest`] continues here. The backup was not asked to take over.
    TakeBack,
    /// The peer is the primary now, or if the connection was lost, it may be. This is the last action: replace this
    /// state machine by [`Primary::into_backup`](super::Primary::into_backup), give the backup its `Start`, and only
    /// then handle further messages of the same connection. The machine here becomes a replica that has executed the
    /// whole log. Keep outputs that were released here and have not left, like those of a replayed log, until `Left`
    /// reports that they are not needed any more.
    BecomeBackup,
}

/// Why the backup does not take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NoSwitch {
    /// There is no backup that could take over.
    Unprotected,
    /// A switch is already in progress.
    UnderWay,
    /// The guest has ended.
    Ended,
    /// The arbiter did not answer, and without it no replica can take over.
    Unreachable,
    /// The arbiter's register holds a later generation: another pair uses this name.
    Renamed,
    /// The arbiter's register is missing or holds an earlier generation than before, and without it no replica can take
    /// over.
    RegisterGone,
    /// The backup was lost before it was asked to take over.
    BackupLost,
    /// The connection was lost after the backup had been asked to take over. The arbiter decides which replica goes on.
    Undecided,
}

impl fmt::Display for NoSwitch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NoSwitch::Unprotected => "there is no standby that could take over",
            NoSwitch::UnderWay => "a switch is under way",
            NoSwitch::Ended => "the guest has ended",
            NoSwitch::Unreachable => "the arbiter does not answer, and no host can take over without it",
            NoSwitch::Renamed => "another pair has been started under this name",
            NoSwitch::RegisterGone => "the VM's register at the arbiter is lost, and no host can take over without it",
            NoSwitch::BackupLost => "the standby was lost before it had taken over",
            NoSwitch::Undecided => {
                "the connection was lost while the standby took over: the arbiter decides which host goes on"
            }
        })
    }
}

/// The state of a primary.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum State {
    /// No backup yet; the guest has not started.
    Waiting,
    /// Claims the VM's first generation. The guest has not started.
    Claiming(Election),
    /// The backup receives the boot. The guest has not started.
    Preparing,
    /// The guest runs; outputs leave when the backup has acknowledged them.
    Protected,
    /// The backup is given up and the arbiter is asked; no output leaves.
    Asking(Election),
    /// The guest runs without a backup; outputs leave at once.
    Unprotected,
    /// As `Unprotected`, while a backup receives the state of the running guest.
    Transferring,
    /// The backup receives the rest of the state and the log after it; outputs after the state wait.
    Joining {
        /// `Some`: the backup is ready, and this is how long the remaining outputs from before the state may take to
        /// leave before the guest counts as protected, ns.
        patience_ends: Option<u64>,
    },
    /// The guest is paused and nothing leaves: the backup is asked to take over.
    HandingOver {
        /// When to give up waiting and ask the arbiter, ns.
        until: u64,
    },
    /// The peer was asked to take over, and has done so or is lost; a backup replaces this state machine.
    HandedOver,
    /// Stopped for good.
    Stopped(StopReason),
}

impl State {
    /// The state without its data.
    pub fn phase(&self) -> Phase {
        match self {
            State::Waiting => Phase::Waiting,
            State::Claiming(_) => Phase::Claiming,
            State::Preparing => Phase::Preparing,
            State::Protected => Phase::Protected,
            State::Asking(_) => Phase::Asking,
            State::Unprotected => Phase::Unprotected,
            State::Transferring => Phase::Transferring,
            State::Joining { .. } => Phase::Joining,
            State::HandingOver { .. } => Phase::HandingOver,
            State::HandedOver => Phase::HandedOver,
            State::Stopped(_) => Phase::Stopped,
        }
    }
}
