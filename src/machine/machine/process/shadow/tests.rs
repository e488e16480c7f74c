//! Changes page tables at random, carries out a shadow's calls in a model of a stub, and compares the two.

use proptest::prelude::*;

use super::*;
use crate::machine::process::paging::translate;
use crate::machine::process::registers::Registers;
use crate::machine::process::test_machine::{ALL_RIGHTS, TABLES, machine, put};

/// Two tables of level 1. The entries of level 2 for the [`WINDOW`] point to either, or are large pages.
const LEAVES: [u64; 2] = [0x7000, 0x8000];
const WINDOW: u64 = LARGE_PAGE;
/// The pages in use at the start of each of its two regions.
const USED: u64 = 24;

#[derive(Clone, Debug)]
enum Step {
    /// A table, the first of some entries, their number, their first frame, and bits to flip.
    Entries(usize, u64, u64, u64, u64),
    /// A region, and its new entry of level 2.
    Region(u64, u64),
    Access(u64, u64, Intent),
    Flush,
    TakeLog,
}

fn step() -> impl Strategy<Value = Step> {
    let flipped = || prop::sample::select(vec![0, 0, 0, 1, 2, 4, 0x20, 0x40, 1 << 63]);
    let target = prop::sample::select(vec![LEAVES[0], LEAVES[1], (2 * LARGE_PAGE) | LARGE, 1 << 30]);
    let intent = prop::sample::select(vec![Intent::Read, Intent::Write, Intent::Execute]);
    prop_oneof![
        4 => (0..2_usize, 0..USED, 1..9_u64, 0..USED, flipped()).prop_map(|(a, b, c, d, e)| Step::Entries(a, b, c, d, e)),
        1 => (0..2_u64, target, flipped()).prop_map(|(region, to, flipped)| Step::Region(region, to | ALL_RIGHTS ^ flipped)),
        8 => (0..2_u64, 0..USED, intent).prop_map(|(region, page, intent)| Step::Access(region, page, intent)),
        2 => Just(Step::Flush),
        1 => Just(Step::TakeLog),
    ]
}

/// The offsets and rights of a stub's pages.
#[derive(Default)]
struct Stub(BTreeMap<u64, (u64, Rights)>);

impl Stub {
    fn make(&mut self, calls: &mut Vec<Call>) {
        for [number, start, bytes, rights, _, _, offset] in calls.drain(..) {
            let pages = (0..bytes).step_by(PAGE as usize);
            match number as i64 {
                libc::SYS_munmap => self.0.retain(|address, _| !(start..start + bytes).contains(address)),
                libc::SYS_mmap => self.0.extend(pages.map(|at| (start + at, (offset + at, rights as Rights)))),
                _ => pages.for_each(|at| {
                    self.0.get_mut(&(start + at)).expect("only a mapped page is protected").1 = rights as Rights
                }),
            }
        }
    }
}

