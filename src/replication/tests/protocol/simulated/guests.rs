//! Runs the guests on the two hosts and writes their outputs.

use super::world::{A, B, InjectedBug, MS, Own, US, World};
use super::{Broken, Entry, Side};
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_replication::input::Input;
use lockstep_replication::{backup, primary};

impl World {
    /// Runs the guest for a while.
    pub(super) fn work(&mut self, side: Side) {
        if self.host(side).dead {
            return;
        }
        let taking_over =
            matches!(self.host(side).backup_state(), Some(backup::State::Taking(_) | backup::State::GoingLive));
        let idle = self.guest_idles && !self.healed && !taking_over;
        let longest = if idle { 500 * MS } else { [6 * MS, 30 * MS][usize::from(self.random.one_in(40))] };
        let pause = self.random.range(300 * US, longest);
        self.own(side, pause, Own::Work);
        if self.host(side).paused {
            return;
        }
        if self.host(side).running {
            self.work_live(side);
        } else if self.host(side).loaded {
            self.replay(side);
        }
    }

    fn make(&mut self, side: Side, bytes: &mut Vec<u8>) -> (u32, Vec<(u64, u64)>) {
        let (mut entries, mut outputs) = (0, Vec::new());
        for _ in 0..self.random.range(1, 4) {
            let (output, value) = (self.random.one_in(2), self.random.next_u64());
            let guest = &mut self.host(side).guest;
            let entry = if output {
                guest.output()
            } else if value % 8 == 0 {
                guest.preempt()
            } else {
                guest.event(value)
            };
            outputs.extend(guest.outputs.last().filter(|_| output));
            entry.encode(bytes);
            entries += 1;
        }
        (entries, outputs)
    }

    fn work_live(&mut self, side: Side) {
        self.queue_outputs(side);
        let host = self.host(side);
        if host.stalled || host.ended || host.parked {
            return;
        }
        let mut bytes = Vec::new();
        let (entries, outputs) = self.make(side, &mut bytes);
        // An output is queued after its entry was logged and before the next entry. Sometimes the last one is queued so
        // late that it was already acknowledged.
        let host = self.host(side);
        let (last, is_awaited) = (host.guest.passed - 1, !outputs.is_empty());
        for (entry, content) in outputs {
            if entry < last { host.held.push(entry, content) } else { host.unqueued = Some((entry, content)) }
        }
        self.append(side, entries, bytes, is_awaited);
        if !self.random.one_in(4) {
            self.queue_outputs(side);
        }
        if self.random.one_in(4) {
            let entries = self.host(side).guest.passed;
            let at = ExecutionPoint::new(entries, self.now);
            self.on(side, Input::Horizon { entries, at });
        }
        if self.guest_ends && self.now > 300 * MS && self.random.one_in(50) && self.host(side).running {
            self.host(side).ended = true;
            self.queue_outputs(side);
            self.on(side, Input::GuestEnded);
        }
    }

    /// The live guest has made these entries. The storage nodes get them, and the backup.
    pub(super) fn append(&mut self, side: Side, entries: u32, bytes: Vec<u8>, is_awaited: bool) {
        let (host, (log, generation)) = (&self.hosts[side as usize], &mut self.machine_log);
        let follows = host.guest.passed - u64::from(entries) == log.len() as u64;
        let writes = host.writes_in == *generation;
        if writes {
            log.extend(bytes.chunks_exact(Entry::BYTES).map(Entry::decode));
        }
        // The nodes refuse the entries of a host that has lost.
        let right = if writes { follows } else { host.common().generation < *generation };
        self.checker.expect(right, Broken::LogForked, self.now);
        self.on(side, Input::Appended { entries, log: bytes.into(), is_awaited });
    }

    /// This host writes the machine log from now on. The nodes refuse those before it.
    pub(super) fn write_log(&mut self, side: Side) {
        let host = self.host(side);
        host.writes_in = host.common().generation;
        self.machine_log.1 = host.writes_in;
    }

    pub(super) fn queue_outputs(&mut self, side: Side) {
        let host = self.host(side);
        if let Some((entry, content)) = host.unqueued.take() {
            host.held.push(entry, content);
        }
        if !host.writing {
            self.write(side);
        }
    }

