//! A VM whose log storage nodes keep, and the loss of its hosts.

use std::collections::VecDeque;

use lockstep_hypervisor::status::Role;
use lockstep_replication::phase::Phase;
use lockstep_testbed::pair::{Host, Vm, words};
use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::store::{Store, address};
use nix::sys::signal::Signal;
use serde_json::Value;
use support::console::{Console, reports};
use support::eventually;
use support::pair::Setup;

/// A VM whose log the storage nodes keep.
pub struct Logged {
    pub vm: Vm,
    /// The processes on its hosts. The first one runs the guest.
    pub hosts: VecDeque<(usize, Process)>,
}

impl Logged {
    /// Boots it on loopback, with more options of the host that boots it.
    #[track_caller]
    pub fn start(store: &Store, setup: Setup, options: &str) -> Logged {
        let host = |name| {
            let ip = address();
            Host { control: format!("{ip}:7701"), channel: format!("{ip}:7700"), ..Host::loopback(name) }
        };
        Self::on(["first", "second"].map(host), store, setup, options)
    }

    /// The same on these hosts.
    #[track_caller]
    pub fn on(hosts: [Host; 2], store: &Store, mut setup: Setup, options: &str) -> Logged {
        setup.arbiter = Some(store.arbiter.clone());
        setup.primary_options.extend(words(&format!("--start-alone --replace --log-quorum 2/3 {options}")));
        let vm = setup.vm(hosts);
        let process = vm.primary(&vm.hosts[0], &[]).unwrap();
        Logged { vm, hosts: VecDeque::from([(0, process)]) }
    }

    /// A console that knows both hosts.
    pub fn console(&self) -> Console {
        Console::attach(&self.vm.hosts.each_ref().map(|host| host.control.clone()), None)
    }

    /// Starts a backup on the other host, and waits until it protects the guest.
    #[track_caller]
    pub fn joins(&mut self) {
        let (live, process) = &self.hosts[0];
        let other = 1 - live;
        let backup = self.vm.backup(&self.vm.hosts[other], &self.vm.hosts[*live].channel, &[]).unwrap();
        reports(process, "protection", |status| (status.state == Phase::Protected).then_some(()));
        self.hosts.push_back((other, backup));
    }

    /// Kills the host that runs the guest. Its backup takes over.
    #[track_caller]
    pub fn loses_the_primary(&mut self) {
        let (_, mut process) = self.hosts.pop_front().expect("a host");
        process.kill();
        reports(&self.hosts[0].1, "the take-over", |status| (status.role == Role::Unprotected).then_some(()));
    }

    /// Lets the backup take over, and the primary become the backup.
    #[track_caller]
    pub fn switches(&mut self) {
        let control = &self.vm.hosts[self.hosts[0].0].control;
        Process::start("command", lockstep(["switch", control]), None).unwrap().succeeds().unwrap();
        self.hosts.rotate_left(1);
    }

    /// Waits until the nodes have a snapshot of the running guest.
    #[track_caller]
    pub fn has_snapshot(&self) {
        let history = || lockstep(["history", "vm", "--json", "--arbiter", &self.vm.arbiter]);
        eventually("there is a snapshot", || {
            let namespace = self.vm.hosts[0].namespace.as_ref();
            let told = Process::start("command", history(), namespace).and_then(Process::succeeds).ok()?;
            let newest: Value = serde_json::from_str(told.lines().last()?).ok()?;
            (newest["entry"].as_u64()? > 0).then_some(())
        });
    }

    /// Kills all hosts, and starts the VM from its log on one of them.
    #[track_caller]
    pub fn loses_all(&mut self, host: usize) {
        self.hosts.iter().for_each(|(_, process)| process.signal(Signal::SIGKILL));
        self.hosts.iter_mut().for_each(|(_, process)| process.kill());
        self.hosts.clear();
        let Host { name, namespace, control, channel } = &self.vm.hosts[host];
        // The host that ran it last may be another one, which does not answer.
        let place = format!("--arbiter {} --host {name} --control {control} --channel {channel}", self.vm.arbiter);
        let options =
            [words(&format!("restore vm --replace {place}")), self.vm.options.clone(), self.vm.follows.clone()];
        let process = Process::lockstep("restored VM", namespace.as_ref(), options.concat()).unwrap();
        self.hosts.push_back((host, process));
    }
}
