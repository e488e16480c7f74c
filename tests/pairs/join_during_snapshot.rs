//! Tests that a snapshot and a new backup do not affect each other. Both get the correct memory of the guest, in
//! whichever order they begin.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::channel;
use std::thread;

use lockstep_hypervisor::control::request;
use lockstep_machine::log::frame::FrameKind;
use lockstep_os::task::Runtime;
use support::TIMEOUT;
use support::console::{Console, Seen};
use support::pair::{Pair, Setup};

/// The number of results of the shell's `memory` so far.
fn results(seen: &Seen) -> usize {
    seen.text().matches("words wrong").count()
}

/// Lets the guest write and read back this many MiB.
fn writes(console: &Console, mib: u64) {
    let before = results(&console.seen());
    console.type_bytes(format!("memory {mib}\n").as_bytes());
    console.sees("the guest has read its memory back", |seen| (results(seen) > before).then_some(()));
}

#[test]
fn a_backup_joins_while_a_snapshot_is_taken() {
    let mut setup = Setup::of("shell");
    // The transfer takes a second or two, and digests detect every outdated page.
    setup.primary_options = ["--transfer-rate", "20", "--digest-interval", "50"].map(str::to_owned).into();
    let mut pair = Pair::start(&setup);
    let console = pair.console();
    // More data than fits in the sockets between the snapshot and its client.
    writes(&console, 20);
    pair.lose_backup();
    let (begins, begun) = channel();
    let (go_on, may_go_on) = channel::<()>();
    let address = pair.consoles[0].clone();
    let snapshot = thread::spawn(move || {
        let mut last = None;
        let taken = request::snapshot(&address, TIMEOUT, |frame, _| {
            if frame.kind == FrameKind::Chunk && last == Some(FrameKind::Transfer) {
                begins.send(()).expect("the test waits");
                may_go_on.recv().expect("the test says so");
            }
            last = Some(frame.kind);
            Ok(())
        });
        let runtime = Runtime::single_threaded().expect("a runtime");
        (runtime.block_on(taken).map(|answer| answer.accepted), last)
    });
    begun.recv_timeout(TIMEOUT).expect("the snapshot begins");
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !over.load(SeqCst) {
                writes(&console, 2);
            }
        });
        pair.joins_with(1, &[]);
        pair.says(0, "it copies memory", |status| status.transfer.filter(|transfer| transfer.copied_bytes > 0));
        go_on.send(()).expect("the snapshot waits");
        pair.waits_for(0, "protected");
        // Long enough for some digests.
        let before = results(&console.seen());
        console.sees("the guest goes on", |seen| (results(seen) > before + 50).then_some(()));
        over.store(true, SeqCst);
    });
    pair.waits_for(1, "following");
    let (accepted, last) = snapshot.join().expect("the snapshot's client does not panic");
    assert!(matches!((&accepted, last), (Ok(true), Some(FrameKind::Close))), "{accepted:?} {last:?}");
    let earlier = results(&console.seen());
    // The earlier client does not know the new backup.
    let console = pair.console();
    console.sees("the earlier results", |seen| (results(seen) >= earlier).then_some(()));
    pair.kill(0);
    writes(&console, 20);
    let text = console.seen().text();
    let wrong: Vec<&str> =
        text.lines().filter(|line| line.contains("words wrong") && !line.contains(" 0 words")).collect();
    assert!(wrong.is_empty(), "{wrong:?}");
    let said = pair.side(1).said();
    assert!(!said.iter().any(|line| line.contains("diverge")), "{said:?}");
}
