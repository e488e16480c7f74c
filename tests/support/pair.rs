//! Runs a primary and its backup as processes, on loopback or on the hosts of a site, with a relay between them if the
//! test needs one.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use lockstep::arbiter::register::RegisterFile;
use lockstep::console::status::Status;
use lockstep::testbed::pair::{Host, Vm, words};
use lockstep::testbed::process::Process;
use lockstep::testbed::site::{Site, net_option};

use super::console::{Console, reports, status};
use super::eventually;
use super::linux::redis_image;
use super::relay::Relay;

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

/// A running pair.
pub struct Pair {
    pub primary: Process,
    pub backup: Process,
    relay: Option<Relay>,
    /// The console ports of the primary and the backup.
    pub consoles: [String; 2],
    pub vm: Vm,
    /// Only one pair of a test process runs at a time: two pairs on two processors would mostly test the scheduler.
    _turn: MutexGuard<'static, ()>,
}

static TURN: Mutex<()> = Mutex::new(());

/// Waits until no other pair of this process runs.
pub fn turn() -> MutexGuard<'static, ()> {
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Panics if KVM is not available.
#[track_caller]
pub fn needs_kvm() {
    let kvm = std::fs::File::options().read(true).write(true).open("/dev/kvm");
    assert!(kvm.is_ok(), "/dev/kvm cannot be opened: this test runs machines and needs KVM");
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
        needs_kvm();
        let turn = turn();
        let vm = setup.vm(hosts);
        let primary = vm.primary(&vm.hosts[0], &[]).unwrap();
        let channel = primary.channel().unwrap();
        let relay = setup.relay.then(|| Relay::to(&channel, vm.hosts[1].namespace.as_ref()));
        let backup = vm.backup(&vm.hosts[1], &relay.as_ref().map_or(channel, Relay::address), &[]).unwrap();
        let consoles = [&primary, &backup].map(|replica| replica.control().unwrap());
        let pair = Pair { primary, backup, relay, consoles, vm, _turn: turn };
        pair.waits_for(0, "protected");
        pair
    }

    /// The relay between the hosts.
    pub fn relay(&self) -> &Relay {
        self.relay.as_ref().expect("a pair with a relay")
    }

    /// The process on a host: 0 is the first primary, 1 its backup.
    pub fn side(&mut self, side: usize) -> &mut Process {
        [&mut self.primary, &mut self.backup].into_iter().nth(side).expect("one of two")
    }

    /// Kills the backup and waits until the guest runs unprotected.
    #[track_caller]
    pub fn lose_backup(&mut self) {
        self.backup.kill();
        self.waits_for(0, "unprotected");
    }

    /// Starts another backup with these options for the guest on the primary. It does not use the relay, because the
    /// relay has to record a channel from the boot on.
    #[track_caller]
    pub fn join_backup(&mut self, options: &[&str]) {
        self.backup = self.vm.backup(&self.vm.hosts[1], &self.primary.channel().unwrap(), options).unwrap();
        self.consoles[1] = self.backup.control().unwrap();
    }

    /// A console client that knows both hosts.
    pub fn console(&self) -> Console {
        Console::attach(&self.consoles, None)
    }

    /// A console client that knows only one host.
    pub fn witness(&self, side: usize) -> Console {
        Console::attach(&self.consoles[side..=side], None)
    }

    /// The status of a host.
    pub fn status(&self, side: usize) -> Option<Status> {
        status(&self.consoles[side], self.vm.hosts[side].namespace.as_ref())
    }

    /// Waits until `wanted` returns a value for a host's status.
    #[track_caller]
    pub fn says<T: Send>(&self, side: usize, what: &str, wanted: impl FnMut(&Status) -> Option<T> + Send) -> T {
        reports([&self.primary, &self.backup][side], what, wanted)
    }

    /// Waits until a host is in this state of the protocol.
    #[track_caller]
    pub fn waits_for(&self, side: usize, state: &str) {
        self.says(side, state, |status| (status.state.as_str() == state).then_some(()));
    }

    /// Waits until one host runs the guest alone, and returns it. There must never be two.
    #[track_caller]
    pub fn one_lives(&self) -> usize {
        eventually("one lives", || {
            let lives =
                [0, 1].map(|side| self.status(side).is_some_and(|status| status.state.as_str() == "unprotected"));
            assert!(lives != [true, true], "both live");
            lives.iter().position(|&lives| lives)
        })
    }

    /// Checks that a process has not ended.
    #[track_caller]
    pub fn runs(&mut self, side: usize) {
        let process = self.side(side);
        assert_eq!(process.ended(), None, "{:?}", process.said());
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
