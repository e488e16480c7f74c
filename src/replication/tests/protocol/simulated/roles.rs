//! The drivers' work when a backup joins a running guest and when the roles change.

use super::process::Machine;
use super::world::{In, InjectedBug, MS, Own, US, World};
use super::{Broken, Side};
use lockstep_replication::input::Input;
use lockstep_replication::message::Message;
use lockstep_replication::phase::Phase;
use lockstep_replication::{Method, backup, primary};

impl World {
    // ---- a new backup ----

    pub(super) fn begin_transfer(&mut self, side: Side, transfer: u64) {
        self.say(side, Message::Transfer(b"boot".as_slice().into()));
        self.host(side).transfer = Some(transfer);
        let mut delay = 0;
        for _ in 0..self.random.range(0, 4) {
            delay += self.random.range(10 * US, 30 * MS);
            self.own(side, delay, Own::Deliver(In::Chunk(transfer)));
        }
        delay += self.random.range(10 * US, 20 * MS);
        self.own(side, delay, Own::Deliver(In::Capture(transfer)));
    }

    pub(super) fn send_chunk(&mut self, side: Side, transfer: u64) {
        if self.host(side).transfer == Some(transfer) {
            self.say(side, Message::Chunk(b"pages".as_slice().into()));
        }
    }

    /// Stops the vCPU briefly to capture the state. The transfer may be over by then.
    pub(super) fn capture(&mut self, side: Side, transfer: u64) {
        let host = self.host(side);
        let Some(state) = host.primary_state() else { return };
        let current = host.transfer == Some(transfer);
        let late = !current && matches!(state, primary::State::Unprotected | primary::State::Transferring);
        if host.ended || !(current || late) {
            return;
        }
        self.queue_outputs(side);
        let leaks = self.bug == InjectedBug::JoiningLeaks;
        let host = self.host(side);
        let entries = host.guest.passed;
        if !leaks {
            host.held.gate.release(entries);
        }
        if current {
            host.base = entries;
        } else {
            self.fact("a state is taken for a transfer that is over");
        }
        self.captured(side, transfer);
        self.checkpoint_soon(side, transfer);
    }

    fn captured(&mut self, side: Side, transfer: u64) {
        let (guest, number) = (self.host(side).guest.clone(), self.states.len() as u64);
        let (entries, rest) = (guest.passed, number.to_le_bytes().to_vec().into());
        self.states.push(guest);
        self.on(side, Input::Captured { transfer, entries, rest });
    }

    fn checkpoint_soon(&mut self, side: Side, transfer: u64) {
        if let Method::Checkpoint { every_ms } = self.settings.method {
            self.own(side, every_ms * MS, Own::Deliver(In::Checkpoint(transfer)));
        }
    }

    /// Captures a checkpoint, if the backup has the last one.
    pub(super) fn checkpoint(&mut self, side: Side, transfer: u64) {
        let host = self.host(side);
        let current = host.transfer == Some(transfer) && !host.ended && !host.parked;
        let Some(primary) = host.primary().filter(|_| current) else { return };
        let (phase, acked) = (primary.state().phase(), primary.acked());
        if !matches!(phase, Phase::Joining | Phase::Protected) {
            return;
        }
        if phase == Phase::Protected && self.states.last().is_some_and(|last| last.passed <= acked) {
            self.queue_outputs(side);
            for _ in 0..self.random.range(1, 4) {
                self.send_chunk(side, transfer);
            }
            self.captured(side, transfer);
        }
        self.checkpoint_soon(side, transfer);
    }

    // ---- a switch ----

