//! Events from outside the simulated cluster: hosts die, return and are stopped, processes die, and operators make
//! requests.

use lockstep_agent::reconciler::Process as State;
use lockstep_agent::state_machine::{Departure, Input};
use lockstep_cluster::records::Host;
use lockstep_cluster::records::placement::{Placement, Wish};
use lockstep_spec::VmSpec;
use support::Random;

use super::world::{Part, Proc, World};

impl World {
    /// Perhaps one event. Only these `hosts` die, are stopped or return.
    pub fn disturb(&mut self, random: &mut Random, hosts: &[String]) {
        match random.below(60) {
            0..3 => self.kill_host(random.pick::<String>(hosts)),
            3..10 => self.revive(random.pick::<String>(hosts)),
            10..12 => self.sleep(random.pick::<String>(hosts)),
            12..14 => self.kill_one(random),
            14 => self.wish(random),
            15 => self.boot_what_is_lost(),
            16..19 => self.sleep_where_one_boots(),
            19 => self.end_a_guest(random),
            20 => self.change_a_vm(random),
            _ => {}
        }
    }

    /// A host dies with all its processes.
    pub fn kill_host(&mut self, host: &str) {
        let round = self.round;
        let node = self.nodes.get_mut(host).unwrap();
        if !std::mem::replace(&mut node.alive, false) {
            return;
        }
        if !std::mem::replace(&mut node.asleep, false) && node.has_record {
            node.awake = round;
        }
        for proc in self.machines.values_mut().flat_map(|machine| &mut machine.procs).filter(|proc| proc.host == host) {
            proc.dead.get_or_insert(node.awake);
        }
        self.count("hosts that died");
    }

    /// A host begins to shut down. It dies when its agent is done.
    pub fn power_off(&mut self, host: &str) {
        let effects = self.step(host, Input::ShutDown(Departure::PowerOff { voters: self.arbiters.clone() }));
        let node = self.nodes.get_mut(host).unwrap();
        (node.pending, node.reply) = (effects.into(), None);
    }

    /// A dead host returns without processes, or a stopped one resumes.
    pub fn revive(&mut self, host: &str) {
        let process = self.process();
        let node = self.nodes.get_mut(host).unwrap();
        if !node.alive {
            node.agent = self.injected_bug.agent(Host { process, ..node.first.clone() });
            (node.has_record, node.seen, node.pending, node.reply) = Default::default();
            for started in node.here.values_mut().filter(|started| started.state == State::Runs) {
                started.state = State::Ended { guest: false, text: "the process was killed".into() };
            }
        }
        (node.alive, node.asleep) = (true, false);
    }

    pub fn sleep(&mut self, host: &str) {
        let round = self.round;
        let node = self.nodes.get_mut(host).unwrap();
        if node.alive && !node.asleep {
            (node.asleep, node.awake) = (true, if node.has_record { round } else { node.awake });
            self.count("hosts that fell asleep");
        }
    }

    /// Stops a host at the most critical time: while a process there is about to boot a guest.
    pub fn sleep_where_one_boots(&mut self) {
        let waits = |proc: &&Proc| proc.dead.is_none() && matches!(proc.part, Part::Waiting(_));
        let host = self.machines.values().flat_map(|machine| &machine.procs).find(waits).map(|proc| proc.host.clone());
        if let Some(host) = host {
            self.sleep(&host);
        }
    }

    /// Kills one process of a VM.
    pub fn kill_one(&mut self, random: &mut Random) {
        let names: Vec<String> = self.machines.keys().cloned().collect();
        let name = random.pick(&names).clone();
        let up: Vec<String> = self.hosts().into_iter().filter(|host| self.is_up(host)).collect();
        let machine = self.machines.get_mut(&name).unwrap();
        let alive: Vec<usize> = (0..machine.procs.len())
            .filter(|&index| machine.procs[index].dead.is_none() && up.contains(&machine.procs[index].host))
            .collect();
        if alive.is_empty() {
            return;
        }
        let index = *random.pick(&alive);
        // The host's agent knows it at once.
        let proc = machine.procs.remove(index);
        self.ended(&name, &proc);
        self.count("processes that died");
    }

