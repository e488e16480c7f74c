//! A guest on the two hosts of a site whose processes are started, stopped and killed repeatedly. Each host keeps its
//! addresses.

use std::process::Output;
use std::sync::MutexGuard;
use std::time::Duration;

use lockstep::console::status::Status;
use lockstep::testbed::pair::{Host, Vm, words};
use lockstep::testbed::process::{self, Process};
use lockstep::testbed::site::Site;
use nix::sys::signal::Signal;

use crate::common::console::{Console, reports, status};
use crate::common::pair::{Setup, needs_kvm, turn};

/// The exit status of a backup that has diverged.
const DIVERGED: i32 = 3;

/// The guest and its hosts.
pub struct Cluster {
    /// The processes on host a and on host b.
    sides: [Option<Process>; 2],
    /// Which of them are stopped. They do not answer.
    asleep: [bool; 2],
    /// The number of processes that were started.
    pub started: u64,
    /// Whether a host that has lost the guest becomes a backup by itself.
    rejoin: bool,
    pub vm: Vm,
    _turn: MutexGuard<'static, ()>,
}

impl Cluster {
    /// Two hosts without processes.
    #[track_caller]
    pub fn new(site: &Site, setup: &Setup) -> Cluster {
        needs_kvm();
        let turn = turn();
        let mut vm = setup.vm([0, 1].map(|host| Host::of(site, host)));
        vm.options.extend(words("--digest-interval 200"));
        let rejoin = setup.options.iter().any(|option| option == "--rejoin");
        Cluster { sides: [None, None], asleep: [false; 2], started: 0, rejoin, vm, _turn: turn }
    }

    /// A guest that runs on host a without a backup.
    #[track_caller]
    pub fn alone(site: &Site, setup: &Setup) -> Cluster {
        let mut cluster = Cluster::new(site, setup);
        cluster.boots(0, true);
        cluster.waits_for(0, "unprotected");
        cluster
    }

    /// The address of a host's console.
    pub fn console_of(&self, side: usize) -> &str {
        &self.vm.hosts[side].control
    }

    #[track_caller]
    fn started(&mut self, side: usize, process: anyhow::Result<Process>) {
        self.started += 1;
        self.sides[side] = Some(process.unwrap());
    }

    /// Boots the guest on a host. With `alone`, it does not wait for a backup.
    #[track_caller]
    pub fn boots(&mut self, side: usize, alone: bool) {
        self.look_back(side);
        let mut more = if alone { vec!["--start-alone"] } else { Vec::new() };
        if self.rejoin {
            more.extend(["--peer", &self.vm.hosts[1 - side].channel]);
        }
        let process = self.vm.primary(&self.vm.hosts[side], &more);
        self.started(side, process);
    }

    /// Starts a backup on a host.
    #[track_caller]
    pub fn joins(&mut self, side: usize) {
        self.look_back(side);
        // The copy of the log is in this directory, so it is removed even after SIGKILL.
        let log = self.vm.directory.path().join(format!("{}.lslog", self.started)).display().to_string();
        let [here, there] = [&self.vm.hosts[side], &self.vm.hosts[1 - side]];
        let process = self.vm.backup(here, &there.channel, &["--log", &log, "--log-limit", "64"]);
        self.started(side, process);
    }

    /// The process on a host.
    #[track_caller]
    pub fn side(&mut self, side: usize) -> &mut Process {
        self.sides[side].as_mut().expect("something runs on this host")
    }

    /// The status of a host.
    pub fn status(&self, side: usize) -> Option<Status> {
        let process = self.sides[side].as_ref().filter(|_| !self.asleep[side])?;
        status(self.console_of(side), process.namespace())
    }

    /// The protocol state of a host. `-`: it does not answer.
    pub fn state(&self, side: usize) -> String {
        self.status(side).map_or_else(|| "-".into(), |status| status.state.to_string())
    }

    /// Waits until `wanted` returns a value for a host's status. Panics if the process has ended.
    #[track_caller]
    pub fn says<T: Send>(&self, side: usize, what: &str, wanted: impl FnMut(&Status) -> Option<T> + Send) -> T {
        reports(self.sides[side].as_ref().expect("something runs on this host"), what, wanted)
    }

    /// Waits until a host is in this protocol state.
    #[track_caller]
    pub fn waits_for(&mut self, side: usize, state: &str) {
        self.says(side, &format!("is {state}"), |status| (status.state.as_str() == state).then_some(()));
    }

    /// Waits until the other host protects the guest on `primary`.
    #[track_caller]
    pub fn protected(&mut self, primary: usize) {
        self.waits_for(primary, "protected");
        self.waits_for(1 - primary, "following");
    }

    /// Waits until the backup has replayed all entries that its primary has logged so far. They include digests, so the
    /// backup has not diverged.
    #[track_caller]
    pub fn agrees(&mut self, primary: usize) {
        let begun = std::time::Instant::now();
        let entries = self.says(primary, "is protected for three digests", |status| {
            assert_eq!(status.state.as_str(), "protected", "{status}");
            (begun.elapsed() > Duration::from_millis(700)).then_some(status.entries)
        });
        self.says(1 - primary, "has replayed what there was", |status| {
            let executed = status.entries.checked_sub(status.execution_lag_entries.unwrap_or(0))?;
            (executed >= entries).then_some(())
        });
    }

    /// Kills the process on a host.
    #[track_caller]
    pub fn kill(&mut self, side: usize) {
        self.side(side).kill();
        self.asleep[side] = false;
        self.look_back(side);
    }

    /// Sends a signal to the process on a host.
    #[track_caller]
    pub fn signal(&mut self, side: usize, signal: Signal) {
        self.side(side).signal(signal);
        self.asleep[side] = signal == Signal::SIGSTOP;
    }

    /// Checks that the previous process on a host did not diverge.
    #[track_caller]
    fn look_back(&mut self, side: usize) {
        let Some(mut before) = self.sides[side].take() else { return };
        let (status, said) = (before.ended(), before.said());
        let wrong = |line: &String| line.contains("diverge") || line.contains("panicked");
        assert!(
            status.is_none_or(|status| status.code() != Some(DIVERGED)) && !said.iter().any(wrong),
            "host {side}: {status:?}: {said:?}"
        );
        self.sides[side] = Some(before);
    }

    /// Checks that neither host has diverged or panicked.
    #[track_caller]
    pub fn nothing_is_wrong(&mut self) {
        self.look_back(0);
        self.look_back(1);
    }

    /// Runs a `lockstep` command on host a.
    #[track_caller]
    pub fn lockstep(&self, arguments: &[&str]) -> Output {
        let command = process::lockstep(arguments);
        let namespace = self.vm.hosts[0].namespace.as_ref();
        Process::start(arguments[0], command, namespace).and_then(Process::output).unwrap()
    }

    /// Runs `lockstep COMMAND` with both hosts' addresses. It must succeed.
    #[track_caller]
    pub fn operates(&self, command: &str) {
        let output = self.lockstep(&[command, &format!("{},{}", self.console_of(0), self.console_of(1))]);
        assert!(output.status.success(), "lockstep {command}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// A console client that knows both hosts.
    pub fn console(&self) -> Console {
        Console::attach(&[0, 1].map(|side| self.console_of(side).to_owned()), self.vm.hosts[0].namespace.as_ref())
    }
}