    /// Stops the vCPU after one last entry.
    pub(super) fn park(&mut self, side: Side) {
        let host = self.host(side);
        if host.ended || !host.running {
            return;
        }
        self.queue_outputs(side);
        let host = self.host(side);
        let is_protected = host.primary_state() == Some(&primary::State::Protected);
        if let (Some(transfer), true, Method::Checkpoint { .. }) = (host.transfer, is_protected, self.settings.method) {
            self.captured(side, transfer);
        }
        let (mut bytes, value) = (Vec::new(), self.random.next_u64());
        self.host(side).guest.event(value).encode(&mut bytes);
        self.host(side).parked = true;
        self.append(side, 1, bytes, true);
        if let (InjectedBug::EarlyHandover, Some(Message::Ack { executed, executed_sent_at, received_sent_at, .. })) =
            (self.bug, self.host(side).last_ack.clone())
        {
            let received = self.host(side).guest.passed;
            let message = Message::Ack { received, executed, executed_sent_at, received_sent_at };
            let envelope = self.host(side).common().envelope(message);
            self.on(side, Input::Received(envelope));
        }
        self.on(side, Input::Parked);
    }

    // ---- the other role ----

    pub(super) fn become_backup(&mut self, side: Side) {
        let host = self.host(side);
        let Machine::Primary(primary) = &host.machine else {
            panic!("only a primary becomes a standby");
        };
        let backup = primary.clone().into_backup();
        // Otherwise the connection was lost, and it does not know whether the other host has taken over.
        let follows = *backup.state() == backup::State::Following;
        host.machine = Machine::Backup(backup);
        (host.running, host.parked, host.stalled, host.loaded, host.alone) = (false, false, false, true, false);
        (host.handed_over, host.for_silence) = (!follows, host.for_silence && !follows);
        host.log.clear();
        host.sent_ats.clear();
        host.log_base = host.guest.passed;
        (host.left, host.transfer) = (0, None);
        host.held.gate.hold();
        if follows {
            self.fact("the roles change");
        }
        if follows && self.settings.method != Method::Replay {
            self.fact("the roles change with checkpoints");
        }
        self.on(side, Input::Start);
    }

    pub(super) fn go_live(&mut self, side: Side, entries: u64, alone: bool) {
        let forget = self.bug == InjectedBug::ForgetTail && alone;
        let other_is_dead = self.host(!side).dead;
        if !alone && self.host(side).common().generation < self.machine_log.1 {
            // This host is no survivor: the machine log refuses it, and it gets no release.
            self.fact("a successor wakes after its guest was taken back");
            self.host(side).alone = false;
            return self.own(side, MS, Own::Work);
        }
        if self.settings.method != Method::Replay {
            // Nobody has the packets that the primary had not written when it was lost. TCP repeats them.
            let host = self.host(side);
            let given_up = host.guest.outputs.len();
            self.checker.given_up = given_up.max(self.checker.given_up);
            self.fact("a host goes on from a checkpoint");
        }
        let host = self.host(side);
        host.alone = alone;
        if forget {
            let passed = host.guest.passed - host.log_base;
            host.log.truncate(passed as usize);
            // From here on this host would run another guest, so the simulation ends.
            self.over = true;
        } else {
            assert_eq!(entries, host.entries());
            self.recover_log(side);
        }
        let host = self.host(side);
        let mut guest = host.guest.clone();
        for entry in &host.log[(guest.passed - host.log_base) as usize..] {
            if !guest.replay(*entry, false) {
                break;
            }
        }
        self.checker.on_survivor(self.now, &guest.outputs);
        // Schedule the guest's work, which may have been idle.
        self.own(side, MS, Own::Work);
        if alone && other_is_dead {
            self.fact("a standby takes over from a dead primary");
        }
    }

    /// A host that takes over gets the entries that it lacks from the storage nodes.
    fn recover_log(&mut self, side: Side) {
        self.write_log(side);
        if self.settings.method != Method::Replay {
            // There is no such log. Here it begins anew.
            let entries = self.host(side).entries();
            self.machine_log.0.truncate(entries as usize);
        }
        let (host, log) = (&mut self.hosts[side as usize], &self.machine_log.0);
        let taken_back = std::mem::take(&mut host.handed_over);
        let missing = log.get(host.entries() as usize..);
        self.checker.expect(missing.is_some(), Broken::LogForked, self.now);
        let missing = missing.unwrap_or_default();
        if !(taken_back && self.bug == InjectedBug::TakeBackWithoutLog) {
            host.log.extend(missing);
        }
        let continued = !missing.is_empty();
        if taken_back {
            self.fact("a guest that was handed over is taken back");
        }
        if taken_back && continued {
            self.fact("an old primary goes on behind what its lost successor has logged");
        }
    }

