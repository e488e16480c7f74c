//! The work that follows a poll of the cluster: updates the host's record, writes the placements that this agent is
//! responsible for, and starts and ends the replicas of its host.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_cluster::local_system::process::Process;
use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::scheduling::scheduler::{Act, Place, boots_alone, decide_with};
use lockstep_cluster::scheduling::sick_disk::Sickness;

use super::messages::{Demand, Effect, Reply, Request, Root, Slot, Start, Survey};
use super::start_queue::Kind;
use super::{Agent, Bug, Standing};
use crate::reconciler::{Action, Here, Origin, What, host_record, orphans, reconcile, waits_in_vain};

/// If an agent does not see its own write in the view within this time, it requests a full read.
const SEEN_WITHIN_NS: u64 = 500_000_000;

/// The work on one view.
#[derive(Default)]
pub(super) struct Round {
    /// The first one waits for its reply.
    tasks: VecDeque<Task>,
    here: Here,
    /// The runnable threads for each processor.
    load: u64,
    /// The versions of the hosts' reservations, after this round's writes.
    reservations: BTreeMap<String, i32>,
}

enum Task {
    Survey { read_at_ns: u64 },
    Prepare,
    Observe,
    AskNeeds(BTreeMap<String, String>),
    Decide,
    Place(Box<Place>),
    Reconcile,
    Admit { version: i32, start: Box<Start> },
    FindRoot { version: i32, start: Box<Start> },
    CheckListens { vm: String, version: i32, primary: Process },
    Confirm { vm: String, version: i32, guarded: GuardedAction },
    Start(Box<Start>),
    ListStarts,
}

/// What needs a confirmed placement.
enum GuardedAction {
    Ask(Request),
    Kill(Process),
    Start(Box<Start>),
    StartAlone(Process),
}

impl Task {
    fn ask(vm: String, version: i32, control: String, demand: Demand) -> Self {
        Task::Confirm { vm: vm.clone(), version, guarded: GuardedAction::Ask(Request { vm, control, demand }) }
    }
}

impl Agent {
    pub(super) fn begin_round(&mut self, read_at_ns: u64, now_ns: u64) {
        self.round.tasks.push_back(Task::Survey { read_at_ns });
        self.advance(now_ns);
    }

    /// Works until a task needs a reply.
    fn advance(&mut self, now_ns: u64) {
        while let Some(task) = self.round.tasks.pop_front() {
            if let Some(question) = self.begin(&task, now_ns) {
                self.effects.push(question);
                return self.round.tasks.push_front(task);
            }
        }
    }

    /// Does a task, or returns the effect whose reply it needs.
    fn begin(&mut self, task: &Task, now_ns: u64) -> Option<Effect> {
        match task {
            Task::Survey { .. } => return Some(Effect::Survey(self.view.clone())),
            Task::Prepare => return Some(Effect::Prepare),
            Task::Observe => self.observe(now_ns),
            Task::AskNeeds(consoles) => return Some(Effect::AskNeeds(consoles.clone())),
            Task::Decide => self.decide(),
            Task::Place(place) => {
                let version = |host: &String| (host.clone(), self.round.reservations.get(host).copied());
                let reservations = place.added.iter().map(version).collect();
                return Some(Effect::Place { place: place.clone(), reservations });
            }
            Task::Reconcile => self.reconcile(now_ns),
            Task::Admit { version, start } => {
                let kind = self.kind_of(start);
                if self.bug == Bug::UnboundedStarts
                    || self.starts.admit(&self.view, &self.record, &start.slot.vm, &kind)
                {
                    self.round.tasks.push_front(Task::FindRoot { version: *version, start: start.clone() });
                }
            }
            Task::ListStarts => self.list_starts(now_ns),
            Task::FindRoot { start, .. } => return Some(Effect::FindRoot(start.clone())),
            Task::CheckListens { primary, .. } => return Some(Effect::CheckListens(primary.clone())),
            Task::Confirm { guarded: GuardedAction::Ask(request), .. }
                if self.requests.recent(now_ns).any(|it| it == request) => {}
            Task::Confirm { vm, version, .. } => return Some(Effect::Confirm { vm: vm.clone(), version: *version }),
            Task::Start(start) => return Some(Effect::Start(start.clone())),
        }
        None
    }

