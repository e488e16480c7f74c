//! Runs a VM on two hosts, on loopback or of a site, with a relay between them if the test needs one. A test starts,
//! stops and kills their processes as often as it likes.

use std::path::PathBuf;
use std::process::Output;
use std::time::{Duration, Instant};

use lockstep_arbiter::register::RegisterFile;
use lockstep_hypervisor::status::Status;
use lockstep_testbed::pair::{Host, Vm, words};
use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::{Site, net_option};
use nix::sys::signal::Signal;

use crate::console::{Console, reports, status};
use crate::eventually;
use crate::linux::redis_image;
use crate::relay::Relay;

/// The configuration of a VM.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The root image, if the guest is a Linux program.
    pub root: Option<String>,
    /// The application or program, and its arguments.
    pub guest: Vec<String>,
    /// The guest's memory, in MiB.
    pub memory_mib: u64,
    /// Whether the guest has a network card. Its hosts must be those of a site.
    pub net: bool,
    /// Whether there is a relay in the logging channel.
    pub relay: bool,
    /// The arbiter. `None`: a directory of the VM.
    pub arbiter: Option<String>,
    /// More options of all hosts.
    pub options: Vec<String>,
    /// More options of a host that boots the guest.
    pub primary_options: Vec<String>,
}

impl Setup {
    /// A guest that runs an application of the built-in image and uses only the console. `guest` is the application's
    /// name and arguments.
    pub fn of(guest: &str) -> Setup {
        Setup {
            root: None,
            guest: words(guest),
            memory_mib: 32,
            net: false,
            relay: true,
            arbiter: None,
            options: Vec::new(),
            primary_options: Vec::new(),
        }
    }

    /// A guest that runs a Linux program from this root image.
    pub fn program(root: String, program: Vec<String>) -> Setup {
        Setup { root: Some(root), guest: program, memory_mib: 512, ..Setup::of("") }
    }

    /// A guest on a network that runs Debian's redis-server.
    pub fn redis() -> Setup {
        Setup { net: true, relay: false, ..Setup::program(redis_image(), redis()) }
    }

    /// The same. The server answers only when all data so far is on stable storage.
    pub fn durable_redis() -> Setup {
        Setup { guest: durable_redis(), ..Setup::redis() }
    }

    /// The options that boot the guest. They end with its arguments.
    pub fn boots(&self) -> Vec<String> {
        let (option, image, arguments) = match &self.root {
            Some(root) => ("--root", root, &self.guest[..]),
            None => ("--guest", &self.guest[0], &self.guest[1..]),
        };
        [&[option.to_owned(), image.clone(), "--".into()][..], arguments].concat()
    }

    /// The VM on these hosts. The timeout is longer than in production, because the tests share two processors. A false
    /// alarm would be safe, but it is not what the tests want to check.
    #[track_caller]
    pub fn vm(&self, hosts: [Host; 2]) -> Vm {
        let mut boots = words(&format!("--timeout 1000 --memory {}", self.memory_mib));
        let mut vm = Vm::new(hosts, Vec::new()).unwrap();
        if self.net {
            boots.extend(["--net".into(), net_option()]);
            vm.follows.extend(words("--net tap=tap0"));
        }
        if let Some(root) = &self.root {
            vm.follows.extend(["--root".into(), root.clone()]);
        }
        boots.extend(self.primary_options.iter().cloned().chain(self.boots()));
        vm.boots = boots;
        vm.options = self.options.clone();
        vm.arbiter = self.arbiter.clone().unwrap_or(vm.arbiter);
        vm
    }
}

/// The command for a redis-server that accepts clients from the network and keeps all data in memory.
pub fn redis() -> Vec<String> {
    ["redis-server", "--protected-mode", "no", "--save", ""].map(str::to_owned).to_vec()
}

/// The command for a redis-server that answers only when all data so far is on stable storage.
pub fn durable_redis() -> Vec<String> {
    let options = ["--dir", "/data", "--appendonly", "yes", "--appendfsync", "always"].map(str::to_owned);
    [&redis()[..], &options].concat()
}

