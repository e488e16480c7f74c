//! Tests that agents do not take a VM for lost while its last replica saves the recording of a crash.

use lockstep_cluster::records::Replica;
use lockstep_cluster::scheduling::times::Times;
use lockstep_cluster::state::{Versioned, View, Vm};
use lockstep_hypervisor::keeper::Limits;
use lockstep_hypervisor::status::Role;
use lockstep_spec::VmSpec;

#[test]
fn a_vm_is_not_lost_however_long_its_recording_takes() {
    let spec = Some(Versioned { is: VmSpec { keep: Some(Limits::default()), ..VmSpec::default() }, version: 0 });
    for (replicas, is_lost) in
        [(vec![Replica { role: Role::Retired, ..Replica::default() }], false), (Vec::new(), true)]
    {
        let (mut view, mut times) = (View::default(), Times::default());
        view.vms.insert("vm".into(), Vm { spec: spec.clone(), replicas, ..Vm::default() });
        times.poll(0, &view);
        times.poll(60_000_000_000, &view);
        assert_eq!(times.is_lost("vm", 200), is_lost);
    }
}