fn allows(registers: &Registers, memory: &mut Physical, address: u64, intent: Intent) -> Option<u64> {
    translate(registers, memory, address, intent, true).ok()
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the time stands still")]
fn a_storm_opens_a_region_and_its_unchanged_pages_are_known() {
    let ((registers, mut memory), mut shadow, mut stub) = (machine(0x33), Shadow::default(), Stub::default());
    let (frame, space, now) = (|index| 2 * LARGE_PAGE + index * PAGE, AddressSpace::of(&registers), Instant::now());
    put(&mut memory, TABLES[2] + 8, LEAVES[0] | ALL_RIGHTS);
    // The first page is read-only.
    (0..USED).for_each(|index| {
        put(&mut memory, LEAVES[0] + 8 * index, frame(index) | ALL_RIGHTS ^ if index == 0 { 2 } else { 0 })
    });
    memory.log_written_pages(true);
    memory.opened.reset(true);
    shadow.flush(&memory, space);
    assert!(shadow.map(&mut memory, WINDOW, Intent::Read));
    for (faults, writable) in [(100, 0), (1000, USED as usize - 1)] {
        let region = shadow.regions.get_mut(&WINDOW).unwrap();
        (0..faults).for_each(|_| region.count_fault(&mut memory, space, now, &mut shadow.calls));
        stub.make(&mut shadow.calls);
        assert_eq!(stub.0.values().filter(|(_, rights)| rights & WRITE != 0).count(), writable);
        assert_eq!(crate::machine::pages::page_numbers(&memory.written_pages()).count(), writable);
    }
    put(&mut memory, frame(5), 1);
    let unchanged = memory.take_unchanged();
    assert!(unchanged.len() == USED as usize - 2 && !unchanged.contains(&((frame(5) / PAGE) as usize)));
}

#[test]
fn a_flush_of_a_range_compares_only_the_regions_that_it_touches() {
    let second = WINDOW + LARGE_PAGE;
    for (start, end, left) in [
        (second - PAGE, second, &[second][..]),
        (second, u64::MAX, &[WINDOW]),
        (second - PAGE, second + PAGE, &[]),
        (second, WINDOW, &[WINDOW, second]),
    ] {
        let ((registers, mut memory), mut shadow, mut stub) = (machine(0x33), Shadow::default(), Stub::default());
        shadow.flush(&memory, AddressSpace::of(&registers));
        for (address, table) in [WINDOW, second].into_iter().zip(LEAVES) {
            put(&mut memory, TABLES[2] + 8 * (address / LARGE_PAGE), table | ALL_RIGHTS);
            put(&mut memory, table, address | ALL_RIGHTS);
            assert!(shadow.map(&mut memory, address, Intent::Read));
            put(&mut memory, table, 0);
        }
        shadow.flush_range(&memory, start..end);
        stub.make(&mut shadow.calls);
        assert_eq!(Vec::from_iter(stub.0.into_keys()), left);
    }
}

#[test]
fn a_flush_maps_the_page_of_a_fault_only_when_it_has_become_writable() {
    let ((registers, mut memory), mut shadow, mut stub) = (machine(0x33), Shadow::default(), Stub::default());
    put(&mut memory, TABLES[2] + 8, LEAVES[0] | ALL_RIGHTS);
    (0..2).for_each(|index| put(&mut memory, LEAVES[0] + 8 * index, WINDOW | ALL_RIGHTS ^ 2));
    shadow.flush(&memory, AddressSpace::of(&registers));
    assert!(shadow.map(&mut memory, WINDOW, Intent::Read));
    shadow.invalidate(WINDOW);
    for (rights, is_mapped) in [(ALL_RIGHTS ^ 2, false), (ALL_RIGHTS, true)] {
        put(&mut memory, LEAVES[0], WINDOW | rights);
        shadow.flush_range(&memory, WINDOW..WINDOW + PAGE);
        stub.make(&mut shadow.calls);
        assert_eq!(stub.0.contains_key(&WINDOW), is_mapped);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(57), failure_persistence: None, ..Default::default() })]

    #[test]
    fn a_stub_has_only_what_the_tables_allow_and_the_log_knows(steps in prop::collection::vec(step(), 60), is_logged: bool) {
        let (registers, mut memory) = machine(0x33);
        let (mut shadow, mut stub) = (Shadow::default(), Stub::default());
        (0..2).for_each(|region| put(&mut memory, TABLES[2] + 8 + 8 * region as u64, LEAVES[region] | ALL_RIGHTS));
        memory.log_written_pages(is_logged);
        for step in [Step::Flush].into_iter().chain(steps) {
            let mut accessed = None;
            match step {
                Step::Entries(table, first, count, frame, flipped) => (0..count).for_each(|index| {
                    let entry = (2 * LARGE_PAGE + (frame + index) * PAGE) | ALL_RIGHTS ^ flipped;
                    put(&mut memory, LEAVES[table] + 8 * (first + index), entry);
                }),
                Step::Region(region, entry) => put(&mut memory, TABLES[2] + 8 + 8 * region, entry),
                Step::Access(region, page, intent) => {
                    let address = WINDOW + region * LARGE_PAGE + page * PAGE;
                    match allows(&registers, &mut memory, address, intent) {
                        Some(physical) => accessed = shadow.map(&mut memory, address, intent).then_some((address, physical, intent)),
                        None => shadow.invalidate(address),
                    }
                }
                Step::Flush => shadow.flush(&memory, AddressSpace::of(&registers)),
                Step::TakeLog if is_logged => {
                    memory.take_written_pages();
                    shadow.protect();
                }
                Step::TakeLog => {}
            }
            stub.make(&mut shadow.calls);
            let right = |intent| [READ, WRITE, EXECUTE][intent as usize];
            if let Some((address, physical, intent)) = accessed {
                prop_assert!(stub.0.get(&address).is_some_and(|&(offset, rights)| offset == physical && rights & right(intent) != 0));
            }
            for (&address, &(offset, rights)) in &stub.0 {
                prop_assert!(rights & WRITE == 0 || memory.is_open(&memory.frame(offset).unwrap()), "{address:#x} is not logged");
                for intent in [Intent::Read, Intent::Write, Intent::Execute].into_iter().filter(|&it| rights & right(it) != 0) {
                    prop_assert!(!matches!(step, Step::Flush) || allows(&registers, &mut memory, address, intent) == Some(offset));
                }
            }
        }
    }
}
