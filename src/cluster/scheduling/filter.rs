//! Finds the hosts that are suitable for a VM, and the best one of them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use lockstep_machine::machine::Backend;
use lockstep_machine::stock::{self, StockError};
use lockstep_replication::cpus_match;
use lockstep_spec::card::{Card, Link};
use lockstep_spec::{Guest, VmSpec};

pub use super::processors::{BACKEND_LABEL, shared_cpu};
use super::processors::{Kind, NO_STOCK_KERNELS, backend, can_mix, instruction_sets};
use super::times::Times;
use super::{features, lan, sick_disk, slow_hosts};
use crate::records::Host;
use crate::records::placement::Why;
use crate::state::{View, Vm};

/// Why a host cannot run a replica of a VM.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// The host is unknown.
    #[error("there is no such host")]
    Unknown,
    /// No agent runs on it.
    #[error("no agent runs there")]
    NoAgent,
    /// The VM's other replica is there.
    #[error("the other host of the pair must be a different one")]
    OtherReplica,
    /// Too little memory is free.
    #[error("{free_mib} of {capacity_mib} MiB are free, {wanted_mib} are needed")]
    Capacity {
        /// Free memory, MiB.
        free_mib: u64,
        /// Total memory for guests, MiB.
        capacity_mib: u64,
        /// The VM's memory, MiB.
        wanted_mib: u64,
    },
    /// The host's processor has another type.
    #[error("its CPU kind ({there}) differs from the VM's ({here})")]
    Cpu {
        /// The type of this host's processor.
        there: String,
        /// The type that the VM runs on.
        here: String,
    },
    /// The host's processor lacks instructions that the VM's specification asks for.
    #[error("it does not offer {needed} (--cpu)")]
    InstructionSets {
        /// What the VM needs.
        needed: String,
    },
    /// Another VM is there that must not share a host with this one.
    #[error("`{vm}` runs there, and the two must not share a host")]
    Avoided {
        /// The other VM.
        vm: String,
    },
    /// The host lacks a required label.
    #[error("it is not labelled {key}={value}")]
    Label {
        /// The label.
        key: String,
        /// The label's value.
        value: String,
    },
    /// The VM has a network card, and the host's agent has no bridge.
    #[error("its agent has no bridge for the network card (--bridge)")]
    NoBridge,
    /// The VM has a routed address, and the host's agent cannot move it.
    #[error("its agent cannot move a routed address (--route-command)")]
    NoRoutes,
    /// The host is excluded for now.
    #[error("{why}")]
    Out {
        /// The reason, as text.
        why: String,
    },
}

/// Why no host is suitable: one reason for each host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementErrors(pub Vec<(String, PlacementError)>);

impl fmt::Display for PlacementErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("there are no hosts with an agent");
        }
        for (index, (host, reason)) in self.0.iter().enumerate() {
            write!(f, "{}{host}: {reason}", if index > 0 { "; " } else { "" })?;
        }
        Ok(())
    }
}

/// A VM that needs a host.
#[derive(Clone, Copy, Debug)]
pub struct Wanted<'a> {
    /// The VM's name.
    pub vm: &'a str,
    /// The VM's specification.
    pub spec: &'a VmSpec,
    /// The host of its other replica, if that is decided.
    pub other: Option<&'a str>,
}

/// The data that the choice of a host depends on.
#[derive(Clone, Copy, Debug)]
pub struct Fitting<'a> {
    /// The state of the cluster.
    pub view: &'a View,
    /// How long parts of it have lasted.
    pub times: &'a Times,
}

/// The VMs that have a replica on a host or are to have one, with their memory in MiB.
pub fn on_host<'a>(view: &'a View, host: &str) -> BTreeMap<&'a str, u64> {
    let mut there = BTreeMap::new();
    for (name, vm) in &view.vms {
        let placed =
            vm.placement.as_ref().is_some_and(|placement| placement.is.names(host) && placement.is.ended.is_none());
        let replica = vm.replicas.iter().find(|replica| replica.host == host);
        if placed || replica.is_some() {
            let reported = replica.and_then(|replica| replica.memory_mib);
            let wanted = vm.spec.as_ref().map(|spec| spec.is.memory_mib);
            let memory_mib = wanted.max(reported).unwrap_or(0);
            there.insert(name.as_str(), vm.spec.as_ref().map_or(memory_mib, |spec| spec.is.counted_mib(memory_mib)));
        }
    }
    there
}

