//! Decides who waits for whom on a primary's host: the guest, its outputs, a new backup, snapshots, the machine log and
//! the disk. `docs/internals/protocol.md` lists the waits.
//!
//! It is a state machine without I/O beside the [`Primary`]. The driver shows it each [`Action`] and each [`Event`], and
//! then [polls](Coordinator::poll) it until no [`Effect`] is left. Effects come one at a time, because each may change
//! what the next one depends on. `tests/protocol/host_simulator.rs` checks that every wait ends.

use std::collections::VecDeque;

use crate::ReleaseOn;
use crate::common::Replica;
use crate::cut::{self, Takeover};
use crate::input::Input;
use crate::phase::Phase;
use crate::primary::{Action, Primary};
use back_off::BackOff;

mod back_off;
mod terms;

pub use terms::{Config, Effect, Event, Observation, Sample, Snapshots, Wait};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Guest {
    Unstarted,
    Running,
    /// It was asked to pause for a switch, and would take any later request with it.
    Leaving,
    /// It runs no more, and its end waits for early writes.
    Exited,
    /// Its end is logged. The protocol learns that when the outputs of so many entries do not wait for the log.
    Ending {
        entries: u64,
    },
    Ended,
}

/// The step of a new backup's join that has to wait.
#[derive(Clone, Debug)]
enum Join {
    /// The copy of the state.
    Requested { transfer: u64 },
    /// Its last part. A backup must not lack entries that the storage nodes lack, too.
    Captured { entries: u64, input: Input },
}

/// What a [cut] log waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    /// A snapshot on a write quorum.
    Snapshot,
    /// Then this entry. If it becomes durable, no restore has chosen its snapshot earlier.
    Entry(u64),
    /// The catalogue's note that the guest has ended, after which nobody restores it.
    EndNote,
}

/// How much the machine log needs a snapshot from this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    Regular,
    /// Another processor has written the log so far. No restore should need both.
    Soon,
    /// No restore could replay the log so far, and neither could the nodes. Only a thread that was started since counts.
    Required {
        is_started: bool,
    },
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Coordinator {
    config: Config,
    guest: Guest,
    /// The guest is paused before its first instruction until it is protected.
    starts_paused: bool,
    /// The vCPU's last report waits for the checkpoint before it, so that the backup need not execute what that includes.
    has_last_report: bool,
    join: Option<Join>,
    back_off: BackOff,
    cut: Option<Cut>,
    snapshot: Need,
    /// What the gates and the vCPU were told last.
    output_limit: Option<u64>,
    is_stalled: bool,
    effects: VecDeque<Effect>,
}

impl Coordinator {
    /// For a guest that has not started. `start_alone`: it need not wait for a backup.
    pub fn new(config: Config, start_alone: bool) -> Self {
        Coordinator {
            config,
            guest: Guest::Unstarted,
            starts_paused: config.needs_transfer && !start_alone,
            has_last_report: false,
            join: None,
            back_off: BackOff::default(),
            cut: None,
            snapshot: Need::Regular,
            output_limit: None,
            is_stalled: false,
            effects: VecDeque::new(),
        }
    }

    /// For a guest that has just gone live here. `has_mixed_hosts`: another kind of processor may have run it.
    pub fn survivor(config: Config, protocol: &Primary, takeover: Takeover, has_mixed_hosts: bool) -> Self {
        let mut new = Coordinator { guest: Guest::Running, ..Self::new(config, true) };
        if takeover.follows_cut() && config.machine_log.is_some() {
            (new.cut, new.snapshot) = (Some(Cut::Snapshot), Need::Required { is_started: false });
        } else if has_mixed_hosts || protocol.common().is_verified() {
            new.snapshot = Need::Soon;
        }
        // The log has only the pause at the start: its primary was lost before it could end that.
        if config.needs_transfer && protocol.common().entries == 1 {
            new.effects.push_back(Effect::ResumeGuest);
        }
        new
    }