/// The exit status of a backup that has diverged.
const DIVERGED: i32 = 3;

/// A VM and the processes on its two hosts. Replica 0 has the first primary, and side 1 its backup.
pub struct Pair {
    sides: [Option<Process>; 2],
    /// Which of them are stopped. They do not answer.
    asleep: [bool; 2],
    relay: Option<Relay>,
    /// The console ports. Those of a site's hosts never change.
    pub consoles: [String; 2],
    /// The number of processes that were started.
    pub started: u64,
    /// Words in the report of a divergence that the test causes on purpose.
    pub expected_divergence: Option<&'static str>,
    pub vm: Vm,
}

/// Whether a process chooses the port of this address, so that only the process can tell it.
fn is_chosen_later(address: &str) -> bool {
    address.ends_with(":0")
}

/// Waits until a process has ended because it lost the guest.
#[track_caller]
pub fn lost(replica: &mut Process) {
    let status = replica.ends().unwrap();
    let said = replica.said();
    assert_eq!(status.code(), Some(1), "{said:?}");
    assert!(said.iter().any(|line| line.contains("stopped: lost generation 2")), "{said:?}");
}

impl Pair {
    /// Two hosts without processes.
    #[track_caller]
    pub fn new(hosts: [Host; 2], setup: &Setup) -> Pair {
        Pair {
            sides: [None, None],
            asleep: [false; 2],
            relay: None,
            consoles: hosts.each_ref().map(|host| host.control.clone()),
            started: 0,
            expected_divergence: None,
            vm: setup.vm(hosts),
        }
    }

    /// Starts a pair on loopback and waits until the guest runs and is protected.
    #[track_caller]
    pub fn start(setup: &Setup) -> Pair {
        Self::at(["first", "second"].map(Host::loopback), setup)
    }

    /// The same on the first two hosts of a site.
    #[track_caller]
    pub fn on(site: &Site, setup: &Setup) -> Pair {
        Self::at([0, 1].map(|host| Host::of(site, host)), setup)
    }

    #[track_caller]
    fn at(hosts: [Host; 2], setup: &Setup) -> Pair {
        let mut pair = Pair::new(hosts, setup);
        pair.boots_with(0, &[]);
        let channel = pair.side(0).channel().unwrap();
        pair.relay = setup.relay.then(|| Relay::to(&channel, pair.vm.hosts[1].namespace.as_ref()));
        let backup = pair.vm.backup(&pair.vm.hosts[1], &pair.relay.as_ref().map_or(channel, Relay::address), &[]);
        pair.replace(1, backup);
        pair.side(1).control().unwrap();
        pair.waits_for(0, "protected");
        pair
    }

    /// The first two hosts of a site without processes. Digests are frequent, for [`Pair::agrees`].
    #[track_caller]
    pub fn idle(site: &Site, setup: &Setup) -> Pair {
        let mut pair = Pair::new([0, 1].map(|host| Host::of(site, host)), setup);
        pair.vm.options.extend(words("--digest-interval 200"));
        pair
    }

    /// The same with a guest that runs on side 0 without a backup.
    #[track_caller]
    pub fn alone(site: &Site, setup: &Setup) -> Pair {
        let mut pair = Pair::idle(site, setup);
        pair.boots(0, true);
        pair.waits_for(0, "unprotected");
        pair
    }

    #[track_caller]
    fn replace(&mut self, side: usize, process: anyhow::Result<Process>) {
        let process = process.unwrap();
        if is_chosen_later(&self.vm.hosts[side].control) {
            self.consoles[side] = process.control().unwrap();
        }
        self.started += 1;
        self.asleep[side] = false;
        self.sides[side] = Some(process);
    }

