//! Tests failures during changes of a pair: a host is killed or stopped while sending the guest's state to a new
//! backup, while the roles change, or while the survivor goes live.
//!
//! Afterwards exactly one host runs the guest, its clients have lost no data, and it can be protected again. Only an
//! unprotected guest is lost with its host, and then no host continues with an incomplete state.
//! `scripts/campaign in-between` runs the long version.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::request;
use lockstep_os::task::Runtime;
use lockstep_testbed::pair::words;
use lockstep_testbed::site::{SERVER, Site};
use nix::sys::signal::Signal;
use support::net::crowd::Crowd;
use support::net::open;
use support::pair::{Pair, Setup};
use support::{Random, count_from, eventually, seed, within};

/// The number of recording clients.
const CLIENTS: usize = 5;

/// The change that is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum During {
    /// A new backup gets the guest's state.
    Transfer,
    /// The hosts switch their roles.
    Switch,
    /// The primary was killed, and its backup goes live.
    TakeOver,
    /// The primary is stopped, and its backup goes live.
    TakeOverFromSleeper,
}

/// The host that fails, and how. The names refer to the roles before the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Hit {
    KillBackup,
    KillHost,
    SleepBackup,
    SleepHost,
    /// The killed host returns at once as a backup.
    Return,
}

/// All combinations. The first ones are those of the short version.
const BLOWS: [(During, Hit); 12] = [
    (During::Transfer, Hit::KillBackup),
    (During::Switch, Hit::KillHost),
    (During::TakeOverFromSleeper, Hit::SleepBackup),
    (During::Transfer, Hit::SleepHost),
    (During::Switch, Hit::KillBackup),
    (During::Transfer, Hit::KillHost),
    (During::Switch, Hit::SleepHost),
    (During::TakeOver, Hit::SleepBackup),
    (During::Switch, Hit::SleepBackup),
    (During::Transfer, Hit::SleepBackup),
    (During::TakeOverFromSleeper, Hit::KillBackup),
    (During::TakeOver, Hit::Return),
];

/// A guest, its clients, and the host that runs it.
struct Ground {
    pair: Pair,
    crowd: Crowd,
    /// The host that runs the guest.
    host: usize,
}

impl Ground {
    /// A guest on host a without a backup. Its memory has enough data for a transfer of some time.
    fn new(site: &Site, random: &mut Random) -> Ground {
        let setup = Setup { options: words("--transfer-rate 16 --rejoin"), ..Setup::redis() };
        let pair = Pair::alone(site, &setup);
        let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, random);
        let mut filler = open(SERVER, &site.client()).expect("one more client connects");
        for key in 0..50 {
            let value: String = (0..100_000).map(|_| char::from(b'!' + random.below(90) as u8)).collect();
            filler.ask(&["SET", &format!("filler:{key}"), &value]).expect("it is set");
        }
        Ground { pair, crowd, host: 0 }
    }

    fn backup(&self) -> usize {
        1 - self.host
    }

    /// The states that the guest's host and its backup report.
    fn states(&self) -> [String; 2] {
        let (host, backup) = (self.host, self.backup());
        std::thread::scope(|scope| {
            let other = scope.spawn(|| self.pair.state(backup));
            let ours = self.pair.status(host).map_or_else(
                || "-".into(),
                |status| {
                    let taken = status.transfer.is_some_and(|transfer| transfer.stop_ns > 0);
                    if status.state.as_str() == "transferring" && taken {
                        "transferring, state taken".into()
                    } else {
                        status.state.to_string()
                    }
                },
            );
            [ours, other.join().expect("asking does not panic")]
        })
    }

    fn protect(&mut self) {
        if self.pair.state(self.host) == "unprotected" && self.pair.state(self.backup()) == "-" {
            self.pair.joins(self.backup());
        }
        self.pair.protected(self.host);
        self.pair.agrees(self.host);
    }

    fn unprotect(&mut self) {
        if self.pair.state(self.backup()) != "-" {
            self.pair.kill(self.backup());
        }
        self.pair.waits_for(self.host, "unprotected");
    }

    /// Waits until `side` has given up the other host. Returns true if it runs the guest alone, and false if it looks
    /// for a primary.
    fn settles(&mut self, side: usize) -> bool {
        let mut both = 0;
        let lives =
            self.pair.says(side, "goes on alone, or looks for a primary", |status| match status.state.as_str() {
                "unprotected" => Some(true),
                "connecting" => Some(false),
                _ => {
                    both += 1;
                    None
                }
            });
        let states = [0, 1].map(|side| self.pair.state(side));
        assert!(states.iter().filter(|state| *state == "unprotected").count() < 2, "both live: {states:?}");
        lives
    }

    /// Checks that the guest runs on `side` and answers its clients.
    fn runs_on(&mut self, side: usize) {
        self.host = side;
        self.crowd.goes_on(5);
        self.crowd.turn_the_page();
    }
}

