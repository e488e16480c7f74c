//! Tests when agents ask for a planned switch, and that they do not take it for the loss of the old primary.

use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::records::{Host, Replica};
use lockstep_cluster::scheduling::scheduler::{Act, decide};
use lockstep_cluster::scheduling::times::Times;
use lockstep_cluster::state::{HostView, Versioned, View, Vm};
use lockstep_hypervisor::status::Role;
use lockstep_replication::phase::Phase;
use lockstep_spec::VmSpec;

/// What the agent of `b` does when its replica, the backup of `a` so far, reports this role and state.
fn acts(role: Role, state: Phase) -> Vec<Act> {
    let mut view = View::default();
    for name in ["a", "b", "c"] {
        let record = Host { name: name.into(), capacity_mib: 1024, ..Host::default() };
        view.hosts.insert(name.into(), HostView { record: Some(record), ..HostView::default() });
    }
    let placement =
        Placement { primary: Some("a".into()), standby: Some("b".into()), protected: true, ..Placement::default() };
    let vm = Vm {
        spec: Some(Versioned { is: VmSpec::default(), version: 0 }),
        placement: Some(Versioned { is: placement, version: 0 }),
        replicas: vec![Replica {
            host: "b".into(),
            role,
            state,
            generation: 2,
            peer: Some("a".into()),
            ..Replica::default()
        }],
        ..Vm::default()
    };
    view.vms.insert("vm".into(), vm);
    let mut times = Times::default();
    times.poll(0, &view);
    decide(&view, "b", &times)
}

#[test]
fn the_old_primary_stays_as_the_backup() {
    assert_eq!(acts(Role::Unprotected, Phase::Live), []);
    let [Act::Place(place)] = &acts(Role::Primary, Phase::Protected)[..] else { panic!("one new placement") };
    assert_eq!((place.placement.standby.as_deref(), &place.placement.out[..]), (Some("a"), &[][..]));
}

/// After how many seconds the agent of `a` asks for a switch, if the disks of `a` and of its backup `b` have these
/// faults, and the backup is in this state.
fn switches_after(faults: [Option<&str>; 2], standby: Phase) -> Option<u64> {
    let (mut view, mut replicas) = (View::default(), Vec::new());
    let roles = [("a", "b", Role::Primary, Phase::Protected), ("b", "a", Role::Backup, standby)];
    for ((host, peer, role, state), fault) in roles.into_iter().zip(faults) {
        let labels = fault.iter().map(|&fault| ("sick-disk".into(), fault.into())).collect();
        let record = Host { name: host.into(), capacity_mib: 1024, labels, ..Host::default() };
        view.hosts.insert(host.into(), HostView { record: Some(record), ..HostView::default() });
        let (host, peer) = (host.into(), Some(peer.into()));
        replicas.push(Replica { host, role, state, generation: 1, peer, ..Replica::default() });
    }
    let is =
        Placement { primary: Some("a".into()), standby: Some("b".into()), protected: true, ..Placement::default() };
    let (spec, placement) = (Some(Versioned::default()), Some(Versioned { is, version: 0 }));
    view.vms.insert("vm".into(), Vm { spec, placement, replicas, ..Vm::default() });
    let mut times = Times::default();
    (0..60).find(|seconds| {
        times.poll(seconds * 1_000_000_000, &view);
        matches!(decide(&view, "a", &times)[..], [Act::Switch { .. }])
    })
}

#[test]
fn a_vm_leaves_a_broken_disk_only_for_a_backup_that_is_well() {
    assert_eq!(switches_after([Some("hung"), None], Phase::Following), Some(3));
    assert_eq!(switches_after([Some("failing"), None], Phase::Following), Some(3));
    assert_eq!(switches_after([Some("hung"), None], Phase::Connecting), None);
    for faults in [[None, None], [Some("full"), None], [Some("hung"), Some("hung")], [Some("hung"), Some("full")]] {
        assert_eq!(switches_after(faults, Phase::Following), None, "{faults:?}");
    }
}