    /// Boots the guest on a host. With `alone`, it does not wait for a backup.
    #[track_caller]
    pub fn boots(&mut self, side: usize, alone: bool) {
        let peer = self.vm.hosts[1 - side].channel.clone();
        let mut options = if alone { vec!["--start-alone"] } else { Vec::new() };
        if self.vm.options.iter().any(|option| option == "--rejoin") {
            options.extend(["--peer", &peer]);
        }
        self.boots_with(side, &options);
    }

    /// Starts a primary with these options.
    #[track_caller]
    pub fn boots_with(&mut self, side: usize, options: &[&str]) {
        self.is_sound(side);
        self.replace(side, self.vm.primary(&self.vm.hosts[side], options));
    }

    /// Starts a backup on a host. Does not wait until it has joined.
    #[track_caller]
    pub fn joins(&mut self, side: usize) {
        // The copy of the log is in this directory, so it is removed even after SIGKILL.
        let log = self.vm.directory.path().join(format!("{}.lslog", self.started)).display().to_string();
        self.joins_with(side, &["--log", &log, "--log-limit", "64"]);
    }

    /// The same with these options. It does not use the relay, which has to record a channel from the boot on.
    #[track_caller]
    pub fn joins_with(&mut self, side: usize, options: &[&str]) {
        self.is_sound(side);
        let channel = match &self.vm.hosts[1 - side].channel {
            channel if is_chosen_later(channel) => self.side(1 - side).channel().unwrap(),
            channel => channel.clone(),
        };
        self.replace(side, self.vm.backup(&self.vm.hosts[side], &channel, options));
    }

    /// The relay between the hosts.
    pub fn relay(&self) -> &Relay {
        self.relay.as_ref().expect("a pair with a relay")
    }

    /// The last process that was started on a host.
    #[track_caller]
    pub fn side(&self, side: usize) -> &Process {
        self.sides[side].as_ref().expect("a process on this host")
    }

    /// The same, to wait for its end.
    #[track_caller]
    pub fn side_mut(&mut self, side: usize) -> &mut Process {
        self.sides[side].as_mut().expect("a process on this host")
    }

    /// The processes of both hosts.
    #[track_caller]
    pub fn sides(&self) -> [&Process; 2] {
        [self.side(0), self.side(1)]
    }

    /// The same, to wait for their ends.
    pub fn sides_mut(&mut self) -> [&mut Process; 2] {
        self.sides.each_mut().map(|side| side.as_mut().expect("a process on each host"))
    }

    /// Kills the process on a host.
    #[track_caller]
    pub fn kill(&mut self, side: usize) {
        self.side_mut(side).kill();
        self.asleep[side] = false;
        self.is_sound(side);
    }

    /// Sends a signal to the process on a host.
    #[track_caller]
    pub fn signal(&mut self, side: usize, signal: Signal) {
        self.side(side).signal(signal);
        self.asleep[side] = signal == Signal::SIGSTOP;
    }

    /// Kills the backup on side 1 and waits until the guest runs unprotected.
    #[track_caller]
    pub fn lose_backup(&mut self) {
        self.kill(1);
        self.waits_for(0, "unprotected");
    }

    /// A console client that knows both hosts.
    pub fn console(&self) -> Console {
        Console::attach(&self.consoles, self.vm.hosts[0].namespace.as_ref())
    }

    /// A console client that knows only one host.
    pub fn witness(&self, side: usize) -> Console {
        Console::attach(&self.consoles[side..=side], self.vm.hosts[side].namespace.as_ref())
    }

    /// Runs a `lockstep` command on a host.
    #[track_caller]
    pub fn lockstep(&self, side: usize, arguments: &[&str]) -> Output {
        self.starts(side, arguments).output().unwrap()
    }

    /// The same, without waiting for its end.
    pub fn starts(&self, side: usize, arguments: &[&str]) -> Process {
        let namespace = self.vm.hosts[side].namespace.as_ref();
        Process::start(arguments[0], process::lockstep(arguments), namespace).unwrap()
    }

