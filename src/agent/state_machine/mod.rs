//! All decisions of an agent, as a state machine without I/O or clocks: [`Agent::step`].
//!
//! Every action belongs to a version of a placement. Before the agent starts a process, or asks one to leave or to
//! switch, a majority of the ensemble must confirm that the placement still has this version. So an agent that was
//! suspended does not act on old data. The placement may still change between the confirmation and the action. This is
//! harmless: a process that runs a VM refuses to leave, and no guest boots unless the register allows it.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `clock` | the time that timers count, without suspensions |
//! | `host_state` | what the agent tells the others of its host, and the labels that store it |
//! | `messages` | the inputs and effects |
//! | `requests` | spaces the requests to replicas |
//! | `majority` | ends some VMs before the arbiters' majority powers off |
//! | `shutdown` | moves or ends the VMs of a host that shuts down |
//! | `round` | the work after each poll: writes placements, starts and ends replicas |
//! | `start_queue` | bounds how many replicas start at once |
#![deny(clippy::disallowed_methods, reason = "the time is a parameter")]

mod clock;
mod host_state;
mod majority;
mod messages;
mod requests;
mod round;
mod shutdown;
mod start_queue;

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_cluster::records::Host;
pub use lockstep_cluster::scheduling::sick_disk::Sickness;
use lockstep_cluster::scheduling::times::Times;
use lockstep_cluster::state::View;
use lockstep_cluster::state::watcher::Seen;

use self::clock::Clock;
pub use self::host_state::{Health, Stage};
use self::majority::{Census, Minority, VOTER_TIMEOUT_NS};
pub use self::messages::{Demand, Departure, Effect, Input, Reply, Request, Root, Sample, Slot, Start, Survey};
use self::requests::Requests;
use self::round::Round;
use self::shutdown::Shutdown;
pub(super) use self::shutdown::{SAME_SHUTDOWN, STORAGE_TIMEOUT};
use self::start_queue::{SLOT_NS, StartQueue};

const SECOND_NS: u64 = 1_000_000_000;

/// An idle agent that gets no input for this long has not run meanwhile. Its driver polls more often.
const PAUSED_NS: u64 = SECOND_NS;

/// An agent that gets no input for this long was suspended, whatever it was doing. An effect times out earlier.
const SUSPENDED_NS: u64 = 5 * SECOND_NS;

/// How long to wait for the record of this host's previous agent to disappear, before giving up.
const PREDECESSOR_TIMEOUT_NS: u64 = 25 * SECOND_NS;

/// The agent of one host.
pub struct Agent {
    /// The host's record, without what `health` and `shutdown` add.
    record: Host,
    health: Health,
    standing: Standing,
    clock: Clock,
    times: Times,
    /// When the last input came, and the last poll.
    input_at_ns: Option<u64>,
    polled_at_ns: u64,
    /// When the last round has decided on the starts of this host.
    reconciled_at_ns: u64,
    /// When the agent has last asked for a full read.
    renewed_at_ns: u64,
    /// Views that were read before this time are too old to act on. `None`: a later one has come.
    fresh_from_ns: Option<u64>,
    /// The last view that was fresh.
    view: Arc<View>,
    round: Round,
    /// Placements that this agent has written and not yet seen in the view: their versions, and when they were written.
    written: BTreeMap<String, (i32, u64)>,
    requests: Requests,
    starts: StartQueue,
    /// The IDs of the processes that were told not to wait for a standby, by VM.
    started_alone: BTreeMap<String, u32>,
    minority: Minority,
    shutdown: Option<Shutdown>,
    /// The effects of the current step.
    effects: Vec<Effect>,
    bug: Bug,
}

