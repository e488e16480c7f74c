//! The simulated world: two hosts that run the real state machines in either role, the network, the arbiter and the
//! faults. A seed always gives the same run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use lockstep_arbiter::Claim;
use lockstep_kernels::random::{Random, mix};
use lockstep_replication::backup::Backup;
use lockstep_replication::claim::{Answer, OwnPair, Question};
use lockstep_replication::input::Input;
use lockstep_replication::message::Head;
use lockstep_replication::primary::Primary;
use lockstep_replication::{Identity, Method, Settings};

use super::process::{Machine, Process};
use super::removal::Removal;
use super::{Broken, Checker, Entry, Guest, Side};

pub const US: u64 = 1_000;
pub const MS: u64 = 1_000_000;
/// Faults and switches only occur before this time.
pub(super) const HEAL: u64 = 1_800 * MS;
/// After this time, the guest must have made new output and must have a backup again.
const PROGRESS_FROM: u64 = HEAL + 1_300 * MS;
const END: u64 = PROGRESS_FROM + 300 * MS;

/// Bugs that can be injected to test the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    Nothing,
    /// Outputs are released when their entry was sent.
    ReleaseOnSent,
    /// A host that suspects the other one continues without asking the arbiter.
    SkipArbiter,
    /// The backup keeps the connection and sends acknowledgements after it has given up its primary.
    AckAfterSuspicion,
    /// The primary's clock does not advance while the primary is stopped.
    IgnoreTimeJump,
    /// A primary whose time-out is long enough to leave out heartbeats leaves out too many.
    RareHeartbeats,
    /// The backup goes live without replaying all received entries.
    ForgetTail,
    /// Outputs are released while the primary asks the arbiter.
    IgnoreHold,
    /// Released outputs are written at any later time.
    IgnoreLease,
    /// The lease is counted from the arrival of the backup's message.
    LeaseFromArrival,
    /// The backup does not repeat outputs that it had acknowledged.
    RepeatNothing,
    /// The primary reports acknowledged outputs as written.
    LeftFromAcks,
    /// Outputs are released at once while a new backup joins.
    JoiningLeaks,
    /// The primary accepts a new backup but keeps the unlimited lease of a guest without one.
    NoLeaseAtTheWelcome,
    /// The backup is asked to take over before it has every entry.
    EarlyHandover,
    /// A primary that has handed over takes the guest back without asking the arbiter.
    TakeBackUnasked,
    /// A primary that has handed over takes the guest back where it stood, although its successor has written to the
    /// machine log.
    TakeBackWithoutLog,
    /// A new primary that loses the old one during the takeover assumes that it has won alone.
    SuccessorAlone,
    /// A new primary releases outputs at once that the old one has not acknowledged.
    SuccessorLeaks,
    /// A claim is accepted whatever the register contains.
    ClaimUnasked,
    /// A claim is accepted if a lagging member of the arbiter reports the expected generation.
    StaleReadBelieved,
    /// A host treats a missing register as a lost claim.
    AbsenceIsLoss,
    /// A claim is accepted if the register is missing.
    AbsenceIsPermission,
    /// A new VM repeats the generations of a removed one.
    GenerationsRestart,
    /// A claim is accepted if the register holds the expected generation, even that of another VM.
    AnyWinnerWillDo,
    /// A primary does not check the generation of a message.
    NoFence,
    /// A backup acknowledges a checkpoint when its first piece arrives.
    IncompleteCheckpoint,
    /// The backup of a verified pair acknowledges what it has received.
    AckOnReceipt,
    /// The same, but only when its primary's guest has ended.
    EndOnReceipt,
    /// It stops when it diverges.
    DivergedGivesUp,
    /// It goes on without cutting the machine log.
    NoCut,
    /// It loads a preemption without comparing the other pages.
    MergeMemories,
}

pub(super) enum Item {
    Frame(Head, Vec<u8>),
    Closed,
}

/// An event of a process. It is dropped if the process has ended.
pub(super) enum Own {
    Connect,
    Tick,
    Work,
    Wake,
    /// Writes the released outputs.
    Write,
    Deliver(In),
}

