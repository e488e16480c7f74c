//! Starts a replica on this host, and hands it what the VM's placement and specification say.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::Relaxed;

use lockstep_cluster::files::Directory;
use lockstep_cluster::local_system::supervisor::is_own_program_installed;
use lockstep_cluster::scheduling::features;
use lockstep_cluster::scheduling::processors::{boot_cpu, needs_any_cpu};
use lockstep_cluster::state::View;
use lockstep_spec::card::Link;
use lockstep_spec::launch::{Handover, Start};
use lockstep_transport::features::Feature;
use lockstep_transport::roster::{self, Kind};

use super::driver::Driver;
use super::process_table::Order;
use super::reconciler::Origin;
use super::state_machine::Start as NewReplica;
use super::{absent_hosts, plug};

impl Driver {
    /// Starts a replica, and returns its process ID.
    pub(super) async fn start(&mut self, replica: &NewReplica) -> anyhow::Result<u32> {
        let (order, launch) = self.order(replica, &self.view).await?;
        Ok(self.processes.start_with(order, launch, matches!(replica.origin, Origin::Boot { .. }))?)
    }

    /// The process, and its launch if it can take one.
    async fn order(&self, replica: &NewReplica, view: &View) -> anyhow::Result<(Order, Option<Vec<u8>>)> {
        let NewReplica { slot, origin, spec, .. } = replica;
        let (vm, number, boot) = (slot.vm.as_str(), slot.number, slot.boot);
        // Hosts that are down may run the guest later.
        let view = &absent_hosts::added_to(view, &self.sessions).await;
        let link = spec.routed_address().map(Link::Routed).or(spec.net.as_ref().map(|card| card.link().clone()));
        let tap = matches!(link, Some(Link::Bridge | Link::Routed(_))).then(|| plug::device_of(self.me(), vm));
        match (&tap, link, &self.settings.bridge) {
            (Some(device), Some(Link::Routed(_)), _) => plug::plug_routed(device).await?,
            (Some(device), _, Some(bridge)) => plug::plug(device, bridge).await?,
            _ => {}
        }
        let [control, channel] = self.ports(vm, view)?;
        let mut arguments: Vec<String> = Vec::new();
        let mut add = |words: &[&str]| arguments.extend(words.iter().map(|word| (*word).to_owned()));
        match origin {
            Origin::Boot { .. } => add(&["primary", "--name", vm]),
            Origin::Primary { channel } => add(&["backup", "--name", vm, "--primary", channel]),
            Origin::Log { .. } => add(&["restore", vm]),
        }
        add(&["--host", self.me(), "--control", &control, "--channel", &channel]);
        add(&["--outcome", &self.processes.outcome(vm).display().to_string()]);
        if let Some(user) = &self.settings.run_as {
            add(&["--run-as", &user.name]);
        }
        if spec.allow_other_cpu {
            add(&["--allow-other-cpu"]);
        }
        if let Some(keep) = spec.keep {
            add(&["--keep-last", &keep.seconds.to_string(), "--keep-log", &format!("{}b", keep.log_bytes)]);
            let directory = Directory::Recordings(vm.into()).path(&std::path::absolute(&self.settings.data)?);
            add(&["--keep-recordings", &keep.recordings.to_string(), "--recordings", &directory.to_string_lossy()]);
        }
        if let Origin::Boot { after } | Origin::Log { after } = origin {
            add(&["--only-after", &after.to_string()]);
        }
        let (host, is_own_program) = (self.own_record(view), is_own_program_installed());
        if is_own_program && self.may_meet_other_cpu(view, replica) {
            add(&["--mixed-hosts"]);
        }
        // In a cluster of its own, each host has a storage node, whose release the replica asks for by itself.
        let is_any_older = || features::check_all(view, &[Feature::READS_BY_REFERENCE]).is_err();
        if is_own_program && self.roster_host_count().is_none() && is_any_older() {
            add(&["--older-hosts"]);
        }
        if is_own_program && features::check_all(view, &[Feature::EARLY_PACKETS]).is_ok() {
            add(&["--early-packets"]);
        }
        let start = match origin {
            Origin::Boot { .. } => {
                if replica.is_alone {
                    add(&["--start-alone"]);
                }
                let is_stock = spec.guest.as_ref().is_some_and(|guest| guest.is_stock());
                if needs_any_cpu(view, vm, spec, host) || is_own_program && !is_stock {
                    add(&["--any-cpu"]);
                }
                Start::Boot { shared: boot_cpu(view, vm, spec, host) }
            }
            Origin::Primary { .. } => Start::Standby,
            Origin::Log { .. } => {
                Handover::pair_words(spec).iter().for_each(|word| add(&[word]));
                Start::Restore
            }
        };
        let handover = Handover { vm, spec, tap: tap.as_deref(), start };
        let launch = is_own_program.then(|| handover.launch()?.to_bytes()).transpose()?;
        arguments.extend(if launch.is_some() { vec!["--launch-on-stdin".into()] } else { handover.words()? });
        let primary = if let Origin::Primary { channel } = origin { channel.clone() } else { String::new() };
        let arbiter = self.settings.arbiter.with_password();
        let user = self.settings.run_as.as_ref().map(|user| user.uid.as_raw());
        Ok((Order { vm: vm.into(), number, boot, primary, tap, arguments, arbiter, user }, launch))
    }