/// The VMs that must not share a host with a VM: the ones that its specification names, and the ones that name it.
pub fn avoided<'a>(view: &'a View, name: &str, spec: &'a VmSpec) -> BTreeSet<&'a str> {
    let names_it = |(other, vm): (&'a String, &'a Vm)| {
        vm.spec.as_ref().filter(|theirs| theirs.is.avoid.contains(name)).map(|_| other.as_str())
    };
    let named = spec.avoid.iter().map(String::as_str);
    named.chain(view.vms.iter().filter_map(names_it)).filter(|other| *other != name).collect()
}

/// The label by which an agent tells what this host's KVM lacks.
pub fn label_of_kvm() -> Option<(String, String)> {
    let why = if Backend::current() == Backend::Kvm { "pvm" } else { Backend::current().name() };
    matches!(stock::check_host(), Err(StockError::NeedsHardware)).then(|| (NO_STOCK_KERNELS.into(), why.into()))
}

impl<'a> Fitting<'a> {
    /// The agent of a host.
    fn agent(&self, host: &str) -> Option<&'a Host> {
        self.view.hosts.get(host)?.record.as_ref()
    }

    /// The processor type that a VM needs: that of the host which runs it or is to boot it.
    fn cpu(&self, wanted: &Wanted) -> Option<&'a str> {
        let vm = self.view.vms.get(wanted.vm);
        let runs = vm.and_then(Vm::runner).map(|replica| replica.cpu.as_str()).filter(|cpu| !cpu.is_empty());
        runs.or_else(|| wanted.other.and_then(|other| Some(self.agent(other)?.cpu.as_str())))
    }

    /// The agent of the host which runs a VM or is to boot it.
    fn first(&self, wanted: &Wanted) -> Option<&'a Host> {
        let runs = self.view.vms.get(wanted.vm).and_then(Vm::runner).and_then(|replica| self.agent(&replica.host));
        runs.or_else(|| self.agent(wanted.other?))
    }

    fn check_processor(&self, wanted: &Wanted, agent: &Host) -> Result<(), PlacementError> {
        let (first, is_tolerant) = (self.first(wanted), wanted.spec.allow_other_cpu);
        let any_cpu = self.times.needs(wanted.vm).map(|needs| needs.any_cpu);
        if any_cpu.unwrap_or_else(|| can_mix(wanted.spec)) {
            return Ok(());
        }
        if let Some(here) = self.cpu(wanted).filter(|here| !cpus_match(here, &agent.cpu, is_tolerant)) {
            return Err(PlacementError::Cpu { there: agent.cpu.clone(), here: here.into() });
        }
        let Some(here) = first.map(backend).filter(|&here| here != backend(agent) && !is_tolerant) else {
            return Ok(());
        };
        let why = format!("its back end is {}, and the VM's is {here} (--allow-other-cpu mixes them)", backend(agent));
        Err(PlacementError::Out { why })
    }

    /// What speaks against a restore on this host, if one is due: its failures at that, and another kind of processor than
    /// the one that wrote the log.
    fn doubts(&self, wanted: &Wanted, agent: &Host) -> Option<(u32, bool)> {
        let vm = self.view.vms.get(wanted.vm).filter(|vm| wanted.other.is_none() && vm.runner().is_none())?;
        let (claim, placement) = (vm.register.as_ref()?, &vm.placement.as_ref()?.is);
        wanted.spec.log.as_ref().filter(|_| placement.boot != Some(claim.generation))?;
        let failed = placement.out(&agent.name).filter(|out| out.why == Why::Failed && placement.restore.is_some());
        let writer = self.times.last_runner(wanted.vm).cloned().or_else(|| self.agent(&claim.host_name).map(Kind::of));
        Some((failed.map_or(0, |out| out.times), writer.is_some_and(|writer| !writer.matches(agent))))
    }

    /// Checks whether a host is suitable for a replica of a VM.
    pub fn fits(&self, wanted: &Wanted, host: &str) -> Result<(), PlacementError> {
        let Some(known) = self.view.hosts.get(host) else { return Err(PlacementError::Unknown) };
        let Some(agent) = &known.record else { return Err(PlacementError::NoAgent) };
        if wanted.other == Some(host) {
            return Err(PlacementError::OtherReplica);
        }
        let there = on_host(self.view, host);
        let taken: u64 = there.iter().filter(|(vm, _)| **vm != wanted.vm).map(|(_, memory_mib)| memory_mib).sum();
        let free_mib = agent.capacity_mib.saturating_sub(taken);
        let (capacity_mib, wanted_mib) = (agent.capacity_mib, wanted.spec.counted_mib(wanted.spec.memory_mib));
        if free_mib < wanted_mib {
            return Err(PlacementError::Capacity { free_mib, capacity_mib, wanted_mib });
        }
        self.check_processor(wanted, agent)?;
        let running = self.times.needs(wanted.vm).and_then(|needs| needs.instruction_sets.as_ref());
        let running = running.filter(|_| instruction_sets(agent).is_some()).and_then(|cpu| cpu.parse().ok());
        if let Some(needed) = wanted.spec.guest.as_ref().and_then(|guest| guest.cpu).or(running)
            && !instruction_sets(agent).is_some_and(|offered| offered.covers(needed))
        {
            return Err(PlacementError::InstructionSets { needed: needed.to_string() });
        }
        if agent.labels.contains_key(NO_STOCK_KERNELS) && wanted.spec.guest.as_ref().is_some_and(Guest::is_stock) {
            let why = match backend(agent) == Backend::Kvm.name() {
                true => "its KVM has no hardware virtualisation (PVM), which a stock kernel (--kernel) needs".into(),
                false => format!("its back end is {}, and a stock kernel (--kernel) needs KVM", backend(agent)),
            };
            return Err(PlacementError::Out { why });
        }
        let needed = features::needed_by(wanted.spec).unwrap_or_default();
        features::check(agent, &needed).map_err(|lack| PlacementError::Out { why: lack.to_string() })?;
        let avoided = avoided(self.view, wanted.vm, wanted.spec);
        if let Some(vm) = there.keys().find(|vm| avoided.contains(**vm)) {
            return Err(PlacementError::Avoided { vm: (*vm).into() });
        }
        if let Some((key, value)) =
            wanted.spec.require.iter().find(|(key, value)| agent.labels.get(*key) != Some(value))
        {
            return Err(PlacementError::Label { key: key.clone(), value: value.clone() });
        }
        let link = wanted.spec.net.as_ref().map(Card::link);
        if link == Some(&Link::Bridge) && !agent.bridge {
            return Err(PlacementError::NoBridge);
        }
        if wanted.spec.routed_address().is_some() && agent.routes != Some(true) {
            return Err(PlacementError::NoRoutes);
        }
        let other = wanted.other.and_then(|other| self.agent(other));
        lan::check(agent, other, wanted.spec).map_err(|why| PlacementError::Out { why })?;
        let placement = self.view.vms.get(wanted.vm).and_then(|vm| vm.placement.as_ref());
        if let Some(out) = placement.and_then(|placement| placement.is.out(host)) {
            let left_out = match out.why {
                // A new agent, or a report of the old one since then, ends the exclusion.
                Why::Lost => out.is_of(&agent.process, agent.beat),
                Why::Failed => !self.times.may_try_again(wanted.vm, out),
            };
            if left_out {
                return Err(PlacementError::Out { why: out.text.clone() });
            }
        }
        Ok(())
    }

    /// Whether a replica on this host can get an equal partner. `None`: a primary there would wait for one in vain.
    fn has_equal_partner(&self, wanted: &Wanted, host: &str, agent: &Host) -> Option<bool> {
        let is_equal = |partner: &str| self.agent(partner).is_none_or(|partner| Kind::of(agent).matches(partner));
        let fits = |partner: &&String| self.fits(&Wanted { other: Some(host), ..*wanted }, partner).is_ok();
        match wanted.other {
            Some(other) => Some(is_equal(other)),
            None if wanted.spec.standbys == 0 => Some(true),
            None => self.view.hosts.keys().filter(fits).map(|partner| is_equal(partner)).max(),
        }
    }

    /// The best host. `named` is preferred if it is suitable. Otherwise these count, in this order: for a restore the
    /// processor that wrote the log, a possible standby, a working uplink, speed, a sound disk, an equal partner, free
    /// memory.
    pub fn choose(&self, wanted: &Wanted, named: Option<&str>) -> Result<String, PlacementErrors> {
        if let Some(named) = named.filter(|named| self.fits(wanted, named).is_ok()) {
            return Ok(named.into());
        }
        let mut reasons = PlacementErrors::default();
        let mut fitting = Vec::new();
        for (host, known) in &self.view.hosts {
            let Some(agent) = &known.record else { continue };
            match self.fits(wanted, host) {
                Ok(()) => {
                    let cut_off = wanted.spec.net.is_some() && agent.uplink == Some(false);
                    let taken: u64 = on_host(self.view, host).values().sum();
                    let is_sick = sick_disk::Sickness::of(agent).is_some();
                    let has_equal_partner = self.has_equal_partner(wanted, host, agent);
                    fitting.push((
                        self.doubts(wanted, agent),
                        has_equal_partner.is_none(),
                        cut_off,
                        slow_hosts::is_slow_for(self.first(wanted).unwrap_or(agent), agent),
                        is_sick,
                        Reverse(has_equal_partner),
                        Reverse(agent.capacity_mib.saturating_sub(taken)),
                        host,
                    ));
                }
                Err(reason) => reasons.0.push((host.clone(), reason)),
            }
        }
        fitting.into_iter().min().map(|(.., host)| host.clone()).ok_or(reasons)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::HostView;

    #[test]
    fn a_host_with_a_sick_disk_is_the_last_choice() {
        let mut view = View::default();
        for (name, capacity_mib, label) in [("sick", 200, sick_disk::LABEL), ("sound", 100, "rack")] {
            let host = Host { capacity_mib, labels: [(label.into(), "full".into())].into(), ..Host::default() };
            view.hosts.insert(name.into(), HostView { record: Some(host), ..HostView::default() });
        }
        let choice = |memory_mib| {
            let wanted = Wanted { vm: "vm", spec: &VmSpec { memory_mib, ..VmSpec::default() }, other: None };
            Fitting { view: &view, times: &Times::default() }.choose(&wanted, None).unwrap()
        };
        assert_eq!([100, 200].map(choice), ["sound", "sick"]);
    }

    /// A VM whose hosts must be equal.
    fn stock() -> VmSpec {
        let guest = Guest {
            root: Some("/k".into()),
            options: lockstep_spec::options::Options::parse(&["--kernel=/k".into()]).unwrap().into(),
            ..Guest::default()
        };
        VmSpec { guest: Some(guest), ..VmSpec::default() }
    }

    #[test]
    fn a_pair_has_one_back_end_unless_other_processors_are_allowed() {
        let mut view = View::default();
        for (name, backend) in [("earlier", None), ("kvm", Some("kvm")), ("p", Some("process")), ("q", Some("process"))]
        {
            let labels = backend.map(|backend| (BACKEND_LABEL.into(), backend.into())).into_iter().collect();
            let host = Host { capacity_mib: 1 << 20, labels, ..Host::default() };
            view.hosts.insert(name.into(), HostView { record: Some(host), ..HostView::default() });
        }
        let fits = |first, second, allow_other_cpu| {
            let wanted = Wanted { vm: "vm", spec: &VmSpec { allow_other_cpu, ..stock() }, other: Some(first) };
            Fitting { view: &view, times: &Times::default() }.fits(&wanted, second).map_err(|why| why.to_string())
        };
        assert_eq!(
            [fits("earlier", "kvm", false), fits("p", "q", false), fits("p", "kvm", true)],
            [Ok(()), Ok(()), Ok(())]
        );
        assert!(fits("earlier", "p", false).unwrap_err().contains("its back end is process, and the VM's is kvm"));
        assert!(fits("p", "kvm", false).is_err());
    }

    #[test]
    fn a_host_with_pvm_fits_every_guest_but_a_stock_kernel() {
        let mut view = View::default();
        let labels = [(NO_STOCK_KERNELS.into(), "pvm".into())].into();
        let host = Host { capacity_mib: 1 << 20, labels, ..Host::default() };
        view.hosts.insert("a".into(), HostView { record: Some(host), ..HostView::default() });
        let fits = |option: &str| {
            let guest = Guest {
                root: Some("/k".into()),
                options: lockstep_spec::options::Options::parse(&[option.into()]).unwrap().into(),
                ..Guest::default()
            };
            let wanted = Wanted { vm: "vm", spec: &VmSpec { guest: Some(guest), ..VmSpec::default() }, other: None };
            Fitting { view: &view, times: &Times::default() }.fits(&wanted, "a")
        };
        assert_eq!(fits("--workdir=/"), Ok(()));
        assert!(fits("--kernel=/k").unwrap_err().to_string().contains("PVM"));
    }

    #[test]
    fn a_protected_stock_kernel_needs_room_for_a_checkpoint() {
        let mut view = View::default();
        let host = Host { capacity_mib: 199, ..Host::default() };
        view.hosts.insert("a".into(), HostView { record: Some(host), ..HostView::default() });
        let fits = |option: &str, standbys| {
            let guest = Guest {
                root: Some("/k".into()),
                options: lockstep_spec::options::Options::parse(&[option.into()]).unwrap().into(),
                ..Guest::default()
            };
            let spec = VmSpec { guest: Some(guest), memory_mib: 100, standbys, ..VmSpec::default() };
            Fitting { view: &view, times: &Times::default() }.fits(&Wanted { vm: "vm", spec: &spec, other: None }, "a")
        };
        assert_eq!([fits("--workdir=/", 1), fits("--kernel=/k", 0)], [Ok(()), Ok(())]);
        assert!(matches!(fits("--kernel=/k", 1), Err(PlacementError::Capacity { wanted_mib: 200, .. })));
    }

    #[test]
    fn a_guest_gets_what_its_possible_hosts_share() {
        let host = |cpu: &str, sets: &str| Host { cpu: cpu.into(), instruction_sets: sets.into(), ..Host::default() };
        let first = host("A family 1 model 1 stepping 1", "x86-64-v3+aes+sha");
        let shared = |other: Host, spec: VmSpec| {
            let mut view = View::default();
            view.hosts.insert("other".into(), HostView { record: Some(other), ..HostView::default() });
            shared_cpu(&view, &spec, &first).map(|cpu| cpu.to_string())
        };
        let (same, older) = ("A family 1 model 1 stepping 2", "A family 1 model 0 stepping 1");
        let any_model = || VmSpec { allow_other_cpu: true, ..stock() };
        let labelled = VmSpec { require: [("rack".into(), "1".into())].into(), ..stock() };
        assert_eq!(shared(host(same, "x86-64-v3+aes"), stock()).unwrap(), "x86-64-v3+aes");
        assert_eq!(shared(host(same, "x86-64"), labelled).unwrap(), "x86-64-v3+aes+sha");
        assert_eq!(shared(host(older, "x86-64-v2"), stock()).unwrap(), "x86-64-v3+aes+sha");
        assert_eq!(shared(host(older, "x86-64-v2+aes"), any_model()).unwrap(), "x86-64-v2+aes");
        assert_eq!(shared(host("B family 1", "x86-64"), any_model()).unwrap(), "x86-64-v3+aes+sha");
        assert_eq!(shared(host(same, ""), stock()), None);
    }
}
