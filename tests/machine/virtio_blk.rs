//! Tests the virtio disk device with a driver that follows the virtio 1.2 specification. Data moves between the guest's
//! memory and the host only when the machine takes a request or completes it.

use lockstep_machine::machine::blocks::{
    Completion, MAX_BYTES, MAX_REQUEST, Operation, Outcome, Request, Requests, SECTOR,
};
use lockstep_machine::machine::devices::virtio::Device;
use lockstep_machine::machine::devices::virtio::blk::{Blk, BlkState};
use lockstep_machine::machine::memory;
use support::Random;
use virtio_bindings::bindings::virtio_blk::*;
use virtio_bindings::bindings::virtio_mmio::*;

use crate::virtio::disk::*;
use crate::virtio::{Driver, EVENT_IDX, INDIRECT, NEXT, TABLE, VERSION_1, WRITE};

#[test]
fn the_disk_is_found() {
    let offered = |config| {
        let mut driver: DiskDriver = Driver::of(Blk::new(config), 256);
        assert_eq!(driver.read32(VIRTIO_MMIO_DEVICE_ID), 2);
        [1, 0].into_iter().fold(0u64, |features, selector| {
            driver.write32(VIRTIO_MMIO_DEVICE_FEATURES_SEL, selector);
            features << 32 | u64::from(driver.read32(VIRTIO_MMIO_DEVICE_FEATURES))
        })
    };
    assert_eq!(offered(DISK), ALL);
    assert_eq!(offered(READ_ONLY), ALL & !DISCARD & !WRITE_ZEROES | RO);

    let mut driver: DiskDriver = Driver::of(Blk::new(DISK), 256);
    let mut config = [0xaa; 64];
    driver.device.read(VIRTIO_MMIO_CONFIG.into(), &mut config);
    let word = |at: usize| u32::from_le_bytes(config[at..at + 4].try_into().expect("four"));
    assert_eq!(u64::from_le_bytes(config[..8].try_into().expect("eight")), SECTORS);
    let (segment, segments) = (word(8), word(12));
    assert_eq!(segment as usize * segments as usize, MAX_REQUEST, "whoever keeps to both is never refused");
    assert_eq!((word(16), word(20)), (0, 512));
    assert_eq!(config[24..36], [0; 12]);
    assert_eq!([word(36), word(40), word(44)], [1 << 21, 1, 8]);
    assert_eq!([word(48), word(52), word(56), word(60)], [1 << 15, 1, 1, 0]);
}

#[test]
fn a_driver_that_would_take_writes_for_stable_is_refused() {
    for (config, features, agreed) in [
        (DISK, VERSION_1 | FLUSH, true),
        (DISK, ALL, true),
        (DISK, VERSION_1, false),
        (DISK, ALL & !FLUSH, false),
        (DISK, ALL | RO, false),
        (READ_ONLY, VERSION_1, true),
        (READ_ONLY, VERSION_1 | RO | FLUSH, true),
        (READ_ONLY, VERSION_1 | FLUSH | DISCARD, false),
    ] {
        let mut driver: DiskDriver = Driver::of(Blk::new(config), 256);
        assert_eq!(driver.negotiate(features), agreed, "{features:#x}");
    }
}