/// A mistake that an agent makes on purpose, to test that its simulator finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The correct agent.
    None,
    /// A standby takes and keeps the memory that a VM needs to run.
    StandbysComeFirst,
    /// A voter that misses one probe counts as gone.
    OneProbe,
    /// The time of a round counts as a pause, and a pause resets all timers.
    SlowRoundResetsTimers,
    /// A host starts all its replicas at once.
    UnboundedStarts,
    /// Timeouts run at full speed on a starved host.
    IgnoresLoad,
    /// Nothing ends the replicas of a removed VM.
    OrphansStay,
}

/// The agent's place in the cluster.
enum Standing {
    /// The agent has no record yet, because another agent may have its host's name.
    Arriving {
        rival_since_ns: Option<u64>,
    },
    Member(Box<Member>),
}

struct Member {
    published: Host,
    /// Whether the parent nodes for its writes exist.
    is_prepared: bool,
    has_contact: bool,
}

impl Agent {
    /// An agent whose host has this initial record.
    pub fn new(record: Host) -> Self {
        Self::with_bug(record, Bug::None)
    }

    /// An agent with an injected bug, for a simulator.
    pub fn with_bug(record: Host, bug: Bug) -> Self {
        Agent {
            record,
            health: Health::default(),
            standing: Standing::Arriving { rival_since_ns: None },
            clock: Clock::default(),
            times: Times::default(),
            input_at_ns: None,
            polled_at_ns: 0,
            reconciled_at_ns: 0,
            renewed_at_ns: 0,
            fresh_from_ns: None,
            view: Arc::default(),
            round: Round::default(),
            written: BTreeMap::new(),
            requests: Requests::default(),
            starts: StartQueue::default(),
            started_alone: BTreeMap::new(),
            minority: Minority::default(),
            shutdown: None,
            effects: Vec::new(),
            bug,
        }
    }

    /// Takes an input at `now_ns`, on a clock that runs on while the host is suspended.
    ///
    /// The effects are to be carried out in order. Only the last one may ask for a [`Reply`]. A look or a shutdown
    /// abandons that question, which must then stay unanswered.
    pub fn step(&mut self, input: Input, now_ns: u64) -> Vec<Effect> {
        self.notice_pause(matches!(input, Input::Reply(_)), now_ns);
        match input {
            Input::Sample(poll) => self.poll(poll, now_ns),
            Input::Reply(reply) => self.resume(reply, now_ns),
            Input::Answered { request, answer } => {
                if let (Some(_), Ok(text)) = (&self.shutdown, answer) {
                    self.note(format!("`{}`: {text}", request.vm));
                }
                self.requests.answered(request, now_ns);
            }
            Input::ShutDown(departure) => {
                self.note("this host shuts down: its VMs move or end first".into());
                self.round = Round::default();
                let timeout_ns = if self.bug == Bug::OneProbe { 0 } else { VOTER_TIMEOUT_NS };
                let census = Census::new(&self.record.name, departure, timeout_ns);
                self.shutdown = Some(Shutdown::begin(&self.record.name, census, &self.view, now_ns));
                self.publish();
            }
            Input::Probed { voter, answers } => self.shutdown.iter_mut().for_each(|it| it.probed(&voter, answers)),
            Input::Flushed { vm } => self.shutdown.iter_mut().for_each(|it| it.flushed(&vm)),
        }
        std::mem::take(&mut self.effects)
    }

    /// `None`: the host does not shut down.
    pub(crate) fn stage(&self) -> Option<Stage> {
        self.shutdown.as_ref().map(Shutdown::stage)
    }

    fn note(&mut self, text: String) {
        self.effects.push(Effect::Note(text));
    }

    /// Asks for a full read of the cluster's state.
    fn renew(&mut self, now_ns: u64) {
        self.renewed_at_ns = now_ns;
        self.effects.push(Effect::Renew);
    }

