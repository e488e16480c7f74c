//! Tests that an image is never used by two VMs, and that an outdated image is refused.
//!
//! Stale images, copies of a backup and unfinished copies each cause a specific error, also after a process was killed.
//! The operator can override this with `force`.

use std::path::Path;

use lockstep_hypervisor::disk::DiskError;
use lockstep_hypervisor::disk::metadata::MetadataError;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::disk::port::DiskPort;
use lockstep_hypervisor::execution::Disk;
use lockstep_machine::machine::blocks::{Operation, Request};
use lockstep_replication::output_gate::Protection::Unprotected;

use crate::disk::host::{self, Host, spec};

const SEPARATE: &str = ",mode=separate";
const SHARED: &str = ",cache=writeback";

fn alone(path: &Path, settings: &str) -> Result<std::sync::Arc<DiskPort>, DiskError> {
    DiskPort::open(&spec(path, settings), Owner::Alone("vm"), &|_| false)
}

fn write(host: &Host, id: u64) {
    host.port.submit(id, vec![Request { id, operation: Operation::Write { sector: 0, data: vec![1; 512] } }]);
    assert_eq!(host.wait().len(), 1);
}

#[test]
fn one_image_has_one_vm() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 64);
    let other = |settings| DiskPort::open(&spec(&path, settings), Owner::Pair("other"), &|_| false);
    let in_use = |result: Result<_, _>| matches!(result.map(drop), Err(DiskError::InUse { .. }));
    let primary = Host::open(&path, SHARED).unwrap();
    let backup = Host::open(&path, SHARED).unwrap();
    assert_eq!(primary.port.config(), backup.port.config());
    backup.port.configure(&primary.port.config()).unwrap();
    assert!(in_use(other(SHARED)) && in_use(alone(&path, SHARED)) && in_use(alone(&path, ",ro")));
    assert!(matches!(Host::open(&path, SEPARATE).err(), Some(DiskError::InUse { .. })));
    drop((primary, backup));
    let single = alone(&path, SHARED).unwrap();
    assert!(matches!(Host::open(&path, SHARED).err(), Some(DiskError::InUse { .. })));
    drop(single);
    let readers = (alone(&path, ",ro").unwrap(), other(",ro").unwrap());
    assert!(in_use(alone(&path, SHARED)));
    assert!(readers.0.config().read_only);
    drop(readers);
    drop(other(SHARED).unwrap());
}

/// A primary that has lost its backup wins the next generation and keeps the only current image.
#[test]
fn the_image_of_a_guest_that_runs_alone_is_not_stale() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 64);
    let alone = Host::open(&path, SEPARATE).unwrap();
    alone.port.go_live(1, Unprotected).unwrap();
    alone.port.record_generation(2).unwrap();
    drop(alone);
    Host::open(&path, SEPARATE).unwrap().port.check_generation(Some(2)).unwrap();
}

#[test]
fn a_stale_image_is_refused() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 64);
    let first = Host::open(&path, SEPARATE).unwrap();
    first.port.check_generation(None).unwrap();
    first.port.go_live(4, Unprotected).unwrap();
    write(&first, 0);
    // The process dies here.
    drop(first);
    let again = Host::open(&path, SEPARATE).unwrap();
    again.port.check_generation(Some(4)).unwrap();
    let refused = again.port.check_generation(Some(5));
    assert!(matches!(refused, Err(DiskError::Stale { image: 4, vm: 5, .. })), "{refused:?}");
    drop(again);
    Host::open(&path, ",mode=separate,force").unwrap().port.check_generation(Some(5)).unwrap();
    // Generations are counted for each VM.
    let other = DiskPort::open(&spec(&path, SEPARATE), Owner::Pair("other"), &|_| false).unwrap();
    other.check_generation(Some(1)).unwrap();
    other.go_live(2, Unprotected).unwrap();
    drop(other);
    let other = DiskPort::open(&spec(&path, SEPARATE), Owner::Pair("other"), &|_| false).unwrap();
    assert!(matches!(other.check_generation(Some(3)), Err(DiskError::Stale { image: 2, vm: 3, .. })));
}

