//! Asks the arbiter without blocking the channel thread: a separate thread makes the calls, and the arbiter counts as
//! unreachable after a deadline. While a call hangs on failed storage, no second one is started.
//!
//! Another thread *probes*: it reads the register regularly, compares it with what this host expects, and checks that
//! this host could write it. So the status and the log of a healthy pair show in time that no failover is possible: the
//! arbiter does not answer or takes no writes, the register is gone, or another VM uses the name. The two threads share
//! only the data about the arbiter's health. A hanging probe does not delay a question, and no decision depends on the
//! result of a probe.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use lockstep_arbiter::{Arbiter, ArbiterError, Claim};
use lockstep_replication::Identity;
use lockstep_replication::claim::{Answer, OwnPair, Question};
use tokio::sync::mpsc as async_mpsc;
use tokio::time::Instant;

use crate::status::{ArbiterStatus, RegisterStatus};

/// The time limits of the arbiter client.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// How long the arbiter may take before it counts as unreachable.
    pub deadline: Duration,
    /// Time between two probes.
    pub probe_every: Duration,
}

impl Default for Times {
    fn default() -> Self {
        Times { deadline: Duration::from_secs(2), probe_every: Duration::from_secs(2) }
    }
}

/// The channel thread's end of the arbiter client.
pub(crate) struct ArbiterClient {
    questions: mpsc::Sender<(u64, Question, OwnPair)>,
    answers: async_mpsc::UnboundedReceiver<(u64, Answer)>,
    /// Number of the newest question, and when its answer counts as missing.
    asked: u64,
    pending: Option<Instant>,
    /// Number of the question that the thread is asking.
    working: Option<u64>,
    /// The newest question, while the thread is still asking an older one.
    next: Option<Question>,
    pair: OwnPair,
    times: Times,
    health: Arc<Health>,
    /// The probing thread ends when this is dropped.
    _prober: mpsc::Sender<()>,
}