    /// The number of hosts in the cluster's roster, if it has one.
    pub(super) fn roster_host_count(&self) -> Option<usize> {
        let roster = roster::known().filter(|_| self.settings.arbiter.is_own_cluster());
        roster.map(|roster| roster.members.values().filter(|member| member.kind == Kind::Host).count())
    }

    /// The addresses at which a new replica listens. They use free ports of the configured range.
    fn ports(&self, vm: &str, view: &View) -> anyhow::Result<[String; 2]> {
        let address = |port: u16| self.settings.at(port);
        let Some((first, last)) = self.settings.ports else { return Ok([address(0), address(0)]) };
        // The replica that was started last may not listen yet, so the search begins after its ports.
        static TAKEN_LAST: AtomicU16 = AtomicU16::new(0);
        let free = |port: &u16| std::net::TcpListener::bind(address(*port)).is_ok();
        let mut ports = candidate_ports(first..=last, TAKEN_LAST.load(Relaxed), address, vm, view).filter(free);
        match (ports.next(), ports.next()) {
            (Some(control), Some(channel)) => {
                TAKEN_LAST.store(channel, Relaxed);
                Ok([address(control), address(channel)])
            }
            _ => anyhow::bail!("there are no two free ports from {first} to {last} on {}", self.settings.address),
        }
    }
}

/// The ports that a replica of `vm` may try, beginning behind `after`. A console port in another VM's record is left
/// out: the record may have outlived its process, and would lead clients of that VM to this replica.
fn candidate_ports(
    range: RangeInclusive<u16>,
    after: u16,
    address: impl Fn(u16) -> String,
    vm: &str,
    view: &View,
) -> impl Iterator<Item = u16> {
    let others = view.vms.values().flat_map(|it| &it.replicas).filter(|replica| replica.vm != vm);
    let recorded = BTreeSet::from_iter(others.map(|replica| replica.control.clone()));
    let (earlier, later): (Vec<u16>, Vec<u16>) = range.partition(|port| *port <= after);
    later.into_iter().chain(earlier).filter(move |port| !recorded.contains(&address(*port)))
}

#[cfg(test)]
mod tests {
    use lockstep_cluster::records::Replica;

    use super::*;

    #[test]
    fn a_port_in_the_record_of_another_vm_is_not_given_out() {
        let mut view = View::default();
        for (vm, control) in [("other", "here:7800"), ("other", "there:7801"), ("own", "here:7802")] {
            let replica = Replica { vm: vm.into(), control: control.into(), ..Replica::default() };
            view.vms.entry(vm.into()).or_default().replicas.push(replica);
        }
        let ports = candidate_ports(7800..=7803, 7802, |port| format!("here:{port}"), "own", &view);
        assert_eq!(Vec::from_iter(ports), [7803, 7801, 7802]);
    }
}