#[test]
fn a_copy_is_refused_where_the_vm_starts() {
    let directory = host::directory();
    let live = Host::open(&host::image(directory.path(), "a.img", 64), SEPARATE).unwrap();
    let path = host::image(directory.path(), "b.img", 64);
    let backup = Host::open(&path, SEPARATE).unwrap();
    backup.port.configure(&live.port.config()).unwrap();
    // An image that is not a copy is not changed, and the host cannot go live with it.
    backup
        .port
        .replayed(0, &mut vec![Request { id: 0, operation: Operation::Write { sector: 0, data: vec![9; 512] } }]);
    assert!(matches!(backup.port.broken(), Some(DiskError::NotACopy { .. })));
    assert!(matches!(backup.port.go_live(1, Unprotected), Err(DiskError::NotACopy { .. })));
    assert!(std::fs::read(&path).unwrap().iter().all(|byte| *byte == 0));
    backup.port.configure(&live.port.config()).unwrap();
    backup.port.begin_receiving().unwrap();
    drop(backup);
    assert!(matches!(alone(&path, SEPARATE).err(), Some(DiskError::Copying { .. })));
    let backup = Host::open(&path, SEPARATE).unwrap();
    assert!(matches!(backup.port.check_generation(Some(3)), Err(DiskError::Copying { .. })));
    assert!(matches!(backup.port.go_live(4, Unprotected), Err(DiskError::Copying { .. })));
    backup.port.configure(&live.port.config()).unwrap();
    backup.port.begin_receiving().unwrap();
    backup.port.copied(3).unwrap();
    drop(backup);
    assert!(matches!(alone(&path, SEPARATE).err(), Some(DiskError::Following { .. })));
    let backup = Host::open(&path, SEPARATE).unwrap();
    assert!(matches!(backup.port.check_generation(Some(3)), Err(DiskError::Following { .. })));
    assert!(matches!(backup.port.go_live(4, Unprotected), Err(DiskError::Following { .. })));
    drop(backup);
    drop(alone(&path, ",mode=separate,force").unwrap());
}

#[test]
fn images_that_went_apart_are_not_taken_for_copies_of_each_other() {
    let directory = host::directory();
    let (a, b) = (host::image(directory.path(), "a.img", 64), host::image(directory.path(), "b.img", 64));
    let copy = || {
        let (live, backup) = (Host::open(&a, SEPARATE).unwrap(), Host::open(&b, SEPARATE).unwrap());
        live.port.go_live(1, Unprotected).unwrap();
        backup.port.configure(&live.port.config()).unwrap();
        let needed = backup.needs_copy();
        backup.port.begin_receiving().unwrap();
        backup.port.copied(1).unwrap();
        live.port.ended().unwrap();
        backup.port.ended().unwrap();
        needed
    };
    assert!(copy());
    assert!(!copy(), "both came to the same end");
    // One host runs without the other until the guest ends.
    let live = Host::open(&a, SEPARATE).unwrap();
    live.port.go_live(2, Unprotected).unwrap();
    write(&live, 7);
    live.port.ended().unwrap();
    drop(live);
    assert!(copy());
    // One host is killed, with or without changes to the image.
    let live = Host::open(&a, SEPARATE).unwrap();
    live.port.go_live(3, Unprotected).unwrap();
    drop(live);
    assert!(copy());
}

#[test]
fn a_damaged_stamp_is_not_taken_for_none() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 64);
    drop(Host::open(&path, SEPARATE).unwrap());
    std::fs::write(directory.path().join("a.img.lockstep"), "{}").unwrap();
    let refused = Host::open(&path, SEPARATE).err();
    assert!(matches!(refused, Some(DiskError::ImageMetadata(MetadataError::Damaged { .. }))), "{refused:?}");
    drop(Host::open(&path, ",mode=separate,force").unwrap());
    drop(Host::open(&path, SEPARATE).unwrap());
}

#[test]
fn the_wrong_image_is_refused() {
    let directory = host::directory();
    let (a, b) = (host::image(directory.path(), "a.img", 64), host::image(directory.path(), "b.img", 64));
    let long = host::image(directory.path(), "long.img", 128);
    let primary = Host::open(&a, SHARED).unwrap().port.config();
    let misfit = |path: &Path, settings: &str| {
        let refused = Host::open(path, settings).unwrap().port.configure(&primary);
        matches!(refused, Err(DiskError::Mismatch { .. }))
    };
    assert!(misfit(&b, SHARED) && misfit(&long, SEPARATE) && misfit(&a, ",ro"));
    assert!(!misfit(&a, SHARED) && !misfit(&b, SEPARATE));
}