    pub(super) fn become_primary(&mut self, side: Side) {
        let (repeats_nothing, no_lease) =
            (self.bug == InjectedBug::RepeatNothing, self.bug == InjectedBug::IgnoreLease);
        let host = self.host(side);
        let Machine::Backup(backup) = &host.machine else {
            panic!("only a standby becomes a primary");
        };
        let alone = host.alone;
        host.machine = Machine::Primary(backup.clone().into_primary());
        (host.running, host.parked, host.stalled, host.transfer) = (!host.ended, false, false, None);
        (host.last_ack, host.base) = (None, host.guest.passed);
        host.lease_until_ns = if no_lease { u64::MAX } else { 0 };
        if repeats_nothing {
            host.left = host.guest.passed;
        }
        if alone {
            self.fact("a standby goes live");
        }
        if !alone && self.settings.method != Method::Replay {
            self.host(side).transfer = Some(0);
            self.checkpoint_soon(side, 0);
        }
        self.repeat(side);
        if self.bug == InjectedBug::SuccessorLeaks && !alone {
            let host = self.host(side);
            host.lease_until_ns = u64::MAX;
            host.held.gate.release(u64::MAX);
        }
        self.on(side, Input::Start);
    }

    /// A host that goes live skips exactly those outputs that the other host has written.
    fn repeat(&mut self, side: Side) {
        let host = self.host(side);
        let left = host.left;
        host.held.gate.release(left);
        while let Some((entry, _)) = self.host(side).held.pop(0) {
            self.fact("an output need not be repeated");
            let position = self.position(side, entry);
            // An output that was given up when a backup without it joined was never written. No host has to repeat it,
            // not even one that still has it and becomes the primary again.
            let missing = position >= self.checker.outputs_seen().max(self.checker.given_up);
            self.checker.expect(!missing, Broken::Missing, self.now);
        }
        self.host(side).held.gate.hold();
        if !self.host(side).held.is_empty() {
            self.fact("an output may be missing and is repeated");
        }
    }

    /// A host continues alone. It must have all written outputs, and no other host may continue.
    pub(super) fn on_alone(&mut self, side: Side) {
        self.fact("a host goes on alone");
        let outputs = self.host(side).guest.outputs.clone();
        self.checker.on_survivor(self.now, &outputs);
        self.host(side).overslept = false;
    }

    /// A process has changed its state. Some faults are timed to occur at such changes.
    pub(super) fn on_state(&mut self, side: Side, state: &'static str) {
        match state {
            "following" => {
                let host = self.host(side);
                let (life, generation) = (host.life, host.common().generation);
                if let Some(won) = self.won.get_mut(&generation) {
                    won.pair_with = Some(life);
                }
            }
            "joining" => self.fact("a standby joins a running guest"),
            "protected" if self.host(side).base > 0 => {
                self.fact("a running guest is protected");
                let host = self.host(side);
                if host.held.left_below() < host.base {
                    let given_up = host.guest.outputs.partition_point(|(entry, _)| *entry < host.base);
                    self.checker.given_up = given_up;
                    self.fact("a network that takes nothing keeps no guest unprotected");
                }
            }
            _ => {}
        }
        let changing =
            ["transferring", "joining", "receiving", "restoring", "handing over", "taking over", "going live"];
        let aims = !self.faultless && !self.healed;
        if aims
            && (changing.contains(&state) || (state == "protected" && self.host(side).base > 0))
            && self.random.one_in(10)
        {
            let delay = self.random.range(0, 4 * MS);
            self.after(delay, super::world::Event::Fault);
            self.fact("a fault strikes while something is changing");
        }
    }
}
