//! Ends the VMs without a machine log on all hosts, before the arbiters' majority powers off.
//!
//! After a power cut of that host, no chain could drop its copies, so they would stay current. A VM that ran on would
//! leave its data to a minority of the hosts, which may never return. And one that only stalled could not save them at
//! its own host's shutdown. So it ends now, while all copies take its last writes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use lockstep_hypervisor::disk::spec::Remote;
use lockstep_hypervisor::status::Role;
use lockstep_transport::roster::{self, ARBITER_PORT, Member, SeatState};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::{Stage, agents};
use crate::agent::reconciler::{Action, What};
use crate::local_system::shutdown::is_power_off;
use crate::scheduling::features::{self, Feature};
use crate::state::{View, Vm};

/// The label of the host that takes the majority with it.
pub(in crate::agent) const LABEL: &str = "ends-majority";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// A host's arbiter ends within this time after its agent.
const ARBITER_LINGER: Duration = Duration::from_secs(5);

/// Whether a VM has to end. One with a log stalls instead, and loses nothing at a shutdown.
pub(super) fn is_affected(vm: &Vm) -> bool {
    let disk = vm.spec.as_ref().filter(|spec| spec.is.log.is_none()).and_then(|spec| spec.is.disk_spec());
    disk.is_some_and(|disk| matches!(disk.remote, Some(Remote::Chain(_))) && !disk.read_only)
}

/// Whether a host has the [`LABEL`].
pub(super) fn is_announced(view: &View) -> bool {
    agents(view).any(|agent| agent.labels.contains_key(LABEL))
}

/// Whether the voters that stay are too few. A sole one does not count: VMs outlive the maintenance of any one host.
fn is_lost(stays: &[bool]) -> bool {
    let leaving = stays.iter().filter(|stays| !**stays).count();
    leaving > 1 && 2 * leaving >= stays.len()
}

/// Whether the host `me` has to set the [`LABEL`]. `before`: the view when its shutdown began.
pub(super) async fn ends_with(me: &str, before: &View, view: &View) -> bool {
    let Some(roster) = roster::known() else { return false };
    let is_leaving =
        |host: &str| host == me || [before, view].iter().any(|it| it.agent(host).and_then(Stage::of).is_some());
    let votes = |member: &Member| member.seat.is_some_and(|seat| seat.state == SeatState::Voting);
    let voters = roster.machines().filter(|(_, member, _)| votes(member));
    let voters = Vec::from_iter(voters.map(|(name, _, ip)| stays(is_leaving(name), view.agent(name).is_some(), ip)));
    view.vms.values().any(is_affected)
        && agents(view).any(|agent| !is_leaving(&agent.name))
        && features::check_all(view, &[Feature::CLUSTER_SHUTDOWN]).is_ok()
        && is_power_off().await
        && is_lost(&join_all(voters).await)
}

/// A witness has no agent. Its kernel accepts a connection however busy its arbiter is.
async fn stays(is_leaving: bool, has_agent: bool, ip: IpAddr) -> bool {
    !is_leaving
        && (has_agent || matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect((ip, ARBITER_PORT))).await, Ok(Ok(_))))
}

/// The part of a host that stays.
#[derive(Default)]
pub(in crate::agent) struct Minority {
    /// No affected VM starts here before this time.
    holds_until: Option<Instant>,
    /// The processes that have got their signal.
    terminated: BTreeSet<u32>,
}

impl Minority {
    /// Ends the affected guests on the host `me`, and amends its `actions`: their backups leave, and none starts.
    pub fn follow(&mut self, now: Instant, view: &View, me: &str, actions: &mut Vec<Action>) {
        let is_announced = is_announced(view);
        self.holds_until.take_if(|until| *until <= now);
        // The host with the label withdraws its record, but keeps its arbiter while others shut down.
        if is_announced || self.holds_until.is_some() && agents(view).any(|agent| Stage::of(agent).is_some()) {
            self.holds_until = Some(now + ARBITER_LINGER);
        }
        if self.holds_until.is_none() {
            return self.terminated.clear();
        }
        actions.retain(|it| !(matches!(it.what, What::Start { .. }) && is_affected(&view.vms[&it.vm])));
        for (name, vm) in view.vms.iter().filter(|(_, vm)| is_announced && is_affected(vm)) {
            let Some((runner, placement)) = vm.runner().zip(vm.placement.as_ref()) else { continue };
            if let Some(backup) = vm.backups().find(|backup| backup.host == me) {
                let what = What::Leave { control: backup.control.clone() };
                actions.push(Action { vm: name.clone(), version: placement.version, what });
            } else if runner.host == me
                && runner.role == Role::Unprotected
                && self.terminated.insert(runner.process.pid)
            {
                note!("`{name}` has no log, and ends because the majority of the arbiters powers off");
                runner.process.terminate();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::reconciler::Origin;
    use crate::records::{Host, Replica};
    use crate::spec::{Log, Spec};
    use crate::state::Versioned;

    #[test]
    fn the_maintenance_of_one_host_ends_no_vm() {
        let fewest =
            |voters| (0..=voters).find(|leaving| is_lost(&Vec::from_iter((0..voters).map(|it| it >= *leaving))));
        assert_eq!([1, 3, 5].map(fewest), [None, Some(2), Some(3)]);
    }

    #[test]
    fn a_vm_with_a_volume_and_no_log_ends_and_does_not_start_while_the_arbiter_lingers() {
        let log = Log { quorum: "2/3".into(), release_on: lockstep_replication::ReleaseOn::Both };
        let (mut view, volume) = (View::default(), Some("chain://data"));
        for (name, disk, log) in [("diskless", None, None), ("logged", volume, Some(log)), ("plain", volume, None)] {
            let spec = Some(Versioned { is: Spec { disk: disk.map(Into::into), log, ..Spec::default() }, version: 0 });
            let replica = |host: &str, role| Replica { host: host.into(), role, generation: 1, ..Replica::default() };
            let sides = vec![replica("b", Role::Primary), replica("c", Role::Backup)];
            view.vms.insert(name.into(), Vm { spec, sides, placement: Some(Versioned::default()), ..Vm::default() });
        }
        let (mut announced, mut minority, began) = (view.clone(), Minority::default(), Instant::now());
        let labels = [(LABEL.into(), String::new())].into();
        announced.hosts.entry("b".into()).or_default().record = Some(Host { labels, ..Host::default() });
        let start = What::Start { number: 1, boot: Some(1), origin: Origin::Boot { after: 1 }, spec: Box::default() };
        let mut amended = |view: &View, now| {
            let action = |vm: &String| Action { vm: vm.clone(), version: 0, what: start.clone() };
            let mut actions = Vec::from_iter(view.vms.keys().map(action));
            minority.follow(now, view, "c", &mut actions);
            assert_eq!([&actions[0].what, &actions[1].what], [&start; 2]);
            actions.get(2).map(|action| action.what.clone())
        };
        assert_eq!(amended(&view, began), Some(start.clone()));
        assert_eq!(amended(&announced, began), Some(What::Leave { control: String::new() }));
        assert_eq!(amended(&view, began + ARBITER_LINGER / 2), None);
        assert_eq!(amended(&view, began + ARBITER_LINGER), Some(start.clone()));
    }
}