impl ArbiterClient {
    /// Starts the threads that ask and probe `arbiter` for `me`.
    pub fn new(arbiter: Arc<dyn Arbiter>, me: Identity, times: Times) -> std::io::Result<Self> {
        let (questions, inbox) = mpsc::channel::<(u64, Question, OwnPair)>();
        let (outbox, answers) = async_mpsc::unbounded_channel();
        let (prober, stop) = mpsc::channel::<()>();
        let health = Arc::new(Health::of(arbiter.location(), times.deadline));
        let (probed, vm, number, watched) = (arbiter.clone(), me.vm().to_owned(), me.host(), health.clone());
        thread::Builder::new().name("arbiter".into()).spawn(move || {
            let mut contested = None;
            while let Ok((number, question, pair)) = inbox.recv() {
                // Only the first attempt waits, and no planned switch.
                if let Question::Claim { expected: Some(generation), shared_with: None, .. } = question
                    && contested.replace(generation) != Some(generation)
                {
                    arbiter.defer_if_link_is_sick(me.vm());
                }
                if outbox.send((number, ask(arbiter.as_ref(), &me, question, pair, &watched))).is_err() {
                    return;
                }
            }
        })?;
        let watched = health.clone();
        thread::Builder::new().name("arbiter's probe".into()).spawn(move || {
            let mut prober = Prober { arbiter: probed, vm, last: None };
            loop {
                // Read the expected value before the register: the register's generation may grow meanwhile.
                let expected = watched.known().expected;
                if let Ok(held) = watched.time(Caller::Prober, || prober.probe()) {
                    watched.compare(expected.map(|expected| expected.compared_with(held.as_ref(), number)));
                }
                if stop.recv_timeout(times.probe_every) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
        let (pending, working, next, pair) = Default::default();
        Ok(ArbiterClient { questions, answers, asked: 0, pending, working, next, pair, times, health, _prober: prober })
    }

    /// The current status of the arbiter.
    pub fn status(&self) -> ArbiterStatus {
        self.health.status()
    }

    /// Sets what the register should hold: `generation` (0: not known yet), won by this host or by the process `peer`.
    pub fn expect(&mut self, generation: u64, peer: Option<u64>) {
        self.pair.note(generation, peer);
        self.health.known().expected = (generation > 0).then_some(Expected { generation, peer });
    }

    /// Asks a question. [`answer`](Self::answer) returns the answer.
    pub fn ask(&mut self, question: Question) {
        self.asked += 1;
        self.pending = Some(Instant::now() + self.times.deadline);
        self.next = Some(question);
        self.put();
    }

    /// Passes the newest question to the thread, unless the thread is still asking another one.
    fn put(&mut self) {
        if self.working.is_none()
            && let Some(question) = self.next.take()
            && self.questions.send((self.asked, question, self.pair)).is_ok()
        {
            self.working = Some(self.asked);
        }
    }

    /// Waits for the answer to the last question; forever if none is pending.
    pub async fn answer(&mut self) -> Answer {
        loop {
            let deadline = self.pending;
            let too_late = async {
                match deadline {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                Some((number, answer)) = self.answers.recv() => {
                    self.working = None;
                    self.put();
                    // A late answer is ignored: the protocol asks again, which is safe.
                    if number == self.asked && self.pending.take().is_some() {
                        return answer;
                    }
                }
                () = too_late => {
                    self.pending = None;
                    return Answer::Unreachable;
                }
            }
        }
    }
}

/// Finds out whether a claim would get an answer.
struct Prober {
    arbiter: Arc<dyn Arbiter>,
    vm: String,
    /// What the last whole probe found, and how many peeks have confirmed it since the last check.
    last: Option<(Claim, u32)>,
}

impl Prober {
    /// A read or a check makes each server of an ensemble write to its disk, so this many probes in a row only peek.
    const PEEKS: u32 = 299;

    /// Reads the register, and fails if no claim could replace what it holds.
    fn probe(&mut self) -> Result<Option<Claim>, ArbiterError> {
        if let Some((claim, peeks)) = self.last.take()
            && self.arbiter.peek(&self.vm).as_ref() == Some(&claim)
        {
            if peeks == Self::PEEKS {
                self.arbiter.check_writable(&self.vm)?;
            }
            self.last = Some((claim.clone(), (peeks + 1) % (Self::PEEKS + 1)));
            return Ok(Some(claim));
        }
        let held = self.arbiter.read(&self.vm)?;
        // An empty register may be a mount point without its storage, where nothing should be written.
        if let Some(claim) = &held {
            self.arbiter.check_writable(&self.vm)?;
            self.last = Some((claim.clone(), 0));
        }
        Ok(held)
    }
}

fn ask(arbiter: &dyn Arbiter, me: &Identity, question: Question, pair: OwnPair, health: &Health) -> Answer {
    let failed = |error: &ArbiterError| {
        // Warn only once per reason: the question is repeated many times a second, and the arbiter may be away for
        // hours.
        if health.is_new(error) {
            tracing::warn!(arbiter = arbiter.location(), "no answer; asking again: {}", chain(error));
        }
    };
    let answer = match question {
        Question::Read => health.time(Caller::Client, || arbiter.read(me.vm())).inspect_err(failed).into(),
        Question::Claim { expected, generation, shared_with } => {
            let claim = Claim { shared_with, ..me.claim(generation) };
            let claimed = health.time(Caller::Client, || arbiter.replace(me.vm(), pair.expects(expected), &claim));
            claimed.inspect_err(failed).into()
        }
    };
    tracing::debug!(?question, ?answer, "asked the arbiter");
    answer
}

/// The two threads that call the arbiter.
#[derive(Clone, Copy)]
enum Caller {
    Client = 0,
    Prober = 1,
}

/// What this host expects of the VM's register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Expected {
    generation: u64,
    /// The process of the other replica.
    peer: Option<u64>,
}

impl Expected {
    /// Compares the expected value with what the register holds, for the process `me`.
    fn compared_with(self, held: Option<&Claim>, me: u64) -> RegisterStatus {
        let Expected { generation, peer } = self;
        match held {
            Some(claim) if claim.generation >= generation => {
                // This host, or its peer for the pair, may just have won a later generation.
                let known = claim.generation == generation && Some(claim.host) == peer;
                if known || claim.names(me) {
                    RegisterStatus::Held
                } else {
                    RegisterStatus::Taken { generation: claim.generation, host: claim.host_name.clone() }
                }
            }
            held => RegisterStatus::Gone { expected: generation, held: held.map(|claim| claim.generation) },
        }
    }
}

/// The results of the calls so far.
struct Health {
    location: String,
    deadline: Duration,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// Since when each of the two threads has been waiting for an answer.
    waiting: [Option<Instant>; 2],
    /// When the last answer came, and how long it took.
    answered: Option<(Instant, Duration)>,
    /// Since when calls have failed, and the last reason.
    failing: Option<(Instant, String)>,
    /// The last logged reason why a question was not answered.
    reported: Option<String>,
    /// The expected value of the register.
    expected: Option<Expected>,
    /// The result of the last comparison.
    register: RegisterStatus,
}

impl Health {
    fn of(location: String, deadline: Duration) -> Self {
        Health { location, deadline, known: Mutex::default() }
    }

    fn known(&self) -> std::sync::MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a call and records its result.
    fn time<T>(&self, caller: Caller, call: impl FnOnce() -> Result<T, ArbiterError>) -> Result<T, ArbiterError> {
        let began = Instant::now();
        self.known().waiting[caller as usize] = Some(began);
        let result = call();
        let (now, mut known) = (Instant::now(), self.known());
        known.waiting[caller as usize] = None;
        if result.is_ok() && matches!(caller, Caller::Client) {
            known.reported = None;
        }
        match &result {
            // "The register is gone" is an answer, too.
            Ok(_) | Err(ArbiterError::Gone { .. }) => {
                known.answered = Some((now, now - began));
                if let Some((since, why)) = known.failing.take() {
                    let after_ms = (now - since).as_millis();
                    tracing::info!(arbiter = self.location, after_ms, "the arbiter answers again, after: {why}");
                }
            }
            Err(error) => {
                let why = chain(error);
                if known.failing.is_none() {
                    tracing::warn!(
                        arbiter = self.location,
                        "the arbiter does not answer, so no failover is possible now: {why}"
                    );
                }
                let since = known.failing.as_ref().map_or(began, |(since, _)| *since);
                known.failing = Some((since, why));
            }
        }
        result
    }

    /// Whether the last question failed for a different reason, or did not fail.
    fn is_new(&self, error: &ArbiterError) -> bool {
        let why = chain(error);
        let mut known = self.known();
        let new = known.reported.as_ref() != Some(&why);
        known.reported = Some(why);
        new
    }

    /// Stores the result of a comparison, and logs a change. `None`: there was no expected value.
    fn compare(&self, found: Option<RegisterStatus>) {
        let found = found.unwrap_or_default();
        let before = std::mem::replace(&mut self.known().register, found.clone());
        if before == found {
            return;
        }
        match &found {
            RegisterStatus::Gone { .. } | RegisterStatus::Taken { .. } => {
                tracing::warn!(arbiter = self.location, "no failover is possible: {found}");
            }
            RegisterStatus::Held if before.forbids_failover() => {
                tracing::warn!(arbiter = self.location, "the VM's register is correct again");
            }
            RegisterStatus::Held | RegisterStatus::Unknown => {}
        }
    }

    fn status(&self) -> ArbiterStatus {
        let (now, known) = (Instant::now(), self.known());
        let ms = |since: Instant| (now - since).as_millis() as u64;
        // Report a hanging call even if the previous call succeeded.
        let hangs = known.waiting.iter().flatten().min().filter(|began| now - **began >= self.deadline).copied();
        let hanging = hangs.map(|began| (began, "it does not answer".to_owned()));
        let trouble = match (known.failing.clone(), hanging) {
            (Some(failing), Some(hanging)) => Some((failing.0.min(hanging.0), hanging.1)),
            (failing, hanging) => failing.or(hanging),
        };
        ArbiterStatus {
            location: self.location.clone(),
            reachable: match (&trouble, known.answered) {
                (Some(_), _) => Some(false),
                (None, Some(_)) => Some(true),
                (None, None) => None,
            },
            answered_ms: known.answered.map(|(at, _)| ms(at)),
            answer_ns: known.answered.map(|(_, took)| took.as_nanos() as u64),
            unreachable_ms: trouble.as_ref().map(|(since, _)| ms(*since)),
            trouble: trouble.map(|(_, why)| why),
            register: known.register.clone(),
        }
    }
}

/// The error with all its causes.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockstep_arbiter::{SharedValue, Verdict};
    use std::sync::Condvar;
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    /// An arbiter whose reads hang or fail while that is set; claims are answered.
    #[derive(Default)]
    struct Slow {
        hangs: Mutex<bool>,
        changed: Condvar,
        fails: AtomicBool,
        holds: Mutex<Option<Claim>>,
        /// The answer to a peek.
        shows: Mutex<Option<Claim>>,
    }

    impl Slow {
        fn hang(&self, hangs: bool) {
            *self.hangs.lock().unwrap() = hangs;
            self.changed.notify_all();
        }
    }

    impl Arbiter for Slow {
        fn read(&self, _: &str) -> Result<Option<Claim>, ArbiterError> {
            drop(self.changed.wait_while(self.hangs.lock().unwrap(), |hangs| *hangs).unwrap());
            if self.fails.load(SeqCst) {
                let source = std::io::Error::other("no such luck");
                return Err(ArbiterError::Storage { what: "read", path: "/r".into(), source });
            }
            Ok(self.holds.lock().unwrap().clone())
        }

        fn check_writable(&self, vm: &str) -> Result<(), ArbiterError> {
            self.read(vm).map(drop)
        }

        fn peek(&self, _: &str) -> Option<Claim> {
            self.shows.lock().unwrap().clone()
        }

        fn replace(&self, _: &str, _: lockstep_arbiter::Expected, _: &Claim) -> Result<Verdict, ArbiterError> {
            Ok(Verdict::Won)
        }

        fn events(&self, _: &str) -> Result<Arc<dyn SharedValue>, ArbiterError> {
            unreachable!("the client uses the register alone")
        }

        fn location(&self) -> String {
            "here".into()
        }
    }

    fn arbiter_client(arbiter: &Arc<Slow>) -> ArbiterClient {
        let me = Identity::new("vm", 1, "host", "cpu").unwrap();
        let times = Times { deadline: Duration::from_millis(50), probe_every: Duration::from_millis(5) };
        ArbiterClient::new(arbiter.clone(), me, times).unwrap()
    }

    fn until(arbiter_client: &ArbiterClient, what: &str, wanted: impl Fn(&ArbiterStatus) -> bool) -> ArbiterStatus {
        let begun = Instant::now();
        loop {
            let status = arbiter_client.status();
            if wanted(&status) {
                return status;
            }
            assert!(begun.elapsed() < Duration::from_secs(60), "never {what}: {status:?}");
            thread::sleep(Duration::from_millis(1));
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_claim_does_not_wait_behind_a_probe_that_hangs() {
        let arbiter = Arc::new(Slow::default());
        let mut arbiter_client = arbiter_client(&arbiter);
        let status = until(&arbiter_client, "reachable", |status| status.reachable == Some(true));
        assert!(status.answer_ns.is_some() && status.unreachable_ms.is_none() && status.location == "here");
        arbiter.hang(true);
        let status = until(&arbiter_client, "unreachable", |status| status.reachable == Some(false));
        assert_eq!(status.trouble.as_deref(), Some("it does not answer"));
        assert!(status.unreachable_ms >= Some(50), "{status:?}");
        for _ in 0..20 {
            arbiter_client.ask(Question::Claim { expected: None, generation: 1, shared_with: None });
            assert_eq!(arbiter_client.answer().await, Answer::Won);
        }
        // The claim was answered, and the probe still hangs.
        assert_eq!(arbiter_client.status().reachable, Some(false));
        // A question that hangs still gets an answer. So does the next one when the thread is free again.
        arbiter_client.ask(Question::Read);
        assert_eq!(arbiter_client.answer().await, Answer::Unreachable);
        arbiter_client.ask(Question::Claim { expected: None, generation: 1, shared_with: None });
        arbiter.hang(false);
        assert_eq!(arbiter_client.answer().await, Answer::Won);
        until(&arbiter_client, "reachable again", |status| status.reachable == Some(true) && status.trouble.is_none());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_replica_wins_only_the_generation_after_that_of_its_own_pair() {
        const PEER: u64 = 2;
        for (winner, wins) in [(1, true), (PEER, true), (3, false)] {
            let directory = tempfile::tempdir().unwrap();
            let arbiter = Arc::new(lockstep_arbiter::register::RegisterFile::open(directory.path()).unwrap());
            let identity = |process| Identity::new("vm", process, "host", "cpu").unwrap();
            arbiter.compare_and_set("vm", None, &identity(winner).claim(1)).unwrap();
            let times = Times { deadline: Duration::from_secs(60), ..Times::default() };
            let mut client = ArbiterClient::new(arbiter, identity(1), times).unwrap();
            client.expect(1, Some(PEER));
            client.expect(1, None);
            client.ask(Question::Claim { expected: Some(1), generation: 2, shared_with: None });
            assert_eq!(client.answer().await, if wins { Answer::Won } else { Answer::Lost(identity(winner).claim(1)) });
        }
    }

    #[test]
    fn a_peek_replaces_a_few_probes_if_it_confirms_the_last_one() {
        let claim = |generation| Some(Identity::new("vm", 1, "host", "cpu").unwrap().claim(generation));
        let arbiter = Arc::new(Slow { holds: claim(1).into(), shows: claim(1).into(), ..Slow::default() });
        let mut prober = Prober { arbiter: arbiter.clone(), vm: "vm".into(), last: None };
        assert_eq!(prober.probe().unwrap(), claim(1));
        arbiter.fails.store(true, SeqCst);
        assert_eq!((0..1000).take_while(|_| prober.probe().is_ok()).count(), Prober::PEEKS as usize);
        assert!(prober.probe().is_err(), "no peek ends a failure");
        arbiter.fails.store(false, SeqCst);
        *arbiter.holds.lock().unwrap() = claim(2);
        for _ in 0..2 {
            assert_eq!(prober.probe().unwrap(), claim(2), "an outdated peek does not count");
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn why_and_since_when_it_cannot_be_asked_is_known() {
        let arbiter = Arc::new(Slow::default());
        arbiter.fails.store(true, SeqCst);
        let arbiter_client = arbiter_client(&arbiter);
        let first = until(&arbiter_client, "unreachable", |status| status.reachable == Some(false));
        assert_eq!(first.trouble.as_deref(), Some("cannot read /r: no such luck"));
        assert_eq!((first.answered_ms, first.answer_ns), (None, None));
        let since = first.unreachable_ms.unwrap();
        until(&arbiter_client, "unreachable for longer", |status| status.unreachable_ms > Some(since + 20));
        arbiter.fails.store(false, SeqCst);
        until(&arbiter_client, "reachable", |status| status.reachable == Some(true) && status.unreachable_ms.is_none());
    }

    #[test]
    fn the_threads_end_with_it() {
        let arbiter = Arc::new(Slow::default());
        drop(arbiter_client(&arbiter));
        let begun = Instant::now();
        while Arc::strong_count(&arbiter) > 1 {
            assert!(begun.elapsed() < Duration::from_secs(60));
            thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn a_probe_notices_that_the_register_is_gone_or_somebody_elses() {
        let arbiter = Arc::new(Slow::default());
        let mut arbiter_client = arbiter_client(&arbiter);
        until(&arbiter_client, "reachable", |status| status.reachable == Some(true));
        assert_eq!(arbiter_client.status().register, RegisterStatus::Unknown, "nothing is to be expected yet");
        let claim =
            |generation, host| Claim { generation, host, host_name: "other".into(), shared_with: None, control: None };
        let gone = |held| RegisterStatus::Gone { expected: 4, held };
        let taken = |generation| RegisterStatus::Taken { generation, host: "other".into() };
        arbiter_client.expect(4, Some(7));
        for (holds, wanted) in [
            (None, gone(None)),
            (Some(claim(4, 7)), RegisterStatus::Held),
            (Some(claim(3, 7)), gone(Some(3))),
            (Some(claim(4, 1)), RegisterStatus::Held),
            (Some(claim(4, 9)), taken(4)),
            (Some(claim(5, 1)), RegisterStatus::Held),
            (Some(claim(5, 7)), taken(5)),
            (Some(Claim { shared_with: Some(1), ..claim(5, 7) }), RegisterStatus::Held),
        ] {
            *arbiter.holds.lock().unwrap() = holds;
            let status = until(&arbiter_client, "as found", |status| status.register == wanted);
            assert_eq!(status.reachable, Some(true));
            assert_eq!(status.forbids_failover(), wanted != RegisterStatus::Held);
            assert_eq!(status.to_string().contains("no failover is possible now"), status.forbids_failover());
        }
    }
}