    /// The protocol has emitted `action`.
    pub fn on_action(&mut self, action: &Action) {
        match *action {
            Action::BeginTransfer { transfer } => self.join = Some(Join::Requested { transfer }),
            Action::EndTransfer => self.join = None,
            Action::SwitchGuest if self.guest == Guest::Running => self.guest = Guest::Leaving,
            Action::SwitchGuest
            | Action::Send(_)
            | Action::SendBoot
            | Action::Disconnect
            | Action::StartGuest
            | Action::Lease { .. }
            | Action::Release { .. }
            | Action::Hold
            | Action::Stall
            | Action::Resume
            | Action::SlowDown { .. }
            | Action::Ask(_)
            | Action::StopGuest
            | Action::Inject(_)
            | Action::Operate(_)
            | Action::Suspect(_)
            | Action::Stop(_)
            | Action::NoSwitch(_)
            | Action::TakeBack
            | Action::BecomeBackup => {}
        }
    }

    /// Handles an event at `now`, on the protocol's clock.
    pub fn on(&mut self, now: u64, event: Event, protocol: &Primary) {
        match event {
            Event::StartAlone => {
                self.effects.extend(std::mem::take(&mut self.starts_paused).then_some(Effect::ResumeGuest));
            }
            Event::GuestRuns => (self.guest, self.is_stalled) = (Guest::Running, false),
            Event::Captured { transfer, entries, rest } => {
                self.join = Some(Join::Captured { entries, input: Input::Captured { transfer, entries, rest } });
                self.effects.push_back(Effect::SendLog);
            }
            Event::LastReport => self.has_last_report = true,
            Event::GuestEnded { entries } => {
                // The end may be among the entries that are withheld for a state which will never be sent.
                (self.guest, self.join) = (Guest::Ending { entries }, None);
                self.effects.push_back(Effect::ReleaseEntries);
            }
            Event::BackupFailed { has_diverged } => {
                self.back_off.fails(now);
                if has_diverged && self.config.machine_log.is_some() {
                    self.snapshot = Need::Required { is_started: false };
                }
            }
            Event::Refresh(sample) => self.on_refresh(sample, protocol.common().entries),
        }
    }

    fn on_refresh(&mut self, sample: Sample, entries: u64) {
        // Such a guest does not leave any more, and only a stop ends its wait for a dead disk.
        if sample.has_guest_exited && matches!(self.guest, Guest::Running | Guest::Leaving) {
            self.guest = Guest::Exited;
        }
        if self.config.machine_log.is_none() {
            return;
        }
        // A change of the disk waits for entries that no output awaits: completions of reads and of early writes.
        if sample.has_disk_changes {
            self.effects.push_back(Effect::SendLog);
        }
        if self.guest == Guest::Running {
            self.advance_snapshots(sample);
        }
        self.advance_cut(sample, entries);
    }

    fn advance_snapshots(&mut self, sample: Sample) {
        match (self.snapshot, sample.snapshots) {
            (Need::Required { is_started: false }, _) | (Need::Required { .. }, Snapshots::Off) => {
                self.snapshot = Need::Required { is_started: true };
                self.effects.push_back(Effect::StartSnapshots { is_urgent: true });
            }
            (Need::Required { .. }, Snapshots::AwaitsEntry) => self.effects.push_back(Effect::RequestEntry),
            (need, Snapshots::Off) if sample.makes_snapshots => {
                self.effects.push_back(Effect::StartSnapshots { is_urgent: need == Need::Soon });
            }
            (_, Snapshots::Stored) => {
                self.snapshot = Need::Regular;
                self.effects.extend((!sample.makes_snapshots).then_some(Effect::StopSnapshots));
            }
            (_, Snapshots::Off | Snapshots::Started | Snapshots::AwaitsEntry) => {}
        }
    }

    fn advance_cut(&mut self, sample: Sample, entries: u64) {
        match self.cut {
            Some(Cut::Snapshot | Cut::Entry(_)) if sample.has_guest_exited => {
                self.cut = Some(Cut::EndNote);
                self.effects.push_back(Effect::NoteEnd);
            }
            Some(Cut::Snapshot) if self.snapshot == Need::Regular => {
                self.cut = Some(Cut::Entry(entries));
                self.effects.push_back(Effect::RequestEntry);
            }
            Some(Cut::EndNote) if sample.is_end_noted => self.cut = None,
            Some(Cut::Snapshot | Cut::Entry(_) | Cut::EndNote) | None => {}
        }
    }