pub(super) enum Event {
    Arrive {
        to: Side,
        connection: u64,
        item: Item,
    },
    /// An event for the process with this number.
    Own(Side, u64, Own),
    Arbitrate {
        side: Side,
        life: u64,
        host: u64,
        number: u64,
        question: (Question, OwnPair),
        silent: bool,
        /// The process on the other host.
        other: u64,
    },
    /// A member of the arbiter gets the newest claim.
    CatchUp(usize),
    /// The member runs again.
    MemberReturns(usize),
    /// The register that the arbiter had lost is back.
    RegisterReturns,
    /// The VM is removed, or a later one of its name wins a generation.
    Removal,
    Cut {
        wire: usize,
        until: u64,
    },
    Fault,
    Switch,
    Return(Side),
    Heal,
    MarkProgress,
}

#[derive(Clone)]
pub(super) enum In {
    /// The requested connection is established.
    Connected(u64),
    /// A backup has connected.
    Accepted(u64),
    Disconnected(Option<u64>),
    Frame(u64, Head, Vec<u8>),
    Tick,
    Loaded(u64),
    Answer(u64, Answer),
    Chunk(u64),
    Capture(u64),
    /// The next checkpoint after a transfer.
    Checkpoint(u64),
    Switch,
    Park,
}

pub(super) struct Member {
    pub(super) up: bool,
    /// The claim that it has.
    pub(super) holds: Option<Claim>,
}

/// One direction of the network.
#[derive(Default)]
pub(super) struct Wire {
    /// The last arrival time. Data never arrives out of order.
    pub(super) last_at: u64,
    /// The link is cut until this time, and data is sent again afterwards.
    pub(super) blocked_until: u64,
}

/// The winner of a generation, by process number.
pub(super) struct Won {
    pub(super) by: u64,
    /// The other process that may continue from it.
    pub(super) pair_with: Option<u64>,
}

pub struct World {
    pub(super) seed: u64,
    pub(super) bug: InjectedBug,
    pub(super) trace: bool,
    pub(super) random: Random,
    pub(super) now: u64,
    pub(super) queue: BinaryHeap<Reverse<(u64, u64)>>,
    pub(super) events: BTreeMap<u64, Event>,
    pub(super) sequence: u64,
    pub(super) healed: bool,
    pub(super) settings: Settings,
    /// The backup may compute other values, and acknowledges only what it has reproduced.
    pub(super) is_verified: bool,
    pub(super) hosts: [Process; 2],
    /// The number of processes so far.
    pub(super) lives: u64,
    /// How far the hosts' clocks are ahead of the simulated time.
    pub(super) clocks: [u64; 2],
    /// How many times as fast they run. The same faults then test longer time-outs, with which an idle guest has
    /// fewer heartbeats.
    pub(super) clock_rate: u64,
    /// The captured states.
    pub(super) states: Vec<Guest>,
    pub(super) connections: u64,
    /// Broken connections, and whether data that was on its way still arrives.
    pub(super) broken: BTreeMap<u64, bool>,
    pub(super) wires: [Wire; 2],
    pub(super) delay_ns: u64,
    pub(super) jitter_ns: u64,
    pub(super) register: Option<Claim>,
    /// The register that the arbiter has lost for now: its storage is not mounted.
    pub(super) unmounted: Option<Claim>,
    pub(super) removal: Option<Removal>,
    pub(super) won: BTreeMap<u64, Won>,
    /// For each generation, the entries that a protecting backup has held.
    pub(super) held_by_backup: BTreeMap<u64, u64>,
    /// The log that the storage nodes have, and the generation whose entries they take.
    pub(super) machine_log: (Vec<Entry>, u64),
    pub(super) members: [Member; 3],
    /// The arbiter stays unavailable.
    pub(super) arbiter_down: bool,
    /// Late or copied frames, which may arrive on a later connection at this host.
    pub(super) strayed: Vec<(Side, Head, Vec<u8>)>,
    pub(super) frames_stray: bool,
    pub(super) arbiter_delay_ns: u64,
    pub(super) lose_verdicts: bool,
    pub(super) guest_ends: bool,
    /// The guest is mostly idle, so the hosts only exchange heartbeats.
    pub(super) guest_idles: bool,
    /// The writing of outputs is often delayed.
    pub(super) slow_writes: bool,
    pub(super) faultless: bool,
    pub(super) guest_started: bool,
    pub(super) guest_ended: bool,
    pub(super) seen_before_progress: usize,
    /// The simulation has ended; later events are ignored.
    pub(super) over: bool,
    pub checker: Checker,
    /// How often each event occurred, to check that the schedules include them.
    pub facts: BTreeMap<&'static str, u64>,
}

