//! The VM is removed and created again while the hosts of its pair are away.

use lockstep_arbiter::removed::RemovedVms;
use lockstep_arbiter::{Claim, Expected};
use lockstep_replication::claim::{OwnPair, Question};
use lockstep_replication::{backup, primary};

use super::Broken;
use super::world::{Event, HEAL, InjectedBug, MS, World};

const VM: &str = "vm";
/// The process that runs the new VM.
const NEWCOMER: u64 = 1 << 32;

/// Which part of the cluster is of release 0.8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    Nothing,
    /// They compare only the number of a generation.
    Replicas,
    /// They record no removal, so the new VM begins with generation 1.
    Commands,
}

pub(super) struct Removal {
    released: Released,
    /// `None`: the VM has not been removed yet.
    removed: Option<RemovedVms>,
}

impl World {
    /// Adds the removal to the schedule.
    pub fn plan_removal(&mut self, released: Released) {
        self.removal = Some(Removal { released, removed: None });
        let at = self.random.range(200 * MS, HEAL - 600 * MS);
        self.at(at, Event::Removal);
    }

    fn removed(&self) -> Option<&RemovedVms> {
        self.removal.as_ref()?.removed.as_ref()
    }

    pub(super) fn is_removed(&self) -> bool {
        self.removed().is_some()
    }

    fn is_released(&self, part: Released) -> bool {
        self.removal.as_ref().is_some_and(|removal| removal.released == part)
    }

    /// Removes the VM. Each later call lets the new one win a generation.
    pub(super) fn advance_removal(&mut self) {
        let held = self.register.as_ref().or(self.unmounted.as_ref()).map(|claim| claim.generation);
        if let Some(removed) = self.removed() {
            let generation = held.unwrap_or(removed.start_of(VM)) + 1;
            let host_name = "newcomer".into();
            self.register = Some(Claim { generation, host: NEWCOMER, host_name, shared_with: None, control: None });
        } else if self.guest_started {
            self.log(|| "the VM is removed".into());
            let mut removed = RemovedVms::default();
            if !self.is_released(Released::Commands) && self.bug != InjectedBug::GenerationsRestart {
                removed.add(VM, held.unwrap_or(0));
            }
            self.removal.as_mut().expect("it is planned").removed = Some(removed);
            (self.register, self.unmounted, self.faultless) = (None, None, false);
            (0..2).for_each(|wire| self.cut(wire, HEAL));
        } else {
            return;
        }
        (0..self.members.len()).for_each(|member| self.catch_up(member));
        if self.register.is_none() || self.random.one_in(2) {
            let delay = self.random.range(MS, 400 * MS);
            self.after(delay, Event::Removal);
        }
    }

    /// The register's value for a claim on `generation`.
    pub(super) fn held_for(&self, generation: u64) -> Option<Claim> {
        self.register.clone().or_else(|| self.removed()?.beats(VM, generation))
    }

    /// What a replica demands of the register.
    pub(super) fn expected_by(&self, pair: OwnPair, generation: Option<u64>) -> Expected {
        let compares_numbers = self.is_released(Released::Replicas) || self.bug == InjectedBug::AnyWinnerWillDo;
        if compares_numbers { generation.into() } else { pair.expects(generation) }
    }

    /// Whether this is the claim of a boot, which replaces whatever it has read, and only a floor could fence. Commands of
    /// 0.8 record none, so such a claim must not be in flight across their removal.
    pub(super) fn needs_missing_floor(&self, pair: OwnPair, question: Question) -> bool {
        let Question::Claim { expected, .. } = question else { return false };
        let is_of_pair = matches!(pair.expects(expected), Expected::OwnPair { .. });
        !is_of_pair && self.is_removed() && self.is_released(Released::Commands)
    }

    /// If its removal was recorded, no replica waits for the arbiter for ever.
    pub(super) fn demand_end(&mut self) {
        let is_recorded = self.removed().is_some_and(|removed| removed.floor_of(VM).is_some());
        let asks = self.hosts.iter().filter(|host| !host.dead).any(|host| {
            matches!(host.primary_state(), Some(primary::State::Asking(_)))
                || matches!(host.backup_state(), Some(backup::State::Asking(_)))
        });
        if is_recorded && asks {
            self.broke(Broken::NoProgress(format!("seed {}: a replica of the removed VM still asks", self.seed)));
        }
    }
}