    /// The next thing to do. Carry it out, and observe anew, before the next call.
    pub fn poll(&mut self, now: u64, protocol: &Primary, seen: Observation) -> Option<Effect> {
        let phase = protocol.phase();
        if matches!(phase, Phase::HandedOver | Phase::Stopped) {
            return None;
        }
        self.cut.take_if(|cut| matches!(cut, Cut::Entry(entry) if *entry < seen.stored));
        // The gates come first. Otherwise the host could end with outputs that are durable and still held.
        let limit = self.output_limit(seen.stored);
        if self.output_limit.replace(limit) != Some(limit) {
            return Some(Effect::SetDurable(limit));
        }
        let is_stalled = seen.is_log_congested || !protocol.may_append();
        if std::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled {
            return Some(Effect::SetStalled(is_stalled));
        }
        if let Some(effect) = self.effects.pop_front() {
            return Some(effect);
        }
        if matches!(self.guest, Guest::Ending { entries } if entries <= limit) {
            self.guest = Guest::Ended;
            return Some(Effect::Feed(Input::GuestEnded));
        }
        // In these phases the peer may have the log, and the arbiter decides whether this host goes on.
        if let Some(newer) = seen.fenced_by.filter(|newer| *newer > protocol.common().generation)
            && !matches!(phase, Phase::HandingOver | Phase::Asking)
        {
            return Some(Effect::Feed(Input::Fenced { newer }));
        }
        if phase == Phase::Protected && std::mem::take(&mut self.starts_paused) {
            return Some(Effect::ResumeGuest);
        }
        self.advance_join(now, seen).or_else(|| {
            (!seen.owes_checkpoint && std::mem::take(&mut self.has_last_report)).then_some(Effect::HandleLastReport)
        })
    }

    fn advance_join(&mut self, now: u64, seen: Observation) -> Option<Effect> {
        let is_ready = match *self.join.as_ref()? {
            Join::Requested { .. } => self.guest == Guest::Running && self.waits_for(now).is_none(),
            Join::Captured { entries, .. } => {
                self.config.machine_log.is_none() || self.cut.is_none() && entries <= seen.stored
            }
        };
        Some(match self.join.take_if(|_| is_ready)? {
            Join::Requested { transfer } => {
                self.back_off.joins(now);
                Effect::BeginTransfer { transfer }
            }
            Join::Captured { input, .. } => {
                self.effects.push_back(Effect::ReleaseEntries);
                Effect::Feed(input)
            }
        })
    }

    /// What a new backup has to wait for before its transfer begins. That includes all of a cut: the capture would
    /// withhold the entry which ends the cut, until the cut has ended.
    pub fn waits_for(&self, now: u64) -> Option<Wait> {
        match (self.cut, self.snapshot) {
            (Some(Cut::Entry(_)), _) => Some(Wait::Entry),
            (Some(Cut::EndNote), _) => Some(Wait::EndNote),
            (Some(Cut::Snapshot), _) | (None, Need::Required { .. }) => Some(Wait::Snapshot),
            (None, _) => self.back_off.lasts(now).then_some(Wait::BackOff { failures: self.back_off.failures }),
        }
    }

    /// Whether a cut holds all outputs.
    pub fn is_cut(&self) -> bool {
        self.cut.is_some()
    }

    /// Whether the guest's first entry has to be a pause, which [`Effect::ResumeGuest`] ends.
    pub fn starts_paused(&self) -> bool {
        self.starts_paused
    }

    /// Whether operators' requests are carried out now. During a switch they wait for the host where the guest goes on.
    pub fn accepts_operations(&self) -> bool {
        self.guest != Guest::Leaving
    }

    /// Whether writes may complete early. A backup with checkpoints sees no entries.
    pub fn allows_early_writes(&self, protocol: &Primary) -> bool {
        !self.config.takes_checkpoints && (protocol.common().peer.is_some() || protocol.phase() == Phase::Unprotected)
    }

    /// Outputs of entries from this number on wait for the machine log, when a write quorum has those below `stored`.
    pub fn output_limit(&self, stored: u64) -> u64 {
        cut::output_limit(self.config.machine_log, self.cut.is_some(), stored)
    }

    /// Outputs of entries from this number on wait for the backup, when it has acknowledged those below `acked`.
    pub fn release_limit(&self, acked: u64) -> u64 {
        // Not all: the guest is protected.
        if self.config.machine_log == Some(ReleaseOn::Quorum) { u64::MAX - 1 } else { acked }
    }
}