pub(super) const A: Side = Side::A;
pub(super) const B: Side = Side::B;

fn identity(host: u64) -> Identity {
    Identity::new("vm", host, &format!("host {host}"), "cpu").unwrap()
}

impl World {
    pub fn new(seed: u64, bug: InjectedBug, trace: bool) -> Self {
        let mut random = Random::new(mix(seed));
        let method =
            if random.one_in(4) { Method::Checkpoint { every_ms: random.range(5, 100) } } else { Method::Replay };
        let (clock_rate, usual) = (if seed % 5 == 4 { 5 } else { 1 }, Settings::default());
        let settings = Settings {
            heartbeat_ns: clock_rate * usual.heartbeat_ns,
            timeout_ns: clock_rate * usual.timeout_ns,
            retry_ns: clock_rate * usual.retry_ns,
            lag_limit_ns: clock_rate * usual.lag_limit_ns,
            window_bytes: if random.one_in(4) { 20 * Entry::BYTES as u64 } else { 1 << 20 },
            start_alone: random.one_in(3) || method != Method::Replay,
            method,
            ..usual
        };
        let register = random.one_in(3).then(|| Claim {
            generation: 6,
            host: 99,
            host_name: "earlier".into(),
            shared_with: None,
            control: None,
        });
        World {
            seed,
            bug,
            trace,
            now: 0,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            sequence: 0,
            healed: false,
            is_verified: method == Method::Replay && seed % 3 == 1,
            settings,
            hosts: [
                Process::new(1, 1, Machine::Primary(Primary::new(identity(1), settings))),
                Process::new(2, 2, Machine::Backup(Backup::new(identity(2), settings))),
            ],
            lives: 2,
            clock_rate,
            clocks: [random.range(0, 10_000 * MS), random.range(0, 10_000 * MS)],
            states: Vec::new(),
            connections: 0,
            broken: BTreeMap::new(),
            wires: Default::default(),
            // A round trip is shorter than the timeout, which the protocol requires.
            delay_ns: if random.one_in(5) { random.range(MS, 50 * MS) } else { random.range(30 * US, 3 * MS) },
            jitter_ns: if random.one_in(3) { random.range(MS, 30 * MS) } else { random.range(10 * US, MS) },
            members: [(); 3].map(|()| Member { up: true, holds: register.clone() }),
            strayed: Vec::new(),
            frames_stray: random.one_in(4),
            register,
            unmounted: None,
            removal: None,
            won: BTreeMap::new(),
            held_by_backup: BTreeMap::new(),
            machine_log: (Vec::new(), 0),
            arbiter_down: false,
            arbiter_delay_ns: if random.one_in(4) {
                random.range(50 * MS, 400 * MS)
            } else {
                random.range(MS, 20 * MS)
            },
            lose_verdicts: random.one_in(5),
            guest_ends: random.one_in(8),
            guest_idles: random.one_in(if clock_rate > 1 { 2 } else { 6 }),
            slow_writes: random.one_in(4),
            faultless: true,
            guest_started: false,
            guest_ended: false,
            seen_before_progress: 0,
            over: false,
            checker: Checker::default(),
            facts: BTreeMap::new(),
            random,
        }
    }

    /// Runs the schedule, and checks for progress after the faults.
    pub fn run(&mut self) {
        for side in [A, B] {
            self.begin(side);
        }
        let faults = self.random.range(0, 6);
        self.frames_stray &= faults > 0;
        self.faultless = faults == 0;
        for _ in 0..faults {
            let at = self.random.range(5 * MS, HEAL);
            self.at(at, Event::Fault);
        }
        for _ in 0..self.random.range(0, 4) {
            // A slow arbiter during a switch is not a fault, but can make a host give up the other one.
            self.faultless &= !self.lose_verdicts && self.arbiter_delay_ns <= 50 * MS;
            let at = self.random.range(100 * MS, HEAL);
            self.at(at, Event::Switch);
        }
        self.at(HEAL, Event::Heal);
        self.at(PROGRESS_FROM, Event::MarkProgress);
        while let Some(Reverse((at, sequence))) = self.queue.pop() {
            if at > END || self.over || !self.checker.broken.is_empty() {
                break;
            }
            self.now = at;
            let event = self.events.remove(&sequence).expect("every queued event is kept");
            self.on_event(event);
        }
        if !self.over && self.checker.broken.is_empty() {
            if self.is_removed() { self.demand_end() } else { self.demand_progress() }
        }
    }