/// Tests each kind of request, and where its data is at each step.
#[test]
fn data_moves_when_the_machine_says_and_not_before_or_after() {
    let mut driver = DiskDriver::ready(DISK, ALL);
    let data = pattern(1, 4096);
    driver.put_bytes(BUFFERS, &data);
    let write = driver.ask(0, VIRTIO_BLK_T_OUT, 8, &[(BUFFERS, 1024), (BUFFERS + 1024, 3072)], &[]);
    let read = driver.ask(1, VIRTIO_BLK_T_IN, 16, &[], &[(BUFFERS + 8192, 512), (BUFFERS + 16384, 1024)]);
    let flush = driver.ask(2, VIRTIO_BLK_T_FLUSH, 99, &[], &[]);
    assert!(driver.write32(VIRTIO_MMIO_QUEUE_NOTIFY, 0));
    let requests = driver.taken();
    let expected = [
        Operation::Write { sector: 8, data: data.clone() },
        Operation::Read { sector: 16, bytes: 1536 },
        Operation::Flush,
    ];
    let asked: Vec<Operation> = requests.iter().map(|request| request.operation.clone()).collect();
    assert_eq!(asked, expected);
    assert_eq!(requests.iter().map(|request| request.id).collect::<Vec<_>>(), [0, 1, 2]);
    assert_eq!(driver.device.in_flight(&driver.memory), requests);
    assert_eq!(driver.taken(), [], "taken once");
    assert_eq!(driver.take_used(0), None);
    assert!(!driver.device.take_edge());

    // The data of the write was copied. The guest may now reuse its buffer.
    driver.put_bytes(BUFFERS, &[0xff; 4096]);
    assert_eq!(requests[0].operation, expected[0]);
    let before = driver.bytes(BUFFERS + 8192, 512);
    memory::take_written(&driver.memory);

    // Complete them out of order, two at once.
    let bytes = pattern(2, 1536);
    driver.complete(vec![done(2), Completion { id: 1, outcome: Outcome::Read(bytes.clone()) }]);
    assert_ne!(before, bytes[..512]);
    assert_eq!(driver.bytes(BUFFERS + 8192, 512), bytes[..512]);
    assert_eq!(driver.bytes(BUFFERS + 16384, 1024), bytes[512..]);
    let marked = memory::take_written(&driver.memory);
    for address in [BUFFERS + 8192, BUFFERS + 16384, read.status] {
        let page = (address >> 12) as usize;
        assert_eq!(marked[page / 64] >> (page % 64) & 1, 1, "{address:#x} is not marked as written");
    }
    assert_eq!([driver.status_of(write), driver.status_of(read), driver.status_of(flush)], [UNTOUCHED, OK, OK]);
    assert_eq!(driver.take_used(0), Some((flush.head, 1)));
    assert_eq!(driver.take_used(0), Some((read.head, 1537)));
    assert_eq!(driver.take_used(0), None);
    assert!(driver.device.take_edge(), "one interrupt for the batch");
    assert!(!driver.device.take_edge());
    driver.complete(vec![done(0)]);
    assert_eq!((driver.take_used(0), driver.status_of(write)), (Some((write.head, 1)), OK));
    assert_eq!(driver.device.in_flight(&driver.memory), []);
    assert_eq!((driver.device.counters().done, driver.device.misuse()), (3, None));
}

/// Enough requests to overflow the rings' 16-bit indexes. The final image must equal a model.
#[test]
fn a_long_stream_of_requests_reads_back_what_was_written() {
    let mut driver = DiskDriver::ready(DISK, ALL);
    let (mut image, mut model, mut random) = (image(), image(), Random::new(1));
    let mut next = |below: u64| random.below(below);
    let (mut asked, mut interrupts) = (0u64, 0);
    while asked < 70_000 {
        let count = 1 + next(60);
        let mut made = Vec::new();
        for number in 0..count {
            // Requests in flight do not overlap, because the host would have to order those.
            let stripe = SECTORS / count;
            let (sector, at) = (number * stripe + next(stripe - 8), BUFFERS + number * 8192);
            let length = 512 * (1 + next(8)) as usize;
            if next(2) == 0 {
                let data = pattern(next(1 << 30), length);
                driver.put_bytes(at, &data);
                let start = (sector * SECTOR) as usize;
                model[start..start + length].copy_from_slice(&data);
                made.push((driver.ask(number, VIRTIO_BLK_T_OUT, sector, &[(at, length as u32)], &[]), None));
            } else {
                let wanted = ((sector * SECTOR) as usize, length, at);
                made.push((driver.ask(number, VIRTIO_BLK_T_IN, sector, &[], &[(at, length as u32)]), Some(wanted)));
            }
        }
        let mut requests = driver.taken();
        assert_eq!(requests.len() as u64, count);
        assert_eq!(requests[0].id, asked);
        asked += count;
        while !requests.is_empty() {
            let some = 1 + next(requests.len() as u64);
            let batch: Vec<Request> =
                (0..some).map(|_| requests.swap_remove(next(requests.len() as u64) as usize)).collect();
            driver.want_interrupt_after(0, driver.queues[0].next_used);
            driver.complete(batch.iter().map(|request| carry_out(&mut image, request)).collect());
            interrupts += u64::from(driver.device.take_edge());
            assert_eq!((0..).take_while(|_| driver.take_used(0).is_some()).count() as u64, some);
        }
        for (made, wanted) in made {
            assert_eq!(driver.status_of(made), OK);
            if let Some((start, length, at)) = wanted {
                assert_eq!(driver.bytes(at, length), model[start..start + length]);
            }
        }
    }
    assert!(image == model);
    assert!(interrupts > 1000, "{interrupts}");
    let counters = driver.device.counters();
    assert_eq!((counters.done, counters.failed, counters.refused, counters.forgotten), (asked, 0, 0, 0));
}

