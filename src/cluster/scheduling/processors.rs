//! Which processors can share a VM, and which machine it boots on.

use lockstep_machine::machine::Backend;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_replication::{ReleaseOn, cpus_match};
use lockstep_spec::{Guest, VmSpec};

use crate::records::Host;
use crate::state::View;

/// The label of a host that cannot run a stock kernel.
pub(super) const NO_STOCK_KERNELS: &str = "no-stock-kernels";
/// The label with a host's back end.
pub const BACKEND_LABEL: &str = "lockstep-backend";

/// What decides how a host executes a guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kind {
    cpu: String,
    backend: String,
    is_software: bool,
}

impl Kind {
    /// What this agent has announced.
    pub fn of(agent: &Host) -> Self {
        let is_software = agent.labels.contains_key(NO_STOCK_KERNELS);
        Kind { cpu: agent.cpu.clone(), backend: backend(agent).into(), is_software }
    }

    /// Whether this host executes a guest in the same way.
    pub fn matches(&self, agent: &Host) -> bool {
        cpus_match(&self.cpu, &agent.cpu, false) && *self == Kind { cpu: self.cpu.clone(), ..Kind::of(agent) }
    }
}

/// Agents of releases without that label have only KVM.
pub(super) fn backend(agent: &Host) -> &str {
    agent.labels.get(BACKEND_LABEL).map_or(Backend::Kvm.name(), String::as_str)
}

/// Gives a host the labels of the back end `process`.
pub fn label_as_process(host: &mut Host) {
    host.labels.extend([BACKEND_LABEL, NO_STOCK_KERNELS].map(|label| (label.into(), Backend::Process.name().into())));
}

pub(super) fn instruction_sets(agent: &Host) -> Option<Cpu> {
    agent.instruction_sets.parse().ok()
}

/// Whether any two hosts can be the VM's pair, however their processors differ.
pub(super) fn can_mix(spec: &VmSpec) -> bool {
    !spec.guest.as_ref().is_some_and(Guest::is_stock)
        && spec.log.as_ref().is_none_or(|log| log.release_on != ReleaseOn::Quorum)
}

/// The agents that have the labels for a VM.
fn labelled<'a>(view: &'a View, spec: &'a VmSpec) -> impl Iterator<Item = &'a Host> {
    let agents = view.hosts.values().filter_map(|host| host.record.as_ref());
    agents.filter(|agent| spec.require.iter().all(|(key, value)| agent.labels.get(key) == Some(value)))
}

/// Whether `other` could get a guest of any revision that boots on `first`.
fn is_related(spec: &VmSpec, first: &Host, other: &Host) -> bool {
    // A VM with a log can be restored on any model, and then needs no peer of its first one.
    cpus_match(&first.cpu, &other.cpu, spec.allow_other_cpu || spec.log.is_some())
}

/// What all hosts share on which a VM that boots on `first` may run later. `None`: one of them does not say.
pub fn shared_cpu(view: &View, spec: &VmSpec, first: &Host) -> Option<Cpu> {
    let level = |agent| instruction_sets(agent).map(|cpu| cpu.level);
    // An image may need the level that equal hosts can give it.
    let keeps_level =
        spec.standbys == 0 || labelled(view, spec).any(|it| it.name != first.name && Kind::of(first).matches(it));
    let is_possible =
        |agent| is_related(spec, first, agent) || can_mix(spec) && !(keeps_level && level(agent) < level(first));
    let mut agents = labelled(view, spec).filter(|agent| is_possible(*agent)).chain([first]);
    agents.try_fold(Cpu::HIGHEST, |shared, agent| Some(shared.shared_with(instruction_sets(agent)?)))
}

fn chosen_standby<'a>(view: &'a View, vm: &str) -> Option<&'a Host> {
    view.hosts.get(view.vms.get(vm)?.placement.as_ref()?.is.standby.as_ref()?)?.record.as_ref()
}

/// [`shared_cpu`], but never more than the chosen standby has.
pub fn boot_cpu(view: &View, vm: &str, spec: &VmSpec, first: &Host) -> Option<Cpu> {
    Some(
        shared_cpu(view, spec, first)?
            .shared_with(chosen_standby(view, vm).and_then(instruction_sets).unwrap_or(Cpu::HIGHEST)),
    )
}