    pub(super) fn resume(&mut self, reply: Reply, now_ns: u64) {
        match (self.round.tasks.pop_front().expect("a reply follows its question"), reply) {
            (Task::Survey { read_at_ns }, Reply::Survey(survey)) => self.surveyed(*survey, read_at_ns, now_ns),
            (Task::Prepare, Reply::Committed(true)) => {
                if let Standing::Member(member) = &mut self.standing {
                    member.is_prepared = true;
                }
            }
            (Task::AskNeeds(_), Reply::Needs(needs)) => self.times.note_needs(needs),
            (Task::Place(place), Reply::Committed(true)) => self.placed(&place, now_ns),
            (Task::Prepare, Reply::Committed(false)) => self.round.tasks.clear(),
            // The agent must read what others have written before it decides again. Its own replicas need not wait for that.
            (
                Task::Place(_)
                | Task::Confirm { guarded: GuardedAction::Ask(Request { demand: Demand::Switch, .. }), .. },
                Reply::Committed(false),
            ) => self.round.tasks.retain(|task| matches!(task, Task::Reconcile)),
            (Task::Confirm { vm, guarded, .. }, Reply::Committed(true)) => self.confirmed(vm, guarded, now_ns),
            (Task::FindRoot { version, mut start }, Reply::Root(Root::Ready(root))) => {
                if let Some(root) = root {
                    start.spec.guest.get_or_insert_default().root = Some(root.display().to_string());
                }
                let vm = start.slot.vm.clone();
                self.round.tasks.push_front(Task::Confirm { vm, version, guarded: GuardedAction::Start(start) });
            }
            (Task::FindRoot { start, .. }, Reply::Root(Root::Missing(reason)))
            | (Task::Start(start), Reply::Started(Err(reason))) => self.fail(start.slot, reason),
            (Task::Start(start), Reply::Started(Ok(pid))) => {
                self.starts.started(&start.slot.vm, self.kind_of(&start));
                match start.is_alone {
                    true => _ = self.started_alone.insert(start.slot.vm, pid),
                    false => _ = self.started_alone.remove(&start.slot.vm),
                }
            }
            (Task::CheckListens { vm, version, primary }, Reply::Listens(true)) => {
                self.round.tasks.push_front(Task::Confirm { vm, version, guarded: GuardedAction::StartAlone(primary) });
            }
            // The next round tries again.
            (Task::Confirm { .. }, Reply::Committed(false))
            | (Task::FindRoot { .. }, Reply::Root(Root::Coming))
            | (Task::CheckListens { .. }, Reply::Listens(false)) => {}
            (_, _) => unreachable!("the driver has replied to another question"),
        }
        self.advance(now_ns);
    }

    fn surveyed(&mut self, Survey { here, health, unreachable, load }: Survey, read_at_ns: u64, now_ns: u64) {
        self.record = host_record(&self.view, &self.record.name, &here, &self.record);
        (self.record.unreachable, self.health, self.round.here) = (unreachable, health, here);
        self.round.load = if self.bug == Bug::IgnoresLoad { 0 } else { load };
        self.publish();
        // Act only while this agent's own record is the one that the other agents see.
        let listed = self.view.agent(&self.record.name);
        if listed.is_none_or(|listed| listed.process.number != self.record.process.number) {
            return self.clock.interrupt(now_ns);
        }
        // Wait until the view contains this agent's own writes, because the next decision depends on them. A placement
        // may have been deleted before it was seen, so any view that was read after the write is enough.
        self.written.retain(|vm, (version, at_ns)| {
            let placement = self.view.vms.get(vm).and_then(|vm| vm.placement.as_ref());
            read_at_ns < *at_ns && placement.is_none_or(|placement| placement.version < *version)
        });
        if let Some(at_ns) = self.written.values().map(|(_, at_ns)| *at_ns).max() {
            // One full read is enough. More would add to the load of arbiters that are slow already.
            if now_ns.saturating_sub(at_ns) > SEEN_WITHIN_NS && self.renewed_at_ns <= at_ns {
                self.renew(now_ns);
            }
            return;
        }
        let is_prepared = matches!(&self.standing, Standing::Member(member) if member.is_prepared);
        self.round.tasks.extend((!is_prepared).then_some(Task::Prepare).into_iter().chain([Task::Observe]));
    }