#[test]
fn sectors_are_discarded_and_made_zeros() {
    let mut driver = DiskDriver::ready(DISK, ALL);
    let (discard, zeroes) = (VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_WRITE_ZEROES);
    let refused = |status: u8| Err(status);
    for (kind, sector, sectors, flags, expected) in [
        (discard, 8u64, 16u32, 0u32, Ok(Operation::Discard { sector: 8, sectors: 16 })),
        (discard, 0, SECTORS as u32, 0, Ok(Operation::Discard { sector: 0, sectors: SECTORS as u32 })),
        (zeroes, 1, 3, 0, Ok(Operation::WriteZeroes { sector: 1, sectors: 3, may_unmap: false })),
        (zeroes, SECTORS - 1, 1, 1, Ok(Operation::WriteZeroes { sector: SECTORS - 1, sectors: 1, may_unmap: true })),
        (discard, 8, 16, 1, refused(UNSUPPORTED)),
        (discard, 8, 16, 1 << 31, refused(UNSUPPORTED)),
        (zeroes, 8, 16, 2, refused(UNSUPPORTED)),
        (discard, 8, 0, 0, refused(IO_ERROR)),
        (zeroes, 8, 0, 1, refused(IO_ERROR)),
        (discard, SECTORS, 1, 0, refused(IO_ERROR)),
        (zeroes, SECTORS - 1, 2, 0, refused(IO_ERROR)),
        (zeroes, u64::MAX, 1, 0, refused(IO_ERROR)),
        (discard, 1 << 63, u32::MAX, 0, refused(IO_ERROR)),
    ] {
        let mut segment = sector.to_le_bytes().to_vec();
        segment.extend(sectors.to_le_bytes());
        segment.extend(flags.to_le_bytes());
        driver.put_bytes(BUFFERS, &segment);
        // Split the data into two unusual pieces.
        let made = driver.ask(0, kind, 12345, &[(BUFFERS, 5), (BUFFERS + 5, 11)], &[]);
        let requests = driver.taken();
        match expected {
            Ok(operation) => {
                assert_eq!(requests.iter().map(|request| &request.operation).collect::<Vec<_>>(), [&operation]);
                driver.complete(vec![done(requests[0].id)]);
                assert_eq!(driver.status_of(made), OK);
            }
            Err(status) => {
                assert_eq!((requests, driver.status_of(made)), (Requests::new(), status), "{sector} {sectors}")
            }
        }
        assert_eq!(driver.take_used(0), Some((made.head, 1)));
    }
    // The largest possible request, on a disk that is large enough.
    let large = lockstep_machine::machine::snapshot::DiskConfig { sectors: 1 << 40, ..DISK };
    let mut driver = DiskDriver::ready(large, ALL);
    for (kind, most) in [(discard, 1u32 << 21), (zeroes, 1 << 15)] {
        for (sectors, status) in [(most, UNTOUCHED), (most + 1, IO_ERROR)] {
            let mut segment = vec![0; 8];
            segment.extend(sectors.to_le_bytes());
            segment.extend([0; 4]);
            driver.put_bytes(BUFFERS, &segment);
            let made = driver.ask(0, kind, 0, &[(BUFFERS, 16)], &[]);
            driver.taken();
            assert_eq!(driver.status_of(made), status, "{sectors}");
            driver.offer_chain(0, [(made.status, 1, WRITE)].into_iter());
            driver.start(ALL);
        }
    }
}

#[test]
fn the_disk_says_its_name() {
    let mut driver = DiskDriver::ready(DISK, ALL);
    let made = driver.ask(0, VIRTIO_BLK_T_GET_ID, 0, &[], &[(BUFFERS, 7), (BUFFERS + 100, 13)]);
    let mut requests = Requests::new();
    assert!(driver.device.take_requests(&driver.memory, &mut requests));
    assert_eq!((requests.len(), driver.status_of(made)), (0, OK));
    assert_eq!(driver.bytes(BUFFERS, 7), b"a disk ");
    assert_eq!(driver.bytes(BUFFERS + 100, 13), b"of the tests\0");
    assert_eq!(driver.take_used(0), Some((made.head, 21)));
    let made = driver.ask(0, VIRTIO_BLK_T_GET_ID, 0, &[], &[(BUFFERS, 512)]);
    driver.taken();
    assert_eq!((driver.take_used(0), driver.status_of(made)), (Some((made.head, 20)), OK));
}

