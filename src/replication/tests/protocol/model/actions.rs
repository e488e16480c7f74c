//! The model's actions, its start states, and the bugs that can be injected.

use super::Side;
use lockstep_replication::message::Envelope;

/// Bugs that can be injected to test the properties.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    Nothing,
    ReleaseOnSent,
    SkipArbiter,
    AckAfterSuspicion,
    IgnoreTime,
    ForgetTail,
    IgnoreLease,
    LeaseFromArrival,
    RepeatNothing,
    LeftFromAcks,
    /// Outputs are not held after the state was captured.
    JoiningLeaks,
    TakeBackUnasked,
    SuccessorAlone,
    /// A new primary releases outputs at once that the old one has not acknowledged.
    SuccessorLeaks,
    /// The register does not distinguish a generation that was won alone from a shared one.
    SharedWithAnybody,
    /// The same, and a host that shares a generation takes itself for the loser.
    SharedWithNobody,
    /// A claim is accepted whatever the register contains.
    ClaimUnasked,
    /// A claim is accepted if a lagging member of the arbiter reports the expected generation.
    StaleReadBelieved,
    /// The generation of a message is not checked.
    NoFence,
    /// The backup of a verified pair acknowledges what it has received.
    AckOnReceipt,
    /// It counts the entry at which it diverges as executed.
    AckDivergence,
    /// It stops when it diverges.
    DivergedGivesUp,
}

/// The start state of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Before the boot.
    Boot,
    /// The guest runs without a backup and has made an output.
    Alone,
    /// The guest is protected.
    Switch,
    /// The guest runs alone in its second generation. A new backup joins, and messages of the first generation may
    /// still arrive.
    Survivor,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Item {
    /// The connection is established, at either end.
    Opened,
    Message(Envelope),
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time advances by one step.
    Step,
    Tick(Side),
    Deliver(Side),
    Connect(Side),
    Append(Side),
    WentLive(Side),
    /// The backup of a verified pair reproduces its next entry, or fails to.
    Execute(Side),
    Diverge(Side),
    /// The process writes released outputs. It may have been stopped since the release.
    Write(Side),
    Switch,
    Park(Side),
    Capture(Side),
    /// The request takes effect in the register, and the answer is on its way.
    Arbitrate(Side),
    /// A member without the newest claim answers a read.
    ReadStale(Side),
    /// A request gets no answer in time: the request or its answer is lost or late, or there is no majority.
    GiveUp(Side),
    /// A claim that was given up takes effect after all.
    CarryOut(usize),
    Answer(Side),
    /// The winner checks whether its claim is still the newest, and it is not.
    AnswerOvertaken(Side),
    /// A message of an older generation arrives on the current connection. TCP would not allow that.
    Late(usize),
    /// How a process ends: its kernel sends the remaining data and closes the connection, or drops the data, or sends
    /// nothing.
    Crash(Side, Ending),
    Break(Ending),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Close,
    Cut,
    Silence,
}