    fn replay(&mut self, side: Side) {
        let had_diverged = self.host(side).has_diverged;
        for _ in 0..self.random.range(0, 12) {
            let host = &mut self.hosts[side as usize];
            let Some(&entry) = host.log.get((host.guest.passed - host.log_base) as usize) else { break };
            if self.is_verified && !self.faultless && !self.healed && self.random.one_in(150) {
                host.guest.pages = [self.random.next_u64(); 2];
            }
            host.has_diverged = had_diverged || !host.guest.replay(entry, self.bug == InjectedBug::MergeMemories);
            self.checker.expect(host.guest.pages[0] == host.guest.pages[1], Broken::Merged, self.now);
            if host.has_diverged {
                assert!(self.is_verified, "the simulated guest is not deterministic");
                break;
            }
            if let Entry::Output(content) = entry {
                host.held.push(host.guest.passed - 1, content);
            }
        }
        let host = self.host(side);
        let (entries, mut newest) = (host.guest.passed, None);
        while let Some((_, sent_at)) = host.sent_ats.pop_front_if(|(last, _)| *last <= entries) {
            newest = Some(sent_at);
        }
        let all = entries == host.entries();
        if let Some(sent_at) = newest {
            self.on(side, Input::Executed { entries, sent_at });
        }
        let has_diverged = self.host(side).has_diverged;
        if has_diverged && !had_diverged {
            self.fact("a standby diverges");
            self.on(side, Input::Diverged { entry: entries, text: "".into() });
        }
        match self.host(side).backup_state() {
            Some(backup::State::GoingLive) if has_diverged => self.cut_log(side),
            Some(backup::State::GoingLive) if all => self.on(side, Input::WentLive { entries }),
            Some(backup::State::Finishing) if all => self.on(side, Input::GuestEnded),
            _ => {}
        }
    }

    /// Goes live without the rest of the log.
    fn cut_log(&mut self, side: Side) {
        self.fact("a standby goes on where it has diverged");
        let host = &mut self.hosts[side as usize];
        if self.bug != InjectedBug::NoCut {
            self.machine_log.0.push(Entry::Event(0));
            host.guest.passed = host.entries() + 1;
        }
        host.has_diverged = false;
        let entries = host.guest.passed;
        self.on(side, Input::WentLive { entries });
    }

    /// Schedules the writing of released outputs, mostly at once.
    pub(super) fn write_soon(&mut self, side: Side) {
        let (one_in, longest) = if self.slow_writes { (2, 400 * MS) } else { (8, MS) };
        if self.host(side).writing {
            return;
        }
        if !self.random.one_in(one_in) {
            return self.write(side);
        }
        self.host(side).writing = true;
        let delay = self.random.range(US, longest);
        self.own(side, delay, Own::Write);
    }

    /// Writes all released outputs, if the lease holds.
    pub(super) fn write(&mut self, side: Side) {
        let now = self.clock(side);
        let host = self.host(side);
        if host.dead || host.paused {
            return;
        }
        host.writing = false;
        if now >= host.lease_until_ns {
            if host.held.left_below() < host.held.gate.below() {
                self.fact("released outputs wait for a new lease");
            }
            return;
        }
        while let Some((entry, content)) = self.host(side).held.pop(0) {
            self.let_out(side, entry, content);
        }
    }

    /// The position of this entry's output among all outputs of the guest.
    pub(super) fn position(&mut self, side: Side, entry: u64) -> usize {
        let position = self.host(side).guest.outputs.iter().rposition(|(number, _)| *number == entry);
        position.expect("an output of this guest")
    }

    fn let_out(&mut self, side: Side, entry: u64, content: u64) {
        let position = self.position(side, entry);
        let state = self.host(side).state_name();
        self.log(|| format!("{side:?}, {state}, lets out output {position} of entry {entry}"));
        self.checker.on_release(self.now, position, content);
        let host = &self.hosts[side as usize];
        let held = self.held_by_backup.get(&host.common().generation).copied().unwrap_or(0);
        let otherwise = match host.primary_state() {
            Some(primary::State::Unprotected | primary::State::Transferring) => None,
            Some(primary::State::Joining { .. }) => (entry >= host.base).then_some(Broken::ReleasedUnheld),
            Some(primary::State::Protected) => (entry >= host.base && entry >= held).then_some(Broken::ReleasedUnheld),
            // The last outputs of a guest that has ended, written late.
            Some(primary::State::Stopped(_)) if host.ended => None,
            // An acknowledgement may release the last outputs and start the handover. These are written before the
            // hold.
            Some(primary::State::HandingOver { .. }) if !host.on_hold => None,
            _ => Some(Broken::ReleasedWhileAsking),
        };
        let overslept = host.overslept;
        let other = &self.hosts[!side as usize];
        let survived = other.lives_alone() && other.for_silence && other.common().generation > host.common().generation;
        if let Some(broken) = otherwise {
            self.broke(broken);
        }
        self.checker.expect(!overslept, Broken::ReleasedAfterSleep, self.now);
        self.checker.expect(!survived, Broken::LeftAfterTheSurvivor, self.now);
    }

    pub(super) fn check_live(&mut self) {
        let two = [A, B].into_iter().all(|side| self.host(side).lives_alone());
        self.checker.expect(!two, Broken::TwoLive, self.now);
    }
}