/// Header, data and status may be split into descriptors in any way.
#[test]
fn how_a_request_is_cut_into_descriptors_has_no_meaning() {
    let mut driver = DiskDriver::ready(DISK, ALL);
    let data = pattern(3, 1024);
    let mut whole = vec![0; 16];
    whole[0] = VIRTIO_BLK_T_OUT as u8;
    whole[8] = 5;
    whole.extend(&data);
    driver.put_bytes(BUFFERS, &whole);
    // Header and data in one descriptor, then in pieces that split the header twice and mix it with data.
    let status = (BUFFERS + 4096, 1, WRITE);
    for cuts in [vec![1040], vec![3, 8, 100, 929], vec![16, 1024], vec![15, 1, 1, 1023]] {
        let mut at = BUFFERS;
        let mut chain: Vec<(u64, u32, u16)> = Vec::new();
        for length in &cuts {
            chain.push((at, *length, 0));
            at += u64::from(*length);
        }
        chain.push(status);
        driver.offer_chain(0, chain.into_iter());
        let requests = driver.taken();
        assert_eq!(requests[0].operation, Operation::Write { sector: 5, data: data.clone() }, "{cuts:?}");
        assert_eq!(driver.device.in_flight(&driver.memory), requests);
        driver.complete(vec![done(requests[0].id)]);
        assert!(driver.take_used(0).is_some());
    }
    // Data and status in one descriptor of an indirect table.
    let table = 0x3_0000;
    whole[0] = VIRTIO_BLK_T_IN as u8;
    driver.put_bytes(BUFFERS, &whole[..16]);
    driver.put_descriptor(table, 0, BUFFERS, 16, NEXT, 1);
    driver.put_descriptor(table, 1, BUFFERS + 8192, 500, NEXT | WRITE, 2);
    driver.put_descriptor(table, 2, BUFFERS + 16384, 13, WRITE, 0);
    let head = driver.offer_chain(0, [(table, 48, TABLE)].into_iter());
    let requests = driver.taken();
    assert_eq!(requests[0].operation, Operation::Read { sector: 5, bytes: 512 });
    let bytes = pattern(4, 512);
    driver.complete(vec![Completion { id: requests[0].id, outcome: Outcome::Read(bytes.clone()) }]);
    assert_eq!(driver.bytes(BUFFERS + 8192, 500), bytes[..500]);
    assert_eq!(driver.bytes(BUFFERS + 16384, 13), [&bytes[500..], &[OK]].concat());
    assert_eq!(driver.take_used(0), Some((head, 513)));
    // The largest request, in more descriptors than the device recommends.
    let pieces: Vec<(u64, u32)> = (0..16).map(|i| (BUFFERS + 0x4000 * i, 0x4000)).collect();
    driver.ask(9, VIRTIO_BLK_T_OUT, 0, &pieces, &[]);
    let requests = driver.taken();
    assert_eq!(requests[0].operation.extent(), Some((0, MAX_REQUEST as u64)));
    assert_eq!(driver.device.misuse(), None);
}

#[test]
fn batches_are_bounded_and_nothing_is_left_behind() {
    let mut driver = DiskDriver::ready(DISK, ALL);
    for number in 0..64 {
        driver.ask(number, VIRTIO_BLK_T_OUT, number * 8, &[(BUFFERS + number * 64, 100 * 512)], &[]);
    }
    let (mut sizes, mut ids) = (Vec::new(), Vec::new());
    loop {
        let mut requests = Requests::new();
        driver.device.take_requests(&driver.memory, &mut requests);
        if requests.is_empty() {
            break;
        }
        ids.extend(requests.iter().map(|request| request.id));
        sizes.push(requests.len());
    }
    let each = MAX_BYTES.div_ceil(100 * 512);
    assert_eq!(sizes, [each, each, each, 64 - 3 * each]);
    assert_eq!(ids, (0..64).collect::<Vec<_>>());
}

