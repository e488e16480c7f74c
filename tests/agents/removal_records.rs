//! Tests how the records tell a VM from an earlier one of the same name, also beside commands of release 0.8.

use lockstep_arbiter::Claim;
use lockstep_cluster::records::Replica;
use lockstep_cluster::state::removals::FirstRecords;
use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::status::Role;

fn claim(generation: u64) -> Option<Claim> {
    Some(Claim { generation, host: 1, host_name: "a".into(), shared_with: None, control: None })
}

/// `db` was removed in generation 4. Now its register has this claim, and a process runs it in this generation.
fn view(register: Option<Claim>, process: u64, generation: u64) -> View {
    let mut replica = Replica { vm: "db".into(), role: Role::Unprotected, generation, ..Replica::default() };
    replica.process.number = format!("{process:016x}");
    let mut view = View { removed: Some(View::default().removed_with("db", 4)), ..View::default() };
    view.vms.insert("db".into(), Vm { register, replicas: vec![replica], ..Vm::default() });
    view.separate_orphans();
    view
}

#[test]
fn a_replica_of_a_removed_vm_neither_revives_it_nor_runs_the_next_one() {
    let removed = view(None, 2, 4);
    assert_eq!((removed.vms.len(), removed.orphans.len()), (0, 1));
    let FirstRecords { register, placement } = removed.first_records("db", None).unwrap();
    assert_eq!((register.generation, placement.boot), (5, Some(5)));
    let created = view(Some(register), 2, 4);
    assert_eq!((created.vms["db"].runner(), created.vms["db"].last_winner()), (None, None));
    assert_eq!(created.first_records("db", None), None);
}

#[test]
fn a_vm_that_release_0_8_has_begun_again_keeps_its_replicas() {
    assert_eq!(view(claim(1), 1, 1).orphans, []);
    assert_eq!(view(claim(5), 1, 4).orphans, [], "it has just won");
    assert_eq!(view(None, 1, 6).first_records("db", None), None, "its register is lost");
}

#[test]
fn a_removal_by_release_0_8_is_told_from_arbiters_that_have_lost_their_data() {
    let now = View { reservations: [("a".into(), 3)].into(), ..View::default() };
    let mut before = now.clone();
    before.vms.insert("db".into(), Vm { register: claim(4), placement: Some(Default::default()), ..Vm::default() });
    let removals = |now: &View| Vec::from_iter(now.unrecorded_removals(&before).map(|(_, newest)| newest));
    assert_eq!(removals(&now), [4]);
    assert!(removals(&View { removed: Some(now.removed_with("db", 4)), ..now.clone() }).is_empty());
    assert!(removals(&View::default()).is_empty());
    assert!(removals(&before).is_empty());
}