/// Whether the standby that was chosen for a VM can follow `first` only with `--any-cpu`.
pub fn needs_any_cpu(view: &View, vm: &str, spec: &VmSpec, first: &Host) -> bool {
    let is_trusted =
        |it: &Host| Kind::of(first).matches(it) || spec.allow_other_cpu && cpus_match(&first.cpu, &it.cpu, true);
    chosen_standby(view, vm).is_some_and(|standby| can_mix(spec) && !is_trusted(standby))
}

/// Whether a VM's possible hosts differ from this one.
pub fn are_mixed(view: &View, spec: &VmSpec, host: &Host) -> bool {
    !labelled(view, spec).all(|agent| Kind::of(host).matches(agent))
}

#[cfg(test)]
mod tests {
    use lockstep_arbiter::Claim;
    use lockstep_hypervisor::status::PairStatus;
    use lockstep_spec::protection::MachineLog;

    use super::*;
    use crate::scheduling::filter::{Fitting, Wanted};
    use crate::scheduling::times::Times;
    use crate::state::{HostView, Vm};

    /// The first letter of a name is the vendor. Later hosts have more memory.
    fn cluster(names: &[&str]) -> View {
        let mut view = View::default();
        for (name, capacity_mib) in names.iter().zip(1000..) {
            let instruction_sets = if name.starts_with('a') { "x86-64-v3+aes" } else { "x86-64-v2" }.into();
            let (name, cpu) = (name.to_string(), format!("{} family 1", &name[..1]));
            let host = Host { name: name.clone(), cpu, capacity_mib, instruction_sets, ..Host::default() };
            view.hosts.insert(name, HostView { record: Some(host), ..HostView::default() });
        }
        view
    }

    fn choose(view: &View, spec: &VmSpec, other: Option<&str>) -> Option<String> {
        Fitting { view, times: &Times::default() }.choose(&Wanted { vm: "vm", spec, other }, None).ok()
    }

    fn logged(release_on: ReleaseOn) -> VmSpec {
        VmSpec { log: Some(MachineLog { quorum: "2/3".parse().unwrap(), release_on }), ..VmSpec::default() }
    }

    #[test]
    fn equal_hosts_come_first_and_others_will_do() {
        let (view, spec) = (cluster(&["a1", "a2", "b"]), VmSpec::default());
        assert_eq!([None, Some("a2"), Some("b")].map(|other| choose(&view, &spec, other).unwrap()), ["a2", "a1", "a2"]);
        assert_eq!(choose(&view, &logged(ReleaseOn::Quorum), Some("b")), None);
    }

    #[test]
    fn a_running_guest_gets_only_hosts_that_can_follow_it() {
        let (view, spec) = (cluster(&["a", "a2", "b"]), VmSpec::default());
        for (any_cpu, cpu, expected) in
            [(false, "x86-64", Some("a2")), (true, "x86-64", Some("b")), (true, "x86-64-v3", Some("a2"))]
        {
            let needs = PairStatus { any_cpu, instruction_sets: Some(cpu.into()), ..PairStatus::default() };
            let fitting = Fitting { view: &view, times: &Times::with_needs([("vm".into(), needs)].into()) };
            let chosen = fitting.choose(&Wanted { vm: "vm", spec: &spec, other: Some("a") }, Some("b"));
            assert_eq!(chosen.ok().as_deref(), expected);
        }
    }

    #[test]
    fn a_restore_prefers_the_processor_that_wrote_the_log() {
        let mut view = cluster(&["b", "a1", "a2"]);
        let claim = Claim { generation: 2, host: 1, host_name: "b".into(), shared_with: None, control: None };
        view.vms
            .insert("vm".into(), Vm { register: Some(claim), placement: Some(Default::default()), ..Vm::default() });
        assert_eq!(choose(&view, &logged(ReleaseOn::Both), None).unwrap(), "b");
        assert_eq!(choose(&view, &VmSpec::default(), None).unwrap(), "a2");
    }

    #[test]
    fn a_guest_boots_on_what_its_possible_hosts_can_run() {
        for (names, expected) in [(&["a", "b"][..], "x86-64-v2"), (&["a", "a2", "b"], "x86-64-v3+aes")] {
            let (view, spec) = (cluster(names), VmSpec::default());
            let first = view.hosts["a"].record.as_ref().unwrap();
            let cpu = shared_cpu(&view, &spec, first).unwrap().to_string();
            assert_eq!(cpu, expected, "{names:?}");
        }
    }
}