    /// Distrusts the view if the agent has not run for a while. The time that an effect takes is no such pause.
    fn notice_pause(&mut self, is_reply: bool, now_ns: u64) {
        let pause_ns = now_ns.saturating_sub(self.input_at_ns.replace(now_ns).unwrap_or(now_ns));
        if pause_ns > SUSPENDED_NS {
            self.clock.interrupt(now_ns);
        }
        // A starved agent that began anew after each pause would never act.
        if pause_ns > SUSPENDED_NS || pause_ns > PAUSED_NS && !is_reply && self.fresh_from_ns.is_none() {
            // The last view may be old, and so may changes that are still on their way.
            tracing::info!("this agent was suspended or starved; reading the cluster's state again");
            self.fresh_from_ns = Some(now_ns);
            self.renew(now_ns);
        }
    }

    fn poll(&mut self, poll: Sample, now_ns: u64) {
        self.round = Round::default();
        let since_poll_ns = now_ns.saturating_sub(std::mem::replace(&mut self.polled_at_ns, now_ns));
        if self.bug == Bug::SlowRoundResetsTimers && since_poll_ns > PAUSED_NS {
            self.times = Times::default();
        }
        // The others must not wait for an agent that cannot work on its queue.
        if now_ns.saturating_sub(self.reconciled_at_ns) > SLOT_NS {
            self.record.starting.clear();
        }
        if let Some(shutdown) = &mut self.shutdown {
            self.effects.extend(shutdown.follow(&poll, &self.view, &mut self.requests, now_ns));
        }
        self.record.uplink = poll.uplink;
        self.publish();
        let Standing::Member(member) = &mut self.standing else {
            return poll.cluster.iter().for_each(|seen| self.arrive(&seen.view, now_ns));
        };
        let had_contact = std::mem::replace(&mut member.has_contact, poll.cluster.is_ok());
        match poll.cluster {
            Err(error) => {
                self.clock.interrupt(now_ns);
                if had_contact {
                    self.note(format!(
                        "{error}: no VM is started or moved until there is an answer; running VMs continue"
                    ));
                }
            }
            Ok(Seen { view, read_at_ns }) => {
                if !had_contact {
                    let (hosts, vms) = (view.hosts.len(), view.vms.len());
                    self.note(format!("connected to the ensemble: {hosts} hosts and {vms} VMs"));
                }
                self.fresh_from_ns.take_if(|from_ns| read_at_ns >= *from_ns);
                if self.fresh_from_ns.is_none() {
                    self.view = view;
                    self.begin_round(read_at_ns, now_ns);
                }
            }
        }
    }

    /// Publishes the first record, once that of this host's previous agent is gone.
    fn arrive(&mut self, view: &View, now_ns: u64) {
        let Standing::Arriving { rival_since_ns } = &mut self.standing else { return };
        let rival = view.agent(&self.record.name).filter(|listed| listed.process != self.record.process);
        match (rival, *rival_since_ns) {
            (None, _) => {
                let published = self.full_record();
                self.effects.push(Effect::Publish(Box::new(published.clone())));
                self.standing = Standing::Member(Box::new(Member { published, is_prepared: false, has_contact: true }));
            }
            (Some(_), None) => {
                *rival_since_ns = Some(now_ns);
                self.note(format!("another agent of {} is registered; waiting for it to end", self.record.name));
            }
            (Some(rival), Some(since_ns)) => {
                if now_ns.saturating_sub(since_ns) > PREDECESSOR_TIMEOUT_NS {
                    self.effects.push(Effect::GiveUp { rival: rival.process.pid });
                }
            }
        }
    }

    fn full_record(&self) -> Host {
        let mut host = self.record.clone();
        self.health.store(&mut host);
        self.shutdown.iter().for_each(|shutdown| shutdown.leaving().store(&mut host));
        host
    }

    /// Publishes the host's record, if it has changed.
    fn publish(&mut self) {
        let host = self.full_record();
        if let Standing::Member(member) = &mut self.standing
            && member.published != host
        {
            member.published = host.clone();
            self.effects.push(Effect::Publish(Box::new(host)));
        }
    }
}
