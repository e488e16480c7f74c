//! Tests that another thread can copy a running guest's memory page by page, while the pages that the guest writes are
//! tracked.
//!
//! This works with and without digests, and repeatedly. At the end the copy equals the guest's memory, and a machine
//! made from it already has the digest.

use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use lockstep_hypervisor::console::buffer::ConsoleBuffer;
use lockstep_hypervisor::execution::Backends;
use lockstep_hypervisor::execution::recorder::{NoLog, Recorder};
use lockstep_hypervisor::host::vcpu_thread::VcpuThread;
use lockstep_hypervisor::migration::precopy::Still;
use lockstep_hypervisor::migration::target::Target;
use lockstep_hypervisor::migration::{VmHandle, snapshot};
use lockstep_machine::any::AnyBlank;
use lockstep_machine::machine::interface::{EndReason, Event};
use lockstep_machine::machine::memory_digest::MemoryDigest;
use lockstep_machine::machine::pages::Pages;
use lockstep_machine::machine::{Blank, Machine, Tracking};
use lockstep_machine::os::host_events::HostEvents;
use lockstep_os::confinement::allow_all_calls;
use support::eventually;
use support::recording::image::image;
use support::recording::machine::{Terminal, boot, boot_image};
use support::recording::script::Script;

fn copy(pages: &Pages, which: &[u64], to: &mut Blank) -> u32 {
    let mut bytes = [0; 4096];
    let mut copied = 0;
    for page in (0..pages.count() as u32).filter(|page| which[*page as usize / 64] >> (page % 64) & 1 != 0) {
        pages.read(page, &mut bytes);
        to.put_page(page, bytes.iter().any(|&byte| byte != 0).then_some(&bytes));
        copied += 1;
    }
    copied
}

fn copies_of_a_running_guest(tracking: Tracking) {
    let boot = boot("mix 8 100000 hz=1000");
    let mut machine = Machine::new(&boot, tracking).expect("a machine");
    let (pages, safepoints) = (machine.pages(), machine.safepoints());
    let world = HostEvents::new(machine.safepoints(), 0, 0);
    let mut door = Recorder::new(world.clone(), Backends::console(Arc::new(Terminal::default())), NoLog, 5_000_000);
    let thread = VcpuThread::spawn(move || machine.run(&mut door).expect("it is stopped")).expect("a thread");
    eventually("the guest to work", || (safepoints.count() > 100_000).then_some(()));
    let mut longest = (Duration::ZERO, Duration::ZERO);
    for round in 0..10 {
        let began = Instant::now();
        let dirty = pages.dirty_log().expect("a copy begins");
        longest.0 = longest.0.max(began.elapsed());
        // Another copy runs at the same time and ends earlier. Neither affects the pages of the other.
        let other = pages.dirty_log().expect("another copy begins");
        let mut blank = Blank::new(&boot, Tracking::On).expect("a machine");
        let all = dirty.take().expect("pages");
        let copied = copy(&pages, &all, &mut blank);
        // Later rounds copy more, because the comparison below reads all pages, and so gives them memory.
        assert!(round > 0 || (1..pages.count() as u32 / 2).contains(&copied), "first those in use: {copied}");
        // It may have more: the guest runs.
        let others = other.take().expect("pages");
        assert!(all.iter().zip(others).all(|(one, other)| one & !other == 0), "they are named to both");
        let mut other = Some(other);
        for _ in 0..3 {
            let before = safepoints.count();
            eventually("the guest to write", || (safepoints.count() > before + 1000).then_some(()));
            let others = other.take().map(|other| other.take().expect("pages"));
            assert!(others.is_none_or(|others| others.iter().any(|&word| word != 0)), "they are named to both");
            let some = dirty.take().expect("pages");
            let copied = copy(&pages, &some, &mut blank);
            // The guest uses half a megabyte, a stack and some tables.
            assert!((1..1000).contains(&copied), "round {round}: {copied} pages");
        }
        let (say, said) = channel();
        let source = pages.clone();
        world.request_capture(Box::new(move |captured| {
            let mut last = dirty.take().expect("pages");
            let page = source.safepoint_page().expect("the guest has safepoints");
            last[page as usize / 64] |= 1 << (page % 64);
            copy(&source, &last, &mut blank);
            let machine = blank.finish(&captured.state).expect("a machine");
            // The guest is stopped here, so its memory can be compared.
            let (mut here, mut there) = ([0; 4096], [0; 4096]);
            let different: Vec<u32> = (0..source.count() as u32)
                .filter(|&at| {
                    source.read(at, &mut here);
                    machine.pages().read(at, &mut there);
                    here != there && at != page
                })
                .collect();
            say.send((machine, different, dirty)).expect("the test listens");
        }));
        let (mut machine, different, dirty) = said.recv_timeout(Duration::from_secs(60)).expect("a state");
        assert_eq!(different, [0u32; 0], "round {round}");
        let began = Instant::now();
        drop(dirty);
        longest.1 = longest.1.max(began.elapsed());
        // The digest that was updated page by page equals the digest of the whole memory.
        let mut whole = MemoryDigest::new(pages.count());
        let mut bytes = [0; 4096];
        let copy = machine.pages();
        for page in (0..pages.count()).filter(|&page| Some(page as u32) != copy.safepoint_page()) {
            copy.read(page as u32, &mut bytes);
            whole.put(page, Some(&bytes));
        }
        let mut door = Script::new([Some(Event::Digest), Some(Event::Stop)]);
        assert_eq!(machine.run(&mut door).expect("it stops"), EndReason::Stopped);
        assert_eq!(door.digests[0].1.memory, whole.total(), "round {round}");
        assert!(door.digests[0].1.pages.is_empty(), "nothing has changed since the machine was made");
    }
    let before = safepoints.count();
    eventually("the guest to go on", || (safepoints.count() > before).then_some(()));
    world.stop();
    eventually("the guest to stop", || thread.finished().then_some(()));
    world.end();
    println!("{tracking:?}: a copy begins within {:?} and ends within {:?}, 32 MiB", longest.0, longest.1);
}