    /// Runs `lockstep COMMAND` with both hosts' addresses. It must succeed.
    #[track_caller]
    pub fn operates(&self, command: &str) {
        let output = self.lockstep(0, &[command, &self.consoles.join(",")]);
        assert!(output.status.success(), "lockstep {command}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// The status of a host. `None`: it does not answer.
    pub fn status(&self, side: usize) -> Option<Status> {
        let process = self.sides[side].as_ref().filter(|_| !self.asleep[side])?;
        status(&self.consoles[side], process.namespace())
    }

    /// The protocol state of a host. `-`: it does not answer.
    pub fn state(&self, side: usize) -> String {
        self.status(side).map_or_else(|| "-".into(), |status| status.state.to_string())
    }

    /// Waits until `wanted` returns a value for a host's status. Panics if the process has ended.
    #[track_caller]
    pub fn says<T: Send>(&self, side: usize, what: &str, wanted: impl FnMut(&Status) -> Option<T> + Send) -> T {
        reports(self.side(side), what, wanted)
    }

    /// Waits until a host is in this state of the protocol.
    #[track_caller]
    pub fn waits_for(&self, side: usize, state: &str) {
        self.says(side, state, |status| (status.state.as_str() == state).then_some(()));
    }

    /// Waits until the other host protects the guest on `primary`.
    #[track_caller]
    pub fn protected(&self, primary: usize) {
        self.waits_for(primary, "protected");
        self.waits_for(1 - primary, "following");
    }

    /// Waits until the backup has replayed all entries that its primary has logged so far. They include digests, so the
    /// backup has not diverged.
    #[track_caller]
    pub fn agrees(&self, primary: usize) {
        let begun = Instant::now();
        let entries = self.says(primary, "is protected for three digests", |status| {
            assert_eq!(status.state.as_str(), "protected", "{status}");
            (begun.elapsed() > Duration::from_millis(700)).then_some(status.entries)
        });
        self.says(1 - primary, "has replayed what there was", |status| {
            let executed = status.entries.checked_sub(status.execution_lag_entries.unwrap_or(0))?;
            (executed >= entries).then_some(())
        });
    }

    /// Waits until one host runs the guest alone, and returns it. There must never be two.
    #[track_caller]
    pub fn one_lives(&self) -> usize {
        eventually("one lives", || {
            let lives = [0, 1].map(|side| self.state(side) == "unprotected");
            assert!(lives != [true, true], "both live");
            lives.iter().position(|&lives| lives)
        })
    }

    /// Checks that a process has not ended.
    #[track_caller]
    pub fn runs(&mut self, side: usize) {
        let process = self.side_mut(side);
        assert_eq!(process.ended(), None, "{:?}", process.said());
    }

    /// Checks that the last process on a host has neither diverged nor panicked.
    #[track_caller]
    pub fn is_sound(&mut self, side: usize) {
        let Some(process) = &mut self.sides[side] else { return };
        let (status, said) = (process.ended(), process.said());
        let is_expected = |line: &String| self.expected_divergence.is_some_and(|words| line.contains(words));
        let is_wrong = |line: &String| {
            !is_expected(line) && ["diverge", "panicked"].iter().any(|word| line.to_lowercase().contains(word))
        };
        let has_diverged = status.is_some_and(|status| status.code() == Some(DIVERGED));
        assert!(
            !said.iter().any(is_wrong) && (!has_diverged || said.iter().any(is_expected)),
            "host {side}: {status:?}: {said:?}"
        );
    }

    /// The same for both hosts.
    #[track_caller]
    pub fn nothing_is_wrong(&mut self) {
        self.is_sound(0);
        self.is_sound(1);
    }

    /// The contents of the arbiter's register.
    pub fn register(&self) -> String {
        eventually("the register can be read", || std::fs::read_to_string(self.register_file()).ok())
    }

    /// The current file of the arbiter's register.
    pub fn register_file(&self) -> PathBuf {
        let register = RegisterFile::open(&self.vm.directory.path().join("arbiter")).and_then(|file| file.path("vm"));
        register.expect("the arbiter's directory is there")
    }
}