    fn begin(&mut self, side: Side) {
        self.own(side, MS, Own::Work);
        self.on(side, Input::Start);
    }

    /// A host returns as a backup.
    pub(super) fn come_back(&mut self, side: Side, host: u64) {
        self.lives += 1;
        self.log(|| format!("{side:?} comes back as a standby"));
        let settings = Settings { start_alone: false, ..self.settings };
        let slept_ns = self.host(side).slept_ns;
        let machine = Machine::Backup(Backup::new(identity(host), settings));
        *self.host(side) = Process { slept_ns, ..Process::new(self.lives, host, machine) };
        self.begin(side);
    }

    pub(super) fn at(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.queue.push(Reverse((at.max(self.now), self.sequence)));
        self.events.insert(self.sequence, event);
    }

    pub(super) fn after(&mut self, delay: u64, event: Event) {
        self.at(self.now + delay, event);
    }

    /// Schedules an event for the host's current process.
    pub(super) fn own(&mut self, side: Side, delay: u64, own: Own) {
        let life = self.host(side).life;
        self.after(delay, Event::Own(side, life, own));
    }

    pub(super) fn fact(&mut self, fact: &'static str) {
        *self.facts.entry(fact).or_default() += 1;
    }

    pub(super) fn log(&self, what: impl FnOnce() -> String) {
        if self.trace {
            println!("{:>10.3} ms  {}", self.now as f64 / MS as f64, what());
        }
    }

    pub(super) fn broke(&mut self, what: Broken) {
        self.checker.broke(what, self.now);
    }

    pub(super) fn host(&mut self, side: Side) -> &mut Process {
        &mut self.hosts[side as usize]
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Arrive { to, connection, item } => {
                if self.broken.get(&connection) == Some(&false) && matches!(item, Item::Frame(..)) {
                    return;
                }
                match item {
                    Item::Frame(head, payload) => self.deliver(to, In::Frame(connection, head, payload)),
                    Item::Closed => self.deliver(to, In::Disconnected(Some(connection))),
                }
            }
            Event::Own(side, life, own) if self.host(side).life == life => match own {
                Own::Connect => self.connect(side),
                Own::Tick => {
                    self.host(side).tick_at = None;
                    if !self.host(side).paused {
                        self.deliver(side, In::Tick);
                    }
                }
                Own::Work => self.work(side),
                Own::Wake => self.wake(side),
                Own::Write => self.write(side),
                Own::Deliver(input) => self.deliver(side, input),
            },
            Event::Own(..) => {}
            Event::Arbitrate { side, life, host, number, question, silent, other } => {
                self.arbitrate((side, life, host, other), number, question, silent);
            }
            Event::CatchUp(member) => self.catch_up(member),
            Event::MemberReturns(member) => self.member_returns(member),
            Event::RegisterReturns => self.register_returns(),
            Event::Removal => self.advance_removal(),
            Event::Cut { wire, until } => self.cut(wire, until),
            Event::Fault => self.strike(),
            Event::Switch => {
                for side in [A, B] {
                    self.deliver(side, In::Switch);
                }
            }
            Event::Return(side) => {
                let host = if self.host(side).dead { self.lives + 100 } else { self.host(side).id };
                self.come_back(side, host);
            }
            Event::Heal => {
                self.healed = true;
                self.arbiter_down = false;
                self.register_returns();
                for member in 0..self.members.len() {
                    self.member_returns(member);
                }
                (self.lose_verdicts, self.slow_writes, self.frames_stray) = (false, false, false);
                (self.delay_ns, self.jitter_ns, self.arbiter_delay_ns) = (100 * US, 100 * US, 5 * MS);
                for side in [A, B] {
                    self.wake(side);
                }
            }
            Event::MarkProgress => self.seen_before_progress = self.checker.outputs_seen(),
        }
    }
}