/// The result of a round.
enum Fate {
    GoesOn,
    /// The guest was lost, which is allowed in this case.
    Lost,
}

fn pause(random: &mut Random, below_ms: u64) {
    std::thread::sleep(Duration::from_micros(random.below(below_ms * 1000)));
}

/// How far a backup has got with its takeover, according to its output.
fn stage(said: &[String]) -> &'static str {
    let says = |what: &str| said.iter().any(|line| line.contains(what));
    match (says("lost the primary"), says("going live")) {
        (_, true) => "going live, or live",
        (true, false) => "asking",
        (false, false) => "following",
    }
}

/// Waits until a state other than `usual` appears, or until `timeout` has passed.
fn aim(ground: &Ground, usual: &[&str], timeout: Duration) {
    let begun = Instant::now();
    while begun.elapsed() < timeout && ground.states().iter().all(|state| usual.contains(&state.as_str())) {}
}

fn round(
    ground: &mut Ground,
    during: During,
    hit: Hit,
    site: &Site,
    random: &mut Random,
    landed: &mut BTreeMap<String, u64>,
) -> Fate {
    let (host, backup) = (ground.host, ground.backup());
    let (mut switching, mut said_before) = (None, 0);
    // Half of the faults are timed to hit a short phase. The others come at random times.
    let aimed = random.below(2) == 0;
    match during {
        During::Transfer => {
            ground.unprotect();
            ground.pair.joins(backup);
            let begun = |status: &lockstep_hypervisor::status::Status| {
                matches!(status.state.as_str(), "transferring" | "joining" | "protected").then_some(())
            };
            ground.pair.says(host, "has begun a transfer", begun);
            if aimed {
                // The state was captured but not yet sent. Outputs already wait for a backup that does not protect the
                // guest yet.
                let taken = |status: &lockstep_hypervisor::status::Status| {
                    let taken = status.state.as_str() != "transferring"
                        || status.transfer.is_some_and(|transfer| transfer.stop_ns > 0);
                    taken.then_some(())
                };
                ground.pair.says(host, "has taken the state", taken);
            } else {
                pause(random, 1500);
            }
        }
        During::Switch => {
            ground.protect();
            let (namespace, address) = (site.host(0), ground.pair.consoles[host].clone());
            switching = Some(std::thread::spawn(move || {
                within(Some(&namespace), || {
                    let runtime = Runtime::single_threaded();
                    let ask = request::command(&address, Command::Switch, Duration::from_secs(20));
                    // Whether it was carried out depends on the fault.
                    runtime.expect("a runtime").block_on(ask).is_ok()
                })
            }));
            if aimed {
                aim(ground, &["protected", "following"], Duration::from_millis(500));
            } else {
                pause(random, 25);
            }
        }
        During::TakeOver => {
            ground.protect();
            said_before = ground.pair.side(backup).said().len();
            ground.pair.kill(host);
            pause(random, 12);
        }
        During::TakeOverFromSleeper => {
            ground.protect();
            said_before = ground.pair.side(backup).said().len();
            ground.pair.signal(host, Signal::SIGSTOP);
            if aimed {
                eventually("the standby gives its primary up", || {
                    (stage(&ground.pair.side(backup).said()[said_before..]) != "following").then_some(())
                });
            } else {
                std::thread::sleep(Duration::from_millis(950));
                pause(random, 150);
            }
        }
    }
    let taking_over = matches!(during, During::TakeOver | During::TakeOverFromSleeper);
    // A host that takes over is hit at once. Its output shows how far it got.
    let mut states = if taking_over { ["gone".into(), String::new()] } else { ground.states() };
    match hit {
        Hit::KillBackup => ground.pair.kill(backup),
        Hit::KillHost => ground.pair.kill(host),
        Hit::SleepBackup => ground.pair.signal(backup, Signal::SIGSTOP),
        Hit::SleepHost => ground.pair.signal(host, Signal::SIGSTOP),
        Hit::Return => ground.pair.joins(host),
    }
    if taking_over {
        states[1] = stage(&ground.pair.side(backup).said()[said_before..]).into();
    }
    let place = format!("{during:?}, {hit:?}: {} / {}", states[0], states[1]);
    println!("  {place}");
    *landed.entry(place).or_default() += 1;

    let fate = match (during, hit) {
        (During::TakeOverFromSleeper, Hit::SleepBackup | Hit::KillBackup) => {
            // No host is running. The old primary resumes, and has either won or lost.
            ground.pair.signal(host, Signal::SIGCONT);
            let host_lives = ground.settles(host);
            if hit == Hit::SleepBackup {
                ground.pair.signal(backup, Signal::SIGCONT);
            }
            match (host_lives, hit) {
                (true, _) => {
                    ground.runs_on(host);
                    Fate::GoesOn
                }
                (false, Hit::SleepBackup) => {
                    ground.runs_on(backup);
                    Fate::GoesOn
                }
                // The host that had won is dead, and the other one must not continue.
                (false, _) => Fate::Lost,
            }
        }
        (During::TakeOver, _) => {
            // No other host is left, so the stopped one resumes and goes live.
            if hit == Hit::SleepBackup {
                std::thread::sleep(Duration::from_millis(1200));
                ground.pair.signal(backup, Signal::SIGCONT);
            }
            ground.runs_on(backup);
            Fate::GoesOn
        }
        (_, Hit::KillBackup | Hit::SleepBackup) => {
            // The guest's host continues. After a complete switch, it takes over again.
            assert!(ground.settles(host), "the guest's host lives on: {states:?}");
            ground.runs_on(host);
            if hit == Hit::SleepBackup {
                ground.pair.signal(backup, Signal::SIGCONT);
            }
            Fate::GoesOn
        }
        (_, Hit::KillHost | Hit::SleepHost | Hit::Return) => {
            let backup_lives = ground.settles(backup);
            if hit == Hit::SleepHost {
                ground.pair.signal(host, Signal::SIGCONT);
            }
            if backup_lives {
                ground.runs_on(backup);
                Fate::GoesOn
            } else {
                // The backup did not protect the guest yet.
                assert_eq!(during, During::Transfer, "a standby that was protecting the guest lives on: {states:?}");
                assert_ne!(states[1], "following", "a standby that followed lives on");
                if hit == Hit::SleepHost {
                    ground.runs_on(host);
                    Fate::GoesOn
                } else {
                    Fate::Lost
                }
            }
        }
    };
    if let Some(switching) = switching {
        let _ = switching.join().expect("asking does not panic");
    }
    ground.pair.nothing_is_wrong();
    fate
}

