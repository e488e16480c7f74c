//! The environment of the two hosts: the network, the arbiter, and the checks after the faults.

use super::process::Machine;
use super::world::{Event, In, InjectedBug, Item, MS, Own, Won, World};
use super::{Broken, Side};
use lockstep_arbiter::Claim;
use lockstep_arbiter::standing::Standing;
use lockstep_replication::claim::{Answer, OwnPair, Question};
use lockstep_replication::message::{Envelope, Message};
use lockstep_replication::primary;

impl World {
    // ---- the network ----

    pub(super) fn delay(&mut self) -> u64 {
        self.delay_ns + self.random.range(0, self.jitter_ns)
    }

    pub(super) fn put(&mut self, from: Side, connection: u64, item: Item) {
        let delay = self.delay();
        let wire = &mut self.wires[from as usize];
        let at = wire.last_at.max(wire.blocked_until).max(self.now + delay);
        wire.last_at = at;
        self.at(at, Event::Arrive { to: !from, connection, item });
    }

    /// Sends a message of the driver.
    pub(super) fn say(&mut self, from: Side, message: Message) {
        let envelope = self.host(from).common().envelope(message);
        self.send(from, &envelope);
    }

    pub(super) fn send(&mut self, from: Side, envelope: &Envelope) {
        let Some(connection) = self.host(from).connection else { return };
        if self.broken.contains_key(&connection) {
            return;
        }
        let mut payload = Vec::new();
        let (head, bulk) = envelope.encode(&mut payload);
        payload.extend_from_slice(bulk);
        self.put(from, connection, Item::Frame(head, payload));
    }

    pub(super) fn hang_up(&mut self, side: Side) {
        if let Some(connection) = self.host(side).connection.take() {
            self.close(side, connection);
        }
    }

    pub(super) fn close(&mut self, side: Side, connection: u64) {
        self.put(side, connection, Item::Closed);
    }

    /// A backup's connection request arrives.
    pub(super) fn connect(&mut self, side: Side) {
        let blocked = self.wires.iter().any(|wire| wire.blocked_until > self.now);
        let other = &self.hosts[!side as usize];
        let listens = matches!(other.machine, Machine::Primary(_)) && !other.has_stopped() && !other.dead;
        if blocked || !listens || other.connection.is_some() {
            let connection = self.host(side).connection;
            return self.deliver(side, In::Disconnected(connection));
        }
        self.connections += 1;
        self.deliver(!side, In::Accepted(self.connections));
        self.deliver(side, In::Connected(self.connections));
    }

    // ---- the arbiter ----

    pub(super) fn ask(&mut self, side: Side, question: Question) {
        let host = self.host(side);
        host.asked += 1;
        let (number, id) = (host.asked, host.id);
        let (primary, handed_over) = (host.primary().is_some(), host.handed_over);
        let Question::Claim { expected, .. } = question else {
            return self.ask_arbiter(side, question);
        };
        let holds = self.register.as_ref().is_some_and(|claim| claim.host == id && Some(claim.generation) == expected);
        let first = self.won.is_empty();
        let skips = match self.bug {
            InjectedBug::SkipArbiter => !first,
            InjectedBug::TakeBackUnasked => handed_over,
            InjectedBug::SuccessorAlone => !primary && holds,
            _ => false,
        };
        if skips {
            let delay = self.random.range(MS / 10, MS);
            return self.own(side, delay, Own::Deliver(In::Answer(number, Answer::Won)));
        }
        self.ask_arbiter(side, question);
    }

    fn ask_arbiter(&mut self, side: Side, question: Question) {
        let other = self.host(!side).life;
        let host = self.host(side);
        let (life, host, number) = (host.life, host.id, host.asked);
        let (common, mut pair) = (self.hosts[side as usize].common(), OwnPair::default());
        pair.note(common.generation, common.peer.as_ref().map(|peer| peer.host));
        let question = (question, pair);
        let delay = self.random.range(MS / 10, self.arbiter_delay_ns);
        // The request may be given up before it takes effect, or its answer may be lost afterwards.
        let (early, late) = (self.lose_verdicts && self.random.one_in(4), self.lose_verdicts && self.random.one_in(3));
        let lost = Own::Deliver(In::Answer(number, Answer::Unreachable));
        if early {
            self.own(side, delay / 2, lost);
        } else if late {
            self.own(side, delay + MS, lost);
        }
        let silent = early || late;
        // A request that was given up may take effect much later, when it was repeated or another host has made one.
        let overdue = if early && self.random.one_in(2) { self.random.range(0, 700 * MS) } else { 0 };
        self.after(delay + overdue, Event::Arbitrate { side, life, host, number, question, silent, other });
    }

    pub(super) fn arbitrate(
        &mut self,
        (side, life, host, other): (Side, u64, u64, u64),
        number: u64,
        (question, pair): (Question, OwnPair),
        silent: bool,
    ) {
        let up = self.members.iter().filter(|member| member.up).count();
        let answer = if self.arbiter_down {
            self.fact("the arbiter is not reachable");
            Answer::Unreachable
        } else if 2 * up < self.members.len() {
            self.fact("the arbiter has no majority");
            Answer::Unreachable
        } else {
            let again = self.host(side).asked > number || self.host(side).life != life;
            if silent && again && matches!(question, Question::Claim { .. }) {
                self.fact("a claim is carried out after it was given up, and asked again");
            }
            self.answer((host, life, other), question, pair)
        };
        self.log(|| format!("arbiter: {side:?} {question:?} -> {answer:?}{}", if silent { " (unheard)" } else { "" }));
        if silent {
            self.fact("a verdict gets lost");
        } else {
            let delay = self.random.range(0, self.arbiter_delay_ns);
            let at = self.now + delay;
            self.at(at, Event::Own(side, life, Own::Deliver(In::Answer(number, answer))));
        }
    }