#[test]
fn a_reset_forgets_what_is_in_flight_and_its_numbers_never_come_again() {
    type Forget = fn(&mut DiskDriver);
    let ways: [(&str, Forget); 3] = [
        ("reset", |driver| driver.start(ALL)),
        ("the queue taken back", |driver| {
            driver.write32(VIRTIO_MMIO_QUEUE_READY, 0);
            assert_eq!(driver.device.in_flight(&driver.memory), []);
            driver.start(ALL);
        }),
        ("power", |driver| {
            driver.device.power_on_again();
            driver.start(ALL);
        }),
    ];
    for (way, forget) in ways {
        let mut driver = DiskDriver::ready(DISK, ALL);
        let read = driver.ask(0, VIRTIO_BLK_T_IN, 0, &[], &[(BUFFERS, 512)]);
        driver.ask(1, VIRTIO_BLK_T_FLUSH, 0, &[], &[]);
        assert_eq!(driver.taken().len(), 2);
        assert!(!driver.device.take_has_forgotten(), "{way}");
        forget(&mut driver);
        assert_eq!([(); 2].map(|()| driver.device.take_has_forgotten()), [true, false], "{way}: the host is told once");
        assert_eq!(driver.device.in_flight(&driver.memory), [], "{way}");
        let again = driver.ask(2, VIRTIO_BLK_T_FLUSH, 0, &[], &[]);
        assert_eq!(again.head, read.head, "the same chain, another request");
        assert_eq!(driver.taken(), [Request { id: 2, operation: Operation::Flush }], "{way}");
        // Requests from before the reset are completed now.
        driver.complete(vec![Completion { id: 0, outcome: Outcome::Read(vec![1; 512]) }, done(1)]);
        assert_eq!(driver.bytes(BUFFERS, 512), [0; 512], "{way}: memory is the guest's again");
        assert_eq!((driver.status_of(read), driver.take_used(0)), (UNTOUCHED, None), "{way}");
        assert_eq!(driver.device.counters().forgotten, 2, "{way}");
        driver.complete(vec![done(2)]);
        assert_eq!((driver.status_of(again), driver.take_used(0)), (OK, Some((again.head, 1))), "{way}");
    }
}

#[test]
fn interrupts_come_as_the_driver_asked_for_them() {
    for features in [ALL, VERSION_1 | FLUSH | INDIRECT] {
        let event_idx = features & EVENT_IDX != 0;
        let mut driver = DiskDriver::ready(DISK, features);
        for number in 0..6 {
            driver.ask(number, VIRTIO_BLK_T_FLUSH, 0, &[], &[]);
        }
        let old = driver.queues[0].next_avail;
        driver.taken();
        if event_idx {
            driver.ask(6, VIRTIO_BLK_T_FLUSH, 0, &[], &[]);
            assert!(driver.would_notify(0, old), "the device asks to be told of the next");
            driver.want_interrupt_after(0, 3);
            driver.complete(vec![done(0), done(1), done(2)]);
            assert!(!driver.device.take_edge(), "not yet");
            driver.complete(vec![done(3), done(4)]);
            assert!(driver.device.take_edge());
            driver.complete(vec![done(5)]);
            assert!(!driver.device.take_edge(), "the driver has not asked again");
        } else {
            driver.put16(driver.queues[0].avail, 1);
            driver.complete(vec![done(0)]);
            assert!(!driver.device.take_edge());
            driver.put16(driver.queues[0].avail, 0);
            driver.complete(vec![done(1)]);
            assert!(driver.device.take_edge());
        }
    }
}

#[test]
fn a_disk_goes_on_from_its_state_and_its_requests_are_made_again() {
    let mut driver = DiskDriver::ready(DISK, ALL);
    let data = pattern(9, 2048);
    driver.put_bytes(BUFFERS, &data);
    let write = driver.ask(0, VIRTIO_BLK_T_OUT, 1, &[(BUFFERS, 2048)], &[]);
    let read = driver.ask(1, VIRTIO_BLK_T_IN, 7, &[], &[(BUFFERS + 4096, 512)]);
    driver.put_bytes(BUFFERS + 8192, &[&3u64.to_le_bytes()[..], &[5, 0, 0, 0, 1, 0, 0, 0]].concat());
    let zeroes = driver.ask(2, VIRTIO_BLK_T_WRITE_ZEROES, 0, &[(BUFFERS + 8192, 16)], &[]);
    let flush = driver.ask(3, VIRTIO_BLK_T_FLUSH, 0, &[], &[]);
    let requests = driver.taken();
    driver.complete(vec![done(3)]);
    assert_eq!(driver.status_of(flush), OK);
    driver.ask(4, VIRTIO_BLK_T_FLUSH, 0, &[], &[]);

    let bytes = bincode::encode_to_vec(driver.device.state(), bincode::config::standard()).expect("encodes");
    let (state, length): (BlkState, usize) =
        bincode::decode_from_slice(&bytes, bincode::config::standard()).expect("decodes");
    assert_eq!((length, &state), (bytes.len(), &driver.device.state()));
    let replica = Blk::from_state(&state).expect("a state that was");
    assert_eq!(replica.state(), state);
    assert_eq!(replica.in_flight(&driver.memory), requests[..3]);
    driver.device = replica;
    assert_eq!(driver.taken(), [Request { id: 4, operation: Operation::Flush }]);
    driver.complete(vec![done(0), done(2), Completion { id: 1, outcome: Outcome::Read(pattern(8, 512)) }]);
    assert_eq!([write, read, zeroes].map(|made| driver.status_of(made)), [OK; 3]);
    assert_eq!(driver.bytes(BUFFERS + 4096, 512), pattern(8, 512));
}