#[test]
fn exactly_one_host_goes_on_whenever_the_other_dies() {
    let seed = seed();
    let mut random = Random::new(seed);
    let rounds = count_from("LOCKSTEP_KILLS", 3);
    let site = Site::new(2, 0).unwrap();
    let mut ground = None;
    let (mut landed, mut calls, mut lost) = (BTreeMap::new(), 0, 0);
    for number in 0..rounds {
        let (during, hit) = BLOWS[number as usize % BLOWS.len()];
        println!("seed {seed} round {number}: {hit:?} during {during:?}");
        let mut standing = ground.take().unwrap_or_else(|| Ground::new(&site, &mut random));
        match round(&mut standing, during, hit, &site, &mut random, &mut landed) {
            Fate::GoesOn => {
                // The interrupted transfer is repeated. A stopped host returns by itself, and a killed one is started
                // again.
                standing.protect();
                ground = Some(standing);
            }
            Fate::Lost => {
                lost += 1;
                for side in [0, 1] {
                    let state = standing.pair.state(side);
                    assert!(matches!(&*state, "-" | "connecting"), "nobody goes on with a lost guest: {state}");
                }
                // Until then there was one guest.
                let seen = standing.crowd.has_lost_its_server();
                seen.is_linearizable();
                calls += seen.calls;
            }
        }
        // The clients' results are checked when their guest is lost, or at the end.
        if number + 1 == rounds
            && let Some(standing) = ground.take()
        {
            let seen = standing.crowd.finish();
            seen.is_linearizable();
            calls += seen.calls;
        }
    }
    for (place, count) in &landed {
        println!("{count:3} {place}");
    }
    println!(
        "{rounds} blows in between, {} different places hit, {lost} unprotected guests lost with their hosts, {calls} \
         recorded calls: linearizable, no reset, no error, never two",
        landed.len()
    );
}
