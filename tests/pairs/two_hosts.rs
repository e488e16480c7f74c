//! Tests a pair on two simulated hosts, which are network namespaces with their own addresses and links
//! (`scripts/two-hosts`). The guest survives a killed host, a disconnected host, a cut logging channel, and a slow or
//! lossy link. There are never two live hosts.

use std::process::Command;
use std::time::Duration;

use lockstep_testbed::keys;
use lockstep_testbed::process::{Process, program};
use lockstep_testbed::site::Namespace;
use support::console::{Console, status};
use support::load::{Job, Load};
use support::pair::lost;
use support::{Random, eventually, seed};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/two-hosts");
const CONSOLES: [&str; 2] = ["10.77.2.1:7701", "10.77.2.2:7701"];

/// Two hosts and a client's namespace. They are removed at the end of the test.
struct Hosts {
    id: String,
}

impl Hosts {
    #[track_caller]
    fn up() -> Hosts {
        assert!(nix::unistd::geteuid().is_root(), "this test makes network namespaces and needs root");
        keys::provide().unwrap();
        let hosts = Hosts { id: format!("t{:05}", std::process::id() % 100_000) };
        hosts.tell("up");
        hosts
    }

    fn words(&self, words: &str) -> Vec<String> {
        let mut all = vec![SCRIPT.to_owned(), "--id".to_owned(), self.id.clone()];
        all.extend(words.split(' ').map(str::to_owned));
        all
    }

    /// Runs a command of the script on the hosts or their links.
    #[track_caller]
    fn tell(&self, what: &str) {
        let words = self.words(what);
        let done = Command::new(&words[0]).args(&words[1..]).output().expect("the script can be started");
        assert!(done.status.success(), "two-hosts {what}: {}", String::from_utf8_lossy(&done.stderr));
    }

    /// Starts a replica with a command of the script.
    #[track_caller]
    fn start(&self, role: &str, arguments: &[String]) -> Process {
        let words = self.words(role);
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).args(arguments).env("LOCKSTEP", program()).env("LOCKSTEP_LOG", "lockstep=info");
        command.envs(lockstep_transport::environment());
        Process::start(role, command, None).unwrap()
    }

    fn client(&self) -> Namespace {
        Namespace::named(format!("lockstep-{}-client", self.id))
    }

    /// The protocol state of a host, as the client sees it. `None`: the host does not answer.
    fn state(&self, side: usize) -> Option<String> {
        status(CONSOLES[side], Some(&self.client())).map(|status| status.state.to_string())
    }

    #[track_caller]
    fn pair(&self, job: Job) -> [Process; 2] {
        let setup = job.setup();
        let mut arguments: Vec<String> =
            ["--name", "vm", "--memory", "32", "--timeout", "1000"].map(str::to_owned).to_vec();
        arguments.extend(setup.boots());
        let primary = self.start("primary", &arguments);
        primary.address("logging channel").unwrap();
        let backup = self.start("backup", &["--name", "vm"].map(str::to_owned));
        eventually("the pair is protected", || (self.state(0)? == "protected").then_some(()));
        [primary, backup]
    }

    fn console(&self) -> Console {
        Console::attach(&CONSOLES.map(str::to_owned), Some(&self.client()))
    }

    /// Waits until a host runs alone, and checks both.
    #[track_caller]
    fn one_lives(&self, sides: &[usize]) -> usize {
        eventually("one lives", || {
            let lives = [0, 1].map(|side| matches!(self.state(side).as_deref(), Some("unprotected")));
            assert!(lives != [true, true], "both live");
            sides.iter().copied().find(|&side| lives[side])
        })
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let words = self.words("down");
        let done = Command::new(&words[0]).args(&words[1..]).status();
        assert!(std::thread::panicking() || done.is_ok_and(|status| status.success()), "the hosts are not down");
    }
}

#[test]
fn a_killed_host() {
    let mut random = Random::new(seed());
    for job in [Job::Typing, Job::Printing] {
        let hosts = Hosts::up();
        let [mut primary, mut backup] = hosts.pair(job);
        let mut load = Load::begin(job, hosts.console(), &mut random);
        load.work_for(Duration::from_millis(random.below(200)), &mut random);
        primary.kill();
        assert_eq!(hosts.one_lives(&[1]), 1);
        load.work_for(Duration::from_millis(100), &mut random);
        load.finish(&mut random);
        backup.ends().unwrap();
    }
}

#[test]
fn a_pulled_cable_of_the_logging_channel() {
    let mut random = Random::new(seed());
    for cable in ["channel", "channel-a"] {
        let hosts = Hosts::up();
        let [mut primary, mut backup] = hosts.pair(Job::Typing);
        let mut load = Load::begin(Job::Typing, hosts.console(), &mut random);
        load.work_for(Duration::from_millis(100), &mut random);
        hosts.tell(&format!("cut {cable}"));
        let survivor = hosts.one_lives(&[0, 1]);
        lost(if survivor == 0 { &mut backup } else { &mut primary });
        hosts.tell(&format!("mend {cable}"));
        load.work_for(Duration::from_millis(100), &mut random);
        load.finish(&mut random);
        if survivor == 0 {
            primary.ends().unwrap()
        } else {
            backup.ends().unwrap()
        };
    }
}

#[test]
fn a_host_cut_off_from_everything() {
    let mut random = Random::new(seed());
    let hosts = Hosts::up();
    let [mut primary, mut backup] = hosts.pair(Job::Typing);
    let mut load = Load::begin(Job::Typing, hosts.console(), &mut random);
    load.work_for(Duration::from_millis(100), &mut random);
    hosts.tell("cut a");
    assert_eq!(hosts.one_lives(&[1]), 1);
    load.work_for(Duration::from_millis(200), &mut random);
    primary.hears("that it reaches no arbiter", |line| line.contains("no answer").then_some(())).unwrap();
    assert!(primary.ended().is_none(), "it waits");
    // When it is connected again, it learns that it has lost.
    hosts.tell("mend a");
    lost(&mut primary);
    load.finish(&mut random);
    backup.ends().unwrap();
}

#[test]
fn a_slow_link() {
    let mut random = Random::new(seed());
    let hosts = Hosts::up();
    let [mut primary, mut backup] = hosts.pair(Job::Typing);
    let mut load = Load::begin(Job::Typing, hosts.console(), &mut random);
    hosts.tell("slow 400");
    load.work_for(Duration::from_millis(1500), &mut random);
    assert_eq!(hosts.state(0).as_deref(), Some("protected"), "a slow link is no failure");
    primary.kill();
    assert_eq!(hosts.one_lives(&[1]), 1);
    load.finish(&mut random);
    backup.ends().unwrap();
}

#[test]
fn a_lossy_link() {
    let mut random = Random::new(seed());
    let hosts = Hosts::up();
    let [mut primary, mut backup] = hosts.pair(Job::Typing);
    let mut load = Load::begin(Job::Typing, hosts.console(), &mut random);
    hosts.tell("lose 5");
    load.work_for(Duration::from_millis(2000), &mut random);
    primary.kill();
    // After many lost packets, the primary may already have given the backup up and run alone. Then the guest died with
    // it.
    let protected = primary.said().iter().all(|line| !line.contains("lost the standby"));
    if protected {
        assert_eq!(hosts.one_lives(&[1]), 1);
        load.finish(&mut random);
        backup.ends().unwrap();
    } else {
        println!("the link lost so much that the pair had parted");
    }
}
