//! Tests that agents do not take a planned switch for the loss of the old primary.

use lockstep::agent::decide;
use lockstep::agent::scheduler::Act;
use lockstep::agent::times::Times;
use lockstep::cluster::placement::Placement;
use lockstep::cluster::records::{Host, Replica};
use lockstep::cluster::spec::Spec;
use lockstep::cluster::view::{HostView, Versioned, View, Vm};
use lockstep::console::status::Role;
use lockstep::replication::phase::Phase;

/// What the agent of `b` does when its replica, the backup of `a` so far, reports this role and state.
fn acts(role: Role, state: Phase) -> Vec<Act> {
    let mut view = View::default();
    for name in ["a", "b", "c"] {
        let record = Host { name: name.into(), capacity_mib: 1024, ..Host::default() };
        view.hosts.insert(name.into(), HostView { record: Some(record), ..HostView::default() });
    }
    let placement =
        Placement { primary: Some("a".into()), backup: Some("b".into()), protected: true, ..Placement::default() };
    let vm = Vm {
        spec: Some(Versioned { is: Spec::default(), version: 0 }),
        placement: Some(Versioned { is: placement, version: 0 }),
        sides: vec![Replica {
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
    times.look(0, &view);
    decide(&view, "b", &times)
}

#[test]
fn the_old_primary_stays_as_the_backup() {
    assert_eq!(acts(Role::Unprotected, Phase::Live), []);
    let [Act::Place(place)] = &acts(Role::Primary, Phase::Protected)[..] else { panic!("one new placement") };
    assert_eq!((place.placement.backup.as_deref(), &place.placement.out[..]), (Some("a"), &[][..]));
}