    /// The guest of some VM ends, mostly by a crash.
    pub fn end_a_guest(&mut self, random: &mut Random) {
        let names: Vec<String> = self.machines.keys().cloned().collect();
        self.end_guest(random.pick::<String>(&names), random.below(4) > 0);
    }

    /// The guest of a VM ends, if its hosts are up.
    pub fn end_guest(&mut self, name: &str, crashed: bool) {
        let machine = &self.machines[name];
        let held = machine.register.as_ref().map_or(0, |claim| claim.generation);
        let has_it = |proc: &Proc| proc.generation == held && matches!(proc.part, Part::Live(_) | Part::Following(_));
        let replicas: Vec<Proc> = machine.procs.iter().filter(|proc| has_it(proc)).cloned().collect();
        let runs = replicas.iter().any(|proc| matches!(proc.part, Part::Live(_)));
        if !runs || replicas.iter().any(|proc| proc.dead.is_some() || !self.is_up(&proc.host)) {
            return;
        }
        let machine = self.machines.get_mut(name).unwrap();
        machine.procs.retain(|proc| !has_it(proc));
        (machine.end, machine.has_guest) = (Some((self.round, crashed)), false);
        let text = "the guest ended".to_owned();
        let state = if crashed { State::Crashed { text } } else { State::Ended { guest: true, text } };
        replicas.iter().for_each(|proc| self.ended_as(name, proc, state.clone()));
        self.count(if crashed { "guests that crashed" } else { "guests that ended" });
    }

    /// An operator names another disk for a VM.
    pub fn change_a_vm(&mut self, random: &mut Random) {
        let names: Vec<String> = self.machines.keys().cloned().collect();
        let spec = self.machines.get_mut(random.pick(&names)).unwrap().vm.spec.as_mut().unwrap();
        let wanted = VmSpec { disk: Some(format!("/disk{}", self.round).parse().unwrap()), ..spec.is.at_next_boot() };
        (spec.is, spec.version) = (spec.is.until_boot_of(&wanted), spec.version + 1);
    }

    /// An operator boots the VMs that the agents leave down, and of which no host has the state.
    pub fn boot_what_is_lost(&mut self) {
        let names: Vec<String> = self.machines.keys().cloned().collect();
        for name in names {
            let has_it = |proc: &Proc| !matches!(proc.part, Part::Connecting(_)) && proc.dead.is_none();
            let machine = self.machines.get_mut(&name).unwrap();
            let held = machine.register.as_ref().map_or(0, |claim| claim.generation);
            let placement = machine.vm.placement.as_mut();
            let spec = &machine.vm.spec.as_ref().unwrap().is;
            let by_agents = match placement.as_ref().filter(|placement| placement.is.ended.is_some()) {
                Some(_) => spec.restart && machine.end.is_some_and(|(_, crashed)| crashed),
                None => spec.restart || spec.log.is_some(),
            };
            if held == 0 || machine.procs.iter().any(has_it) || by_agents {
                continue;
            }
            let Some(placement) = placement.filter(|placement| placement.is.boot != Some(held)) else { continue };
            let number = placement.is.number + 1;
            placement.is = Placement { number, boot: Some(held), ..Default::default() };
            placement.version += 1;
            self.count("guests that a person has booted");
        }
    }

    /// An operator asks to move a VM.
    pub fn wish(&mut self, random: &mut Random) {
        let names: Vec<String> = self.machines.keys().cloned().collect();
        let hosts = self.hosts();
        let (name, primary, standby) =
            (random.pick(&names).clone(), random.pick(&hosts).clone(), random.pick(&hosts).clone());
        if primary == standby {
            return;
        }
        if let Some(placement) = self.machines.get_mut(&name).and_then(|machine| machine.vm.placement.as_mut()) {
            placement.is.wish = Some(Wish { primary, standby: Some(standby) });
            placement.version += 1;
            self.count("wishes");
        }
    }
}
