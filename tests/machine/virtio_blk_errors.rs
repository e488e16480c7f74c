//! Tests what the disk device answers to invalid requests, failed I/O, invalid states and misuse by the driver.

use lockstep_machine::machine::blocks::{Completion, MAX_REQUEST, Operation, Outcome, Request, Requests};
use lockstep_machine::machine::devices::virtio::Device;
use lockstep_machine::machine::devices::virtio::blk::{Blk, BlkState};
use lockstep_machine::machine::devices::virtio::misuse::{Misuse, StateError};
use virtio_bindings::bindings::virtio_blk::*;

use crate::virtio::disk::*;
use crate::virtio::{NEXT, VERSION_1, WRITE};

/// Description, status, kind, sector, buffers to read from and buffers to write to.
type Refused = (&'static str, u8, u32, u64, Vec<(u64, u32)>, Vec<(u64, u32)>);

/// Invalid requests: the device answers them itself, and they do not reach the host.
#[test]
fn what_is_no_request_is_refused_as_the_specification_says() {
    let buffer = |length: u32| vec![(BUFFERS, length)];
    let none = Vec::new;
    let most = MAX_REQUEST as u32;
    let cases: Vec<Refused> = vec![
        ("read of nothing", IO_ERROR, VIRTIO_BLK_T_IN, 0, none(), none()),
        ("read of half a sector", IO_ERROR, VIRTIO_BLK_T_IN, 0, none(), buffer(256)),
        ("read of a sector and a byte", IO_ERROR, VIRTIO_BLK_T_IN, 0, none(), buffer(513)),
        ("read of too much", IO_ERROR, VIRTIO_BLK_T_IN, 0, none(), buffer(most + 512)),
        ("read beyond the end", IO_ERROR, VIRTIO_BLK_T_IN, SECTORS, none(), buffer(512)),
        ("read across the end", IO_ERROR, VIRTIO_BLK_T_IN, SECTORS - 1, none(), buffer(1024)),
        ("read around all numbers", IO_ERROR, VIRTIO_BLK_T_IN, u64::MAX, none(), buffer(1024)),
        ("read far out", IO_ERROR, VIRTIO_BLK_T_IN, 1 << 55, none(), buffer(512)),
        ("read with data to write", IO_ERROR, VIRTIO_BLK_T_IN, 0, buffer(512), buffer(512)),
        ("write of nothing", IO_ERROR, VIRTIO_BLK_T_OUT, 0, none(), none()),
        ("write of a byte", IO_ERROR, VIRTIO_BLK_T_OUT, 0, buffer(1), none()),
        ("write of too much", IO_ERROR, VIRTIO_BLK_T_OUT, 0, vec![(BUFFERS, most), (BUFFERS, 512)], none()),
        ("write across the end", IO_ERROR, VIRTIO_BLK_T_OUT, SECTORS - 1, buffer(1024), none()),
        ("write with room to read", IO_ERROR, VIRTIO_BLK_T_OUT, 0, buffer(512), buffer(512)),
        ("flush with data", IO_ERROR, VIRTIO_BLK_T_FLUSH, 0, buffer(512), none()),
        ("name into too little", IO_ERROR, VIRTIO_BLK_T_GET_ID, 0, none(), buffer(19)),
        ("discard of nothing", IO_ERROR, VIRTIO_BLK_T_DISCARD, 0, none(), none()),
        ("discard of half a segment", IO_ERROR, VIRTIO_BLK_T_DISCARD, 0, buffer(8), none()),
        ("discard of two segments", IO_ERROR, VIRTIO_BLK_T_DISCARD, 0, buffer(32), none()),
        ("secure erase", UNSUPPORTED, VIRTIO_BLK_T_SECURE_ERASE, 0, buffer(16), none()),
        ("a SCSI command", UNSUPPORTED, VIRTIO_BLK_T_SCSI_CMD, 0, buffer(512), none()),
        ("something else", UNSUPPORTED, 77, 0, none(), none()),
        ("the last kind", UNSUPPORTED, u32::MAX, 0, none(), none()),
    ];
    let count = cases.len() as u64;
    let mut driver = DiskDriver::ready(DISK, ALL);
    for (case, status, kind, sector, from, into) in cases {
        driver.put_bytes(BUFFERS, &[0x55; 1024]);
        let made = driver.ask(0, kind, sector, &from, &into);
        driver.want_interrupt_after(0, driver.queues[0].next_used);
        let mut requests = Requests::new();
        assert!(driver.device.take_requests(&driver.memory, &mut requests), "{case}: answered at once");
        assert_eq!(requests, [], "{case}");
        assert_eq!(driver.status_of(made), status, "{case}");
        // Without other data, the status is the first byte that the device writes.
        assert_eq!(driver.take_used(0), Some((made.head, u32::from(into.is_empty()))), "{case}");
        assert!(driver.device.take_edge(), "{case}");
        assert_eq!(driver.bytes(BUFFERS, 1024), [0x55; 1024], "{case}");
    }
    assert_eq!((driver.device.counters().refused, driver.device.misuse()), (count, None));

    // Features that the driver has not negotiated.
    let mut driver = DiskDriver::ready(READ_ONLY, VERSION_1);
    for (kind, status) in [
        (VIRTIO_BLK_T_FLUSH, UNSUPPORTED),
        (VIRTIO_BLK_T_DISCARD, UNSUPPORTED),
        (VIRTIO_BLK_T_WRITE_ZEROES, UNSUPPORTED),
        (VIRTIO_BLK_T_OUT, IO_ERROR),
    ] {
        let from = if kind == VIRTIO_BLK_T_OUT { buffer(512) } else { none() };
        let made = driver.ask(0, kind, 0, &from, &[]);
        assert_eq!((driver.taken(), driver.status_of(made)), (Requests::new(), status), "{kind}");
        driver.take_used(0);
    }
    // A read-only disk can be read.
    driver.ask(0, VIRTIO_BLK_T_IN, SECTORS - 1, &[], &[(BUFFERS, 512)]);
    assert_eq!(driver.taken(), [Request { id: 0, operation: Operation::Read { sector: SECTORS - 1, bytes: 512 } }]);
}

#[test]
fn errors_of_the_world_are_the_disks() {
    let mut driver = DiskDriver::ready(DISK, ALL);
    let read = driver.ask(0, VIRTIO_BLK_T_IN, 0, &[], &[(BUFFERS, 512)]);
    let write = driver.ask(1, VIRTIO_BLK_T_OUT, 0, &[(BUFFERS, 512)], &[]);
    driver.put_bytes(BUFFERS, &[0x33; 512]);
    assert_eq!(driver.taken().len(), 2);
    let failed = |id| Completion { id, outcome: Outcome::Failed };
    driver.complete(vec![failed(0), failed(1)]);
    assert_eq!([driver.status_of(read), driver.status_of(write)], [IO_ERROR, IO_ERROR]);
    assert_eq!(driver.bytes(BUFFERS, 512), [0x33; 512]);
    // For a failed read, the number of bytes written from the beginning is 0.
    assert_eq!([driver.take_used(0), driver.take_used(0)], [Some((read.head, 0)), Some((write.head, 1))]);
    assert_eq!(driver.device.counters().failed, 2);
    assert!(driver.device.take_edge());

    // Completions that a damaged log could contain: a wrong length or a wrong kind. The result is never worse than an
    // I/O error.
    let wrong = [
        Outcome::Read(vec![1; 511]),
        Outcome::Read(vec![1; 1024]),
        Outcome::Read(Vec::new()),
        Outcome::Done,
        Outcome::ReadElsewhere { bytes: 512, check: 1 },
    ];
    for outcome in wrong {
        let read = driver.ask(0, VIRTIO_BLK_T_IN, 0, &[], &[(BUFFERS, 512)]);
        let id = driver.taken()[0].id;
        driver.complete(vec![Completion { id, outcome: outcome.clone() }]);
        assert_eq!((driver.status_of(read), driver.take_used(0)), (IO_ERROR, Some((read.head, 0))), "{outcome:?}");
        assert_eq!(driver.bytes(BUFFERS, 1024), [&[0x33; 512][..], &[0; 512]].concat());
    }
    for outcome in [Outcome::Read(vec![1; 512]), Outcome::ReadElsewhere { bytes: 512, check: 1 }] {
        let write = driver.ask(0, VIRTIO_BLK_T_OUT, 0, &[(BUFFERS, 512)], &[]);
        let id = driver.taken()[0].id;
        driver.complete(vec![Completion { id, outcome }]);
        assert_eq!((driver.status_of(write), driver.take_used(0)), (IO_ERROR, Some((write.head, 1))));
    }
    // Completions with ids that were never used, and a repeated completion.
    let (before, state) = (driver.bytes(0, 4 << 20), driver.device.state());
    driver.complete(vec![done(99), failed(u64::MAX), done(0), done(0)]);
    assert!(driver.bytes(0, 4 << 20) == before && !driver.device.take_edge());
    assert_ne!(driver.device.state(), state, "counted");
    assert_eq!((driver.device.counters().forgotten, driver.device.misuse()), (4, None));
}

/// Invalid states of a disk, made by changing the bytes of a valid one.
#[test]
fn a_state_that_cannot_be_is_refused_and_never_more_than_that() {
    let mut driver = DiskDriver::ready(DISK, ALL);
    driver.ask(0, VIRTIO_BLK_T_IN, 7, &[], &[(BUFFERS, 512)]);
    driver.ask(1, VIRTIO_BLK_T_OUT, 7, &[(BUFFERS, 512)], &[]);
    assert_eq!(driver.taken().len(), 2);
    let good = bincode::encode_to_vec(driver.device.state(), bincode::config::standard()).expect("encodes");
    let (mut in_flight, mut other, mut taken) = (0, 0, 0);
    let mut image = image();
    for at in 0..good.len() {
        for value in 0..=255 {
            let mut bytes = good.clone();
            bytes[at] = value;
            let config = bincode::config::standard().with_limit::<65536>();
            let Ok((state, _)) = bincode::decode_from_slice::<BlkState, _>(&bytes, config) else { continue };
            match Blk::from_state(&state) {
                Ok(mut blk) => {
                    taken += 1;
                    let requests = blk.in_flight(&driver.memory);
                    let ends = requests.iter().filter(|request| {
                        request.operation.extent().is_none_or(|(at, length)| at + length <= image.len() as u64)
                    });
                    let ends: Vec<Completion> = ends
                        .cloned()
                        .collect::<Vec<_>>()
                        .iter()
                        .map(|request| carry_out(&mut image, request))
                        .collect();
                    blk.complete_requests(&driver.memory, ends);
                    blk.take_requests(&driver.memory, &mut Requests::new());
                }
                Err(StateError::InFlight(_)) => in_flight += 1,
                Err(StateError::Version(_) | StateError::Features(_) | StateError::Queue(_)) => other += 1,
            }
        }
    }
    println!("{in_flight} requests in flight that cannot be, {other} other reasons, {taken} taken");
    assert!(in_flight > 100 && other > 100 && taken > 100);
}

#[test]
fn misuse_has_a_name() {
    const END: u64 = 4 << 20;
    type Act = fn(&mut DiskDriver);
    let cases: [(&str, Misuse, Act); 9] = [
        ("no status", Misuse::Request, |driver| {
            driver.offer_chain(0, [(BUFFERS, 16, 0)].into_iter());
        }),
        ("no header", Misuse::Request, |driver| {
            driver.offer_chain(0, [(BUFFERS, 1, WRITE)].into_iter());
        }),
        ("a header of 15 bytes", Misuse::Request, |driver| {
            driver.offer_chain(0, [(BUFFERS, 15, 0), (BUFFERS, 513, WRITE)].into_iter());
        }),
        ("read behind written", Misuse::Direction, |driver| {
            driver.offer_chain(0, [(BUFFERS, 16, 0), (BUFFERS, 1, WRITE), (BUFFERS, 512, 0)].into_iter());
        }),
        ("beyond the end", Misuse::Buffer, |driver| {
            driver.offer_chain(0, [(BUFFERS, 16, 0), (END - 511, 512, WRITE), (BUFFERS, 1, WRITE)].into_iter());
        }),
        ("an empty buffer", Misuse::Buffer, |driver| {
            driver.offer_chain(0, [(BUFFERS, 16, 0), (BUFFERS, 0, WRITE)].into_iter());
        }),
        ("a chain that is in flight", Misuse::InFlight, |driver| {
            let made = driver.ask(1, VIRTIO_BLK_T_FLUSH, 0, &[], &[]);
            driver.make_available(0, made.head);
        }),
        ("a loop", Misuse::Chain, |driver| {
            driver.put_descriptor(driver.queues[0].descriptors, 0, BUFFERS, 16, NEXT, 0);
            driver.make_available(0, 0);
        }),
        ("an index that jumps", Misuse::AvailableIndex, |driver| {
            let index = driver.queues[0].next_avail.wrapping_add(300);
            driver.put16(driver.queues[0].avail + 2, index);
        }),
    ];
    for (case, misuse, act) in cases {
        let mut driver = DiskDriver::ready(DISK, ALL);
        act(&mut driver);
        // Earlier valid requests have left the device.
        let before = driver.taken();
        assert_eq!(driver.device.misuse(), Some(misuse), "{case}");
        assert!(driver.needs_reset() && driver.device.take_edge(), "{case}");
        // From now on the device does not touch memory.
        let memory = driver.bytes(0, END as usize);
        driver.complete(before.iter().map(|request| done(request.id)).collect());
        driver.make_available(0, 9);
        let written = driver.bytes(0, 0x4_0000);
        assert_eq!(driver.taken(), [], "{case}");
        assert!(driver.bytes(0x4_0000, END as usize - 0x4_0000) == memory[0x4_0000..], "{case}");
        assert!(driver.bytes(0, 0x4_0000) == written, "{case}");
        assert!(!driver.device.take_edge(), "{case}: told once");

        driver.start(ALL);
        let made = driver.ask(0, VIRTIO_BLK_T_FLUSH, 0, &[], &[]);
        let requests = driver.taken();
        driver.complete(vec![done(requests[0].id)]);
        assert_eq!(driver.status_of(made), OK, "{case}: as good as new after a reset");
    }
}