#[test]
fn a_guest_that_takes_digests_is_copied_while_it_runs() {
    copies_of_a_running_guest(Tracking::On);
}

#[test]
fn a_guest_that_takes_none_is_copied_while_it_runs() {
    copies_of_a_running_guest(Tracking::Off);
}

/// A guest that writes to one page after the other, without end, alternately zeros and ones. So many pages always
/// change. Two snapshots are taken at the same time.
#[test]
fn snapshots_of_a_guest_that_writes_everywhere_are_its_memory_at_one_instant() {
    let code = [
        &[0xb8, 1, 0, 0, 0][..],                  // mov eax, 1
        &[0xbf, 0, 0, 0x20, 0],                   // outer: mov edi, 0x200000
        &[0x89, 0x07, 0x89, 0xc3],                // inner: mov [edi], eax; mov ebx, eax
        &[0xe4, 0x80, 0x89, 0xd8],                // in al, 0x80; mov eax, ebx
        &[0x81, 0xc7, 0, 0x10, 0, 0],             // add edi, 0x1000
        &[0x81, 0xff, 0, 0, 0xf0, 1, 0x72, 0xea], // cmp edi, 0x1f00000; jb inner
        &[0x83, 0xf0, 1, 0xeb, 0xe0],             // xor eax, 1; jmp outer
    ]
    .concat();
    // The test makes machines on the vCPU's thread, to compare the memory while the guest stands still.
    allow_all_calls();
    let boot = boot_image(image(&code), "");
    let mut machine = Machine::new(&boot, Tracking::Off).expect("a machine");
    let (pages, safepoints) = (machine.pages(), machine.safepoints());
    let world = HostEvents::new(machine.safepoints(), 0, 0);
    let console = Arc::new(ConsoleBuffer::new("vm", "host", 1 << 16));
    let vm = VmHandle {
        boot: machine.boot().clone(),
        events: world.clone(),
        pages: pages.clone(),
        console: console.clone(),
    };
    let mut door = Recorder::new(world.clone(), Backends::console(console), NoLog, u64::MAX);
    let thread = VcpuThread::spawn(move || machine.run(&mut door).expect("it is stopped")).expect("a thread");
    eventually("the guest to work", || (safepoints.exits() > 10_000).then_some(()));
    let check = |round: u64| {
        let chunks = Arc::new(Mutex::new(Vec::new()));
        let (before, source) = (chunks.clone(), pages.clone());
        let boot = boot.clone();
        let write = |chunk: &[u8]| {
            chunks.lock().expect("not poisoned").push(chunk.to_vec());
            Ok(())
        };
        let at_stop = move |still: Still<'_>| {
            let last = still.take()?;
            let blank = AnyBlank::new(&boot, Tracking::Off).expect("a machine");
            let mut target = Target::new(blank, &boot, None).expect("a machine");
            for chunk in before.lock().expect("not poisoned").iter().chain(&last.chunks) {
                target.apply(chunk).expect("a chunk");
            }
            let (mut here, mut there) = ([0; 4096], [0; 4096]);
            let copy = target.finish(&last.state).expect("a machine").pages();
            let different = (0..source.count() as u32).filter(|&at| {
                source.read(at, &mut here);
                copy.read(at, &mut there);
                here != there
            });
            Ok((different.count(), last.state.machine.exits))
        };
        let (different, exits) = snapshot::take(&vm, round.is_multiple_of(2), write, at_stop).expect("a snapshot");
        assert_eq!(different, 0, "round {round}, at exit {exits}");
    };
    for round in 0..4 {
        thread::scope(|scope| {
            let other = scope.spawn(|| check(round));
            check(round + 1);
            other.join().expect("the other one is right, too");
        });
    }
    world.stop();
    eventually("the guest to stop", || thread.finished().then_some(()));
    world.end();
}