    /// Updates the times, and asks each replica that has begun to run a VM here what its guest needs of other hosts.
    fn observe(&mut self, now_ns: u64) {
        let starved_ns = self.clock.tick(now_ns, self.round.load);
        self.times.discount(starved_ns, &self.view);
        self.times.poll(self.clock.observed_ns(), &self.view);
        let mut consoles = BTreeMap::new();
        for (name, runner) in self.view.vms.iter().filter_map(|(name, vm)| Some((name, vm.runner()?))) {
            if runner.host == self.record.name && self.times.begins_to_ask(name, runner) {
                consoles.insert(name.clone(), runner.control.clone());
            }
        }
        self.round.tasks.extend((!consoles.is_empty()).then_some(Task::AskNeeds(consoles)));
        self.round.tasks.push_back(Task::Decide);
    }

    fn decide(&mut self) {
        self.round.reservations = self.view.reservations.clone();
        let acts = decide_with(&self.view, &self.record.name, &self.times, self.bug != Bug::StandbysComeFirst);
        let tasks = acts.into_iter().map(|act| match act {
            Act::Place(place) => Task::Place(place),
            Act::Switch { vm, control, version } => Task::ask(vm, version, control, Demand::Switch),
        });
        self.round.tasks.extend(tasks.chain([Task::Reconcile]));
    }

    fn placed(&mut self, Place { vm: name, instead_of, placement, added, .. }: &Place, now_ns: u64) {
        let vm = &self.view.vms[name];
        let known = vm.placement.as_ref().and_then(|before| before.is.lost);
        if let Some(holder) = vm.register.clone().filter(|_| placement.lost != known) {
            let reason = match self.view.agent(&holder.host_name) {
                Some(agent) => agent.failed.get(name).map_or("its process is gone", |failure| &failure.text),
                None => "its host does not answer",
            };
            self.effects.push(Effect::ReportLoss { vm: name.clone(), holder, reason: reason.into() });
        }
        for host in added {
            self.round.reservations.entry(host.clone()).and_modify(|version| *version += 1).or_insert(0);
        }
        self.written.insert(name.clone(), (instead_of.map_or(0, |version| version + 1), now_ns));
        self.note(format!("`{name}` (placement {}): {}", placement.number, describe(placement)));
    }

    fn reconcile(&mut self, now_ns: u64) {
        let (view, me) = (self.view.clone(), self.record.name.clone());
        let (mut actions, leaving) = reconcile(&view, &me, &self.round.here, &self.times);
        let mut orphans = Vec::from_iter(orphans(&view, &me, &self.round.here).cloned());
        orphans.retain(|_| self.bug != Bug::OrphansStay);
        self.times.observe_leaving(leaving.into_iter().chain(orphans.iter().map(|it| (it.vm.clone(), it.process.pid))));
        // They have no placement to confirm. The delay outlasts a view that has only half of a change.
        let overdue = orphans.into_iter().filter(|orphan| self.times.is_overdue(&orphan.vm, orphan.process.pid));
        self.effects.extend(overdue.map(|orphan| Effect::Kill { vm: orphan.vm, process: orphan.process }));
        if self.shutdown.is_none() {
            self.effects.extend(self.minority.follow(now_ns, &view, &me, &mut actions));
        }
        // A placement that this round has replaced would not be confirmed.
        actions.retain(|action| !self.written.contains_key(&action.vm));
        actions.sort_by_cached_key(|action| match &action.what {
            What::Start { origin, .. } => Some(Kind::of(&view.vms[&action.vm], origin)),
            What::Decline { .. } | What::Leave { .. } | What::Kill { .. } => None,
        });
        self.starts.begin_round(self.clock.unstarved_ns(), &view, &me, &self.round.here);
        for action in actions {
            let task = self.plan(action);
            self.round.tasks.extend(task);
        }
        self.started_alone.retain(|vm, _| view.vms.contains_key(vm));
        for (name, vm) in view.vms.iter().filter(|_| self.shutdown.is_none()) {
            if let Some((primary, placement)) = waits_in_vain(vm, &me).zip(vm.placement.as_ref())
                && self.started_alone.get(name) != Some(&primary.process.pid)
            {
                let (vm, version, primary) = (name.clone(), placement.version, primary.process.clone());
                self.round.tasks.push_back(Task::CheckListens { vm, version, primary });
            }
        }
        self.round.tasks.push_back(Task::ListStarts);
    }

