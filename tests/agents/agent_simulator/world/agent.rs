//! Drives the agents of the simulated hosts, and carries out their effects.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_agent::reconciler::{Origin, Process as State, Started};
use lockstep_agent::state_machine::{
    Demand, Effect, Health, Input, Reply, Request, Root, Sample, Sickness, Slot, Start, Survey,
};
use lockstep_arbiter::Claim;
use lockstep_cluster::records::placement::Why;
use lockstep_cluster::scheduling::scheduler::Place;
use lockstep_cluster::state::watcher::Seen;
use lockstep_cluster::state::{Versioned, View};
use support::Random;

use super::{InjectedBug, Part, Proc, ROUND_MS, ROUND_NS, World};

impl World {
    /// Lets the agent of a host go on with its effects, or else look at the cluster.
    pub(super) fn agent(&mut self, me: &str, random: &mut Random) {
        if self.nodes[me].busy_until > self.round {
            return;
        }
        let node = self.nodes.get_mut(me).unwrap();
        let (mut effects, reply) = (std::mem::take(&mut node.pending), node.reply.take());
        if let Some(input) = reply.or_else(|| effects.is_empty().then(|| Input::Sample(self.poll(me)))) {
            effects.extend(self.step(me, input));
        }
        let (mut spent_ms, mut reply) = (0, None);
        while let Some(effect) = effects.pop_front() {
            spent_ms += self.duration_ms(me, &effect, random);
            match self.carry_out(me, effect, random) {
                // So the cluster may change between a confirmation and its deed.
                Some(input @ Input::Reply(_)) if spent_ms >= ROUND_MS => reply = Some(input),
                Some(input) => effects.extend(self.step(me, input)),
                None => {}
            }
        }
        let node = self.nodes.get_mut(me).unwrap();
        (node.reply, node.busy_until) = (reply, self.round + spent_ms / ROUND_MS);
    }

    /// How long the agent of a host needs for an effect.
    fn duration_ms(&self, me: &str, effect: &Effect, random: &mut Random) -> u64 {
        let (slowdown, is_slow) = (self.load_of(me).max(1), self.parts.is_slow(me));
        match effect {
            Effect::Survey(_) if self.parts.has_slow_agent(me) => 1100,
            // Their timeout.
            Effect::AskNeeds(_) if self.parts.has_slow_agent(me) || is_slow || slowdown > 4 => 500,
            Effect::Prepare | Effect::Place { .. } | Effect::Confirm { .. } if is_slow => random.below(800),
            Effect::Prepare | Effect::Place { .. } | Effect::Confirm { .. } | Effect::Start(_) => 15 * slowdown,
            Effect::Survey(_) | Effect::AskNeeds(_) => 5 * slowdown,
            _ => 0,
        }
    }

    pub(in super::super) fn step(&mut self, me: &str, input: Input) -> Vec<Effect> {
        self.nodes.get_mut(me).unwrap().agent.step(input, self.round * ROUND_NS)
    }

    fn poll(&self, me: &str) -> Sample {
        let node = &self.nodes[me];
        let mut seen = node.seen.clone();
        // An agent knows first which of its own processes have ended.
        if let Some(Seen { view, .. }) = &mut seen {
            for (name, vm) in &mut Arc::make_mut(view).vms {
                vm.replicas.retain(|replica| replica.host != me || self.proc_runs(name, replica.process.pid));
            }
        }
        let runs_replicas = node.here.values().any(|started| started.state == State::Runs);
        Sample {
            cluster: seen.ok_or_else(|| "no answer".into()),
            uplink: Some(self.parts.has_uplink(me)),
            runs_replicas,
        }
    }