    fn answer(&mut self, (host, life, other): (u64, u64, u64), question: Question, pair: OwnPair) -> Answer {
        if self.needs_missing_floor(pair, question) {
            return Answer::Unreachable;
        }
        let held = self.register.as_ref().map(|claim| claim.generation);
        // Any running member answers a read with the data that it has.
        let up: Vec<usize> = (0..self.members.len()).filter(|member| self.members[*member].up).collect();
        let member = up[self.random.range(0, up.len() as u64) as usize];
        let known = self.members[member].holds.as_ref().map(|claim| claim.generation);
        match question {
            Question::Read => {
                if known != held {
                    self.fact("a read is stale");
                }
                Answer::Holds(known)
            }
            Question::Claim { expected, generation, shared_with } => {
                let claim = Claim { generation, host, host_name: format!("host {host}"), shared_with, control: None };
                let planted = match self.bug {
                    InjectedBug::ClaimUnasked => true,
                    InjectedBug::StaleReadBelieved => up
                        .iter()
                        .any(|member| self.members[*member].holds.as_ref().map(|claim| claim.generation) == expected),
                    InjectedBug::AbsenceIsPermission => self.register.is_none(),
                    _ => false,
                };
                match Standing::of(self.held_for(generation).as_ref(), self.expected_by(pair, expected), &claim) {
                    Standing::Held => Answer::Won,
                    standing if planted || standing == Standing::Next => {
                        self.checker.expect(!self.is_removed(), Broken::RemovedVmWins, self.now);
                        self.commit(&claim, &up);
                        // A new host may have replaced the one that the claim names. It has no part in the guest.
                        let is_named = self.hosts.iter().any(|it| it.life == other && Some(it.id) == shared_with);
                        self.won.insert(generation, Won { by: life, pair_with: is_named.then_some(other) });
                        Answer::Won
                    }
                    Standing::Beaten(holder) => Answer::Lost(holder),
                    Standing::Next | Standing::Gone(_) => {
                        self.fact("a claim finds that the register is gone");
                        match self.bug {
                            InjectedBug::AbsenceIsLoss => Answer::Lost(Claim { generation: 0, ..claim }),
                            _ => Answer::Unreachable,
                        }
                    }
                }
            }
        }
    }

    /// A majority gets the claim at once, the other members later.
    fn commit(&mut self, claim: &Claim, up: &[usize]) {
        self.register = Some(claim.clone());
        let late = self.random.range(0, up.len() as u64) as usize;
        for (at, member) in up.iter().enumerate() {
            if at == late && up.len() == self.members.len() {
                let delay = self.random.range(MS, 400 * MS);
                self.after(delay, Event::CatchUp(*member));
            } else {
                self.members[*member].holds = Some(claim.clone());
            }
        }
    }

    // ---- what must be so ----

    fn process_of(&self, life: u64) -> Option<&super::process::Process> {
        self.hosts.iter().find(|host| host.life == life && !host.dead)
    }

    /// The newest generation, also while its register is gone.
    fn newest(&self) -> Option<&Won> {
        self.won.get(&self.register.as_ref().or(self.unmounted.as_ref())?.generation)
    }

    /// A process that shares the newest generation must not stop as a loser.
    pub(super) fn judge_loser(&mut self, side: Side) {
        let life = self.host(side).life;
        if self.is_removed() {
            self.fact("a replica of a removed VM stops");
        } else if self.newest().is_some_and(|won| won.by == life || won.pair_with == Some(life)) {
            let what = format!("seed {}: {side:?} stops, and shares the newest generation", self.seed);
            self.broke(Broken::NoProgress(what));
        }
    }

    /// Some time after the faults, the guest must run if that is possible, and have a backup if there are two hosts.
    pub(super) fn demand_progress(&mut self) {
        // The last winner has the guest, or the process that shares its generation. If both are dead, the guest is
        // lost.
        let holders = self.newest().map(|won| [Some(won.by), won.pair_with]);
        let first_is_dead = self.hosts[0].life != 1 || self.hosts[0].dead;
        let gone = match holders {
            Some(holders) if self.guest_started => {
                holders.into_iter().flatten().all(|life| self.process_of(life).is_none())
            }
            _ => first_is_dead,
        };
        let grows = self.checker.outputs_seen() > self.seen_before_progress;
        let alive = self.hosts.iter().filter(|host| !host.dead).count();
        let protected = self.hosts.iter().any(|host| host.primary_state() == Some(&primary::State::Protected));
        let waits = !self.guest_started && alive < 2;
        if !(gone || self.guest_ended || waits || (grows && (protected || alive < 2))) {
            let states = self.hosts.each_ref().map(|host| host.state_name());
            let what = format!("seed {}: {states:?}, new output: {grows}, alive: {alive}", self.seed);
            self.broke(Broken::NoProgress(what));
        }
        if protected && grows && self.lives > 2 {
            self.fact("protection restores itself");
        }
    }
}