    fn kind_of(&self, start: &Start) -> Kind {
        Kind::of(&self.view.vms[&start.slot.vm], &start.origin)
    }

    /// Tells the other agents which starts they are to wait for. On a hung disk, none would get anywhere.
    fn list_starts(&mut self, now_ns: u64) {
        let is_hung = self.health.disk == Some(Sickness::Hung);
        self.record.starting = if is_hung { BTreeSet::new() } else { self.starts.listed() };
        self.reconciled_at_ns = now_ns;
        self.publish();
    }

    fn plan(&mut self, Action { vm, version, what }: Action) -> Option<Task> {
        match what {
            What::Leave { control } => return Some(Task::ask(vm, version, control, Demand::Leave)),
            What::Kill { pid } => {
                let mut replicas = self.view.vms[&vm].replicas.iter();
                let replica = replicas.find(|it| it.host == self.record.name && it.process.pid == pid)?;
                return Some(Task::Confirm { vm, version, guarded: GuardedAction::Kill(replica.process.clone()) });
            }
            What::Decline { number, boot, reason } => self.fail(Slot { vm, number, boot }, reason.to_string()),
            // It is declined when the view has the new capacity.
            What::Start { .. } if self.shutdown.is_some() => {}
            What::Start { number, boot, .. } if self.health.disk == Some(Sickness::Hung) => {
                self.fail(Slot { vm, number, boot }, "its disk hangs".into());
            }
            What::Start { number, boot, origin, spec } => {
                let is_alone = boots_alone(&self.view.vms[&vm]);
                let own = self.view.agent(&self.record.name).unwrap_or(&self.record);
                let follows_other_cpu = self.times.last_runner(&vm).map(|kind| !kind.matches(own));
                let start = Start { slot: Slot { vm, number, boot }, origin, spec: *spec, is_alone, follows_other_cpu };
                return Some(Task::Admit { version, start: Box::new(start) });
            }
        }
        None
    }

    fn confirmed(&mut self, vm: String, guarded: GuardedAction, now_ns: u64) {
        match guarded {
            GuardedAction::Ask(request) => {
                let verb = match request.demand {
                    Demand::Leave => "leave",
                    Demand::Switch => "switch",
                };
                self.note(format!("`{vm}`: asking the process at {} to {verb}", request.control));
                self.effects.push(self.requests.send(request, now_ns));
            }
            GuardedAction::Kill(process) => self.effects.push(Effect::Kill { vm, process }),
            GuardedAction::Start(start) => {
                let what = match &start.origin {
                    Origin::Boot { .. } => "the primary that boots it".into(),
                    Origin::Primary { channel } => format!("a standby of the primary at {channel}"),
                    Origin::Log { .. } => "the replica that restores it from its log".into(),
                };
                self.note(format!("`{vm}` (placement {}): starting {what}", start.slot.number));
                self.round.tasks.push_front(Task::Start(start));
            }
            GuardedAction::StartAlone(primary) => {
                let number = self.view.vms[&vm].placement.as_ref().map_or(0, |placement| placement.is.number);
                self.note(format!("`{vm}` (placement {number}): its guest does not wait for a standby"));
                self.started_alone.insert(vm, primary.pid);
                self.effects.push(Effect::StartAlone(primary));
            }
        }
    }

    fn fail(&mut self, slot: Slot, reason: String) {
        self.note(format!("`{}` (placement {}): it cannot run here: {reason}", slot.vm, slot.number));
        self.effects.push(Effect::Fail { slot, reason });
    }
}

/// Describes a placement for the log.
fn describe(placement: &Placement) -> String {
    if let Some(end) = &placement.ended {
        return format!("it has ended: {end}");
    }
    let on = |host: &Option<String>| host.clone().unwrap_or_else(|| "nobody".into());
    if let (Some(_), Some(primary)) = (placement.restore, &placement.primary) {
        return format!("all its hosts are lost, and {primary} restores it from its log");
    }
    let coming = if placement.protected || placement.standby.is_none() { "" } else { " after its state was copied" };
    format!("{} runs it, {} protects it{coming}", on(&placement.primary), on(&placement.standby))
}