    fn carry_out(&mut self, me: &str, effect: Effect, random: &mut Random) -> Option<Input> {
        let reply = |reply| Some(Input::Reply(reply));
        if matches!(effect, Effect::Place { .. } | Effect::Confirm { .. }) && self.has_missed_removal(me) {
            return reply(Reply::Committed(false));
        }
        let node = self.nodes.get_mut(me).unwrap();
        match effect {
            // Each view is a full read.
            Effect::Note(_) | Effect::Renew | Effect::ReportLoss { .. } => {}
            Effect::Publish(host) => (node.record, node.has_record) = (*host, true),
            Effect::GiveUp { .. } => panic!("the agent of {me} gives up"),
            Effect::Survey(view) => {
                node.surveyed = view;
                let slow_hosts = Vec::from_iter(self.parts.culprit().cloned());
                let health = Health { disk: self.parts.disk(me), slow_hosts, ..Health::default() };
                let survey = Survey { here: node.here.clone(), health, load: self.load_of(me), ..Survey::default() };
                return reply(Reply::Survey(Box::new(survey)));
            }
            Effect::Prepare | Effect::Place { .. } | Effect::Confirm { .. } if node.seen.is_none() => {
                return reply(Reply::Committed(false));
            }
            Effect::Prepare => return reply(Reply::Committed(true)),
            Effect::AskNeeds(_) => return reply(Reply::Needs(BTreeMap::new())),
            Effect::Place { place, reservations } => {
                let saw = node.surveyed.clone();
                let is_written = self.place(&saw, &place, &reservations);
                self.count(if is_written { "writes" } else { "writes that were overtaken" });
                return reply(Reply::Committed(is_written));
            }
            Effect::Confirm { vm, version } => {
                let is_current = self.machines[&vm].vm.placement.as_ref().is_some_and(|it| it.version == version);
                if !is_current {
                    self.count("deeds that were not confirmed");
                }
                return reply(Reply::Committed(is_current));
            }
            Effect::Ask(request) => {
                let Request { vm, control, demand } = &request;
                match demand {
                    Demand::Leave => self.leave(vm, control),
                    Demand::Switch => self.switch(vm, control),
                }
                return Some(Input::Answered { request, answer: Ok(String::new()) });
            }
            Effect::Kill { vm, process } => self.kill(&vm, process.pid),
            Effect::FindRoot(_) => return reply(Reply::Root(Root::Ready(None))),
            Effect::Start(start) => return reply(Reply::Started(self.start(me, *start, random))),
            Effect::Fail { slot: Slot { vm, number, boot }, reason } => {
                let state = State::Ended { guest: false, text: reason };
                node.here.insert(vm, Started { number, boot, primary: String::new(), pid: 0, state });
                self.count("sides that did not start");
            }
            Effect::CheckListens(_) => return reply(Reply::Listens(self.injected_bug != InjectedBug::EndlessWait)),
            Effect::StartAlone(primary) => {
                let procs = self.machines.values_mut().flat_map(|machine| &mut machine.procs);
                procs.filter(|proc| proc.number as u32 == primary.pid).for_each(|proc| proc.starts_alone = true);
            }
            Effect::Terminate(process) => self.terminate(|proc| proc.number as u32 == process.pid),
            Effect::EndReplicas => self.terminate(|proc| proc.host == me),
            Effect::Probe { voter } => {
                return Some(Input::Probed { answers: self.is_up(&voter) && self.parts.connects(me, &voter), voter });
            }
            Effect::Flush { vm, .. } => return Some(Input::Flushed { vm }),
            Effect::LeaveChains { .. } => self.kill_host(me),
        }
        None
    }

    fn proc_runs(&self, vm: &str, pid: u32) -> bool {
        self.machines[vm].procs.iter().any(|proc| proc.number as u32 == pid && proc.dead.is_none())
    }

    fn leave(&mut self, vm: &str, control: &str) {
        let machine = self.machines.get_mut(vm).unwrap();
        // A process refuses to leave if the machine may depend on it.
        let leaves = |proc: &Proc| {
            format!("{}:{}", proc.host, proc.number) == control
                && !matches!(proc.part, Part::Live(_))
                && proc.dead.is_none()
        };
        if let Some(index) = machine.procs.iter().position(leaves) {
            let proc = machine.procs.remove(index);
            self.ended(vm, &proc);
            self.count("sides that left");
        }
    }

    fn kill(&mut self, vm: &str, pid: u32) {
        let machine = self.machines.get_mut(vm).unwrap();
        if let Some(index) = machine.procs.iter().position(|proc| proc.number as u32 == pid) {
            let proc = machine.procs.remove(index);
            let is_live = matches!(proc.part, Part::Live(_));
            assert!(!is_live || proc.generation < machine.register.as_ref().unwrap().generation);
            self.ended(vm, &proc);
            self.count("sides that were killed");
        }
    }

    /// SIGTERM ends a replica without a report of its guest's end.
    fn terminate(&mut self, is_meant: impl Fn(&Proc) -> bool) {
        for vm in Vec::from_iter(self.machines.keys().cloned()) {
            let procs = &mut self.machines.get_mut(&vm).unwrap().procs;
            let Some(index) = procs.iter().position(|proc| proc.dead.is_none() && is_meant(proc)) else { continue };
            let proc = procs.remove(index);
            self.ended(&vm, &proc);
            if proc.part == Part::Live(None) {
                self.count("guests that were asked to end");
            }
        }
    }

    fn start(&mut self, me: &str, start: Start, random: &mut Random) -> Result<u32, String> {
        let Start { slot: Slot { vm, number, boot }, origin, spec, is_alone: starts_alone, .. } = start;
        let procs = &self.machines[&vm].procs;
        let is_second = procs.iter().any(|proc| proc.host == me && proc.dead.is_none());
        assert!(!is_second, "two processes of {vm} on {me}: {procs:?}");
        self.count("processes started");
        if self.starts_fail && random.below(20) == 0 {
            return Err("no disk".into());
        }
        let is_backup = matches!(origin, Origin::Primary { .. });
        match self.parts.disk(me) {
            // A backup needs no file.
            Some(Sickness::Full) if is_backup => {}
            Some(sickness) => return Err(format!("its disk: {sickness:?}")),
            None => {}
        }
        if !is_backup && !self.reaches_volume(me, &vm) {
            return Err("its volume does not answer".into());
        }
        self.next += 1;
        let (part, primary) = match origin {
            Origin::Boot { after } => (Part::Waiting(after), String::new()),
            Origin::Primary { channel } => (Part::Connecting(channel.clone()), channel),
            Origin::Log { after } => (Part::Restoring(after), String::new()),
        };
        let (host, pid, ready) = (me.into(), self.next as u32, self.round + random.below(self.parts.start_rounds(me)));
        let procs = &mut self.machines.get_mut(&vm).unwrap().procs;
        // A new process of the same host replaces the record of the old one.
        procs.retain(|proc| proc.host != me);
        let (disk, work_ms) = (spec.disk, self.load.work_ms(random));
        let ready = ready.max(self.round + work_ms.min(1));
        procs.push(Proc {
            host,
            number: self.next,
            part,
            generation: 0,
            disk,
            starts_alone,
            ready,
            work_ms,
            dead: None,
        });
        self.nodes.get_mut(me).unwrap().here.insert(vm, Started { number, boot, primary, pid, state: State::Runs });
        Ok(pid)
    }

    fn switch(&mut self, vm: &str, control: &str) {
        let machine = self.machines.get_mut(vm).unwrap();
        // An earlier primary may still be live, on a host that sleeps.
        let is_asked = |proc: &Proc| format!("{}:{}", proc.host, proc.number) == control && proc.dead.is_none();
        let Some(from) = machine.procs.iter().position(is_asked) else { return };
        let Part::Live(Some(successor)) = machine.procs[from].part else { return };
        let old = machine.procs[from].number;
        let Some(to) = machine
            .procs
            .iter()
            .position(|proc| proc.number == successor && proc.part == Part::Following(old) && proc.dead.is_none())
        else {
            return;
        };
        if !self.parts.carries_data(&machine.procs[from].host, &machine.procs[to].host) {
            return;
        }
        let generation = machine.procs[from].generation + 1;
        let (host, host_name) = (successor, machine.procs[to].host.clone());
        machine.register = Some(Claim { generation, host, host_name, shared_with: Some(old), control: None });
        (machine.procs[from].part, machine.procs[from].generation) = (Part::Following(successor), generation);
        (machine.procs[to].part, machine.procs[to].generation) = (Part::Live(Some(old)), generation);
        self.count("switches");
    }

    /// Writes a placement if the data that it depends on has not changed since. `saw` is what the agent saw when it
    /// decided.
    fn place(&mut self, saw: &View, place: &Place, reservations: &BTreeMap<String, Option<i32>>) -> bool {
        let now = self.machines[&place.vm].vm.placement.as_ref().map(|placement| placement.version);
        let fresh = place.added.iter().all(|host| self.reservations.get(host) == reservations[host].as_ref());
        let spec_version = self.machines[&place.vm].vm.spec.as_ref().unwrap().version;
        if now != place.instead_of
            || spec_version != place.spec_version
            || (!fresh && self.injected_bug != InjectedBug::NoReservations)
        {
            return false;
        }
        if self.injected_bug == InjectedBug::EarlyChange {
            let spec = self.machines.get_mut(&place.vm).unwrap().vm.spec.as_mut().unwrap();
            spec.is = spec.is.at_next_boot();
        }
        self.is_sane(saw, place);
        let before = saw.vms[&place.vm].placement.as_ref().map_or(&[][..], |placement| &placement.is.out);
        if place.placement.out.iter().any(|out| out.why == Why::Failed && !before.contains(out)) {
            self.count("hosts that were given up");
        }
        for host in &place.added {
            let version = self.reservations.get(host).map_or(0, |version| version + 1);
            self.reservations.insert(host.clone(), version);
        }
        let version = now.map_or(0, |version| version + 1);
        let machine = self.machines.get_mut(&place.vm).unwrap();
        machine.vm.placement = Some(Versioned { is: place.placement.clone(), version });
        if let Some(spec) = &place.spec {
            machine.vm.spec = Some(Versioned { is: spec.clone(), version: spec_version + 1 });
            self.count("specifications that took effect");
        }
        true
    }
}
