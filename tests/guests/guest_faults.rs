//! Tests that a faulty guest does not affect its host.
//!
//! The guest gets the same answers as from real hardware, or it is stopped with the right reason. The host process
//! still answers requests and ends when it is told to. A replay of the recording ends at the same point.

use std::path::Path;
use std::time::Duration;

use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::GuestState;
use lockstep_machine::log::entry::Body;
use lockstep_machine::machine::interface::{EndReason, Halt};
use lockstep_machine::machine::snapshot::Boot;
use lockstep_os::task::Runtime;
use support::console::Console;
use support::recording::image::image;
use support::recording::machine::{Ran, Recording, boot, boot_image, read_log, record, replay};
use support::recording::process::{lockstep, path, start, text};
use support::{TIMEOUT, eventually, recording};

/// Records and replays a guest, and checks that both executions are equal.
fn record_and_replay(boot: &Boot, file: &Path, deadline: Duration) -> Ran {
    let how = Recording { digest_every: Duration::from_millis(5), deadline, ..Recording::default() };
    let recorded = record(boot, file, how);
    let replayed = replay(file);
    assert!(replayed.complete, "{recorded:?}\n{replayed:?}");
    assert_eq!(recorded.screen, replayed.screen);
    match (&recorded.end, &replayed.end) {
        (Ok(recorded_end), Ok(replayed_end)) => {
            assert_eq!(recorded_end, replayed_end);
            assert_eq!(recorded.at, replayed.at);
        }
        // The guest was given up between two execution points, so the log ends earlier.
        (Err(Halt::Requested(_)), Err(Halt::EndOfLog(at))) => assert!(*at <= recorded.at, "{recorded:?} {replayed:?}"),
        ends => panic!("{ends:?}"),
    }
    recorded
}

/// The expected end of an image.
enum Expected {
    Ends(EndReason),
    /// The end depends on the kind of KVM, but it is an error.
    EndsSomehow,
    /// The same, or the guest is given up because KVM repeats one instruction forever (AMD-V).
    EndsOrGivenUp,
    /// It runs until it is asked to stop, and stops at an execution point.
    Stops,
}

#[test]
fn foreign_images_that_misbehave() {
    use Expected::{Ends, EndsOrGivenUp, EndsSomehow, Stops};
    let exit = |code| Ends(EndReason::Exit(code));
    let images: [(&str, &[u8], Expected); 19] = [
        ("cli; hlt", &[0xfa, 0xf4], Ends(EndReason::HaltedForever)),
        ("ud2 without an interrupt table", &[0x0f, 0x0b], Ends(EndReason::TripleFault)),
        ("rdmsr of the time-stamp counter", &[0xb9, 0x10, 0, 0, 0, 0x0f, 0x32], Ends(EndReason::TripleFault)),
        ("wrmsr of the local APIC's base", &[0xb9, 0x1b, 0, 0, 0, 0x0f, 0x30], Ends(EndReason::TripleFault)),
        ("in al, 0x80", &[0xe4, 0x80, 0xe6, 0xf4], exit(0xff)),
        ("in eax, 0x80; its highest byte", &[0xe5, 0x80, 0xc1, 0xe8, 24, 0xe6, 0xf4], exit(0xff)),
        ("mov eax, [0xc0000000]", &[0xa1, 0, 0, 0, 0xc0, 0xe6, 0xf4], exit(0xff)),
        ("a read that begins below the paravirtual page", &[0xa1, 0xfe, 0xff, 0xff, 0xcf, 0xe6, 0xf4], exit(0xff)),
        // movs dword [0xd0000008], 0x1000: half a register
        (
            "half of the safepoint page's address",
            &[0xc7, 5, 8, 0, 0, 0xd0, 0, 0x10, 0, 0, 0xb0, 7, 0xe6, 0xf4],
            exit(7),
        ),
        ("a doorbell without a safepoint page", &[0xc7, 5, 0, 0, 0, 0xd0, 1, 0, 0, 0, 0xb0, 8, 0xe6, 0xf4], exit(8)),
        // edi = 2 MiB, ecx = 4096, dx = 0x80: rep insb, then the last byte read
        (
            "rep insb from nobody",
            &[
                0xbf, 0, 0, 0x20, 0, 0xb9, 0, 0x10, 0, 0, 0x66, 0xba, 0x80, 0, 0xfc, 0xf3, 0x6c, 0xa0, 0xff, 0x0f,
                0x20, 0, 0xe6, 0xf4,
            ],
            exit(0xff),
        ),
        // esi = 2 MiB, ecx = 4096, dx = COM1: rep outsb
        (
            "rep outsb to the console, never asking",
            &[0xbe, 0, 0, 0x20, 0, 0xb9, 0, 0x10, 0, 0, 0x66, 0xba, 0xf8, 3, 0xfc, 0xf3, 0x6e, 0xb0, 5, 0xe6, 0xf4],
            exit(5),
        ),
        // edi = 2 bytes below the end of the 32 MiB, ecx = 8: rep stosb
        (
            "rep stosb across the end of memory",
            &[0xbf, 0xfe, 0xff, 0xff, 1, 0xb9, 8, 0, 0, 0, 0xfc, 0xf3, 0xaa, 0xb0, 6, 0xe6, 0xf4],
            exit(6),
        ),
        ("a jump to where no memory is", &[0xb8, 0, 0, 0, 0xc0, 0xff, 0xe0], EndsSomehow),
        // cr3 = 0xf0000000, paging on
        (
            "page tables where no memory is",
            &[0xb8, 0, 0, 0, 0xf0, 0x0f, 0x22, 0xd8, 0x0f, 0x20, 0xc0, 0x0d, 0, 0, 0, 0x80, 0x0f, 0x22, 0xc0],
            EndsOrGivenUp,
        ),
        ("jmp $", &[0xeb, 0xfe], Stops),
        ("sti; jmp $", &[0xfb, 0xeb, 0xfe], Stops),
        ("sti; hlt without a timer", &[0xfb, 0xf4], Stops),
        ("doorbells for ever", &[0xc7, 5, 0, 0, 0, 0xd0, 1, 0, 0, 0, 0xeb, 0xf4], Stops),
    ];
    let directory = tempfile::tempdir().expect("a directory");
    for (what, code, expected) in images {
        let file = directory.path().join("image.log");
        let deadline = match expected {
            Stops | EndsOrGivenUp => Duration::from_millis(300),
            Ends(_) | EndsSomehow => recording::machine::DEADLINE,
        };
        let ran = record_and_replay(&boot_image(image(code), ""), &file, deadline);
        match (&expected, &ran.end) {
            (Ends(wanted), Ok(end)) => assert_eq!(wanted, end, "{what}"),
            (EndsSomehow | EndsOrGivenUp, Ok(EndReason::TripleFault | EndReason::CannotExecute(_))) => {}
            (Stops, Ok(EndReason::Stopped)) => {}
            (EndsOrGivenUp, Ok(EndReason::Stopped) | Err(Halt::Requested(_))) => {}
            (_, end) => panic!("{what}: {end:?}"),
        }
        if what.starts_with("rep outsb") {
            assert_eq!(ran.screen.len(), 4096, "{what}");
        }
    }
}

/// Faults of the built-in guest: its output, and how it ends.
#[test]
fn the_built_in_guest_in_trouble() {
    let crash = |how: &str, end, says| (format!("probe-crash {how}"), end, says);
    let exception = |vector: u8| EndReason::Exit(0x60 + vector);
    let guests = [
        crash("triple", EndReason::TripleFault, ""),
        crash("hlt", EndReason::HaltedForever, ""),
        crash("ud", exception(6), "guest exception: vector 0000000000000006"),
        crash("null", exception(14), "cr2 0000000000000000"),
        crash("io", exception(13), "guest exception: vector 000000000000000d"),
        crash("stack", exception(14), "guest exception: vector 000000000000000e"),
        ("probe-unclaimed".into(), EndReason::Exit(0), "address 0xc0000000: 0xffffffffffffffff"),
        ("probe-unclaimed".into(), EndReason::Exit(0), "still here"),
        ("probe-pv".into(), EndReason::Exit(0), "identity still right: true"),
        ("probe-pv".into(), EndReason::Exit(0), "still here"),
        ("probe-backwards".into(), EndReason::SafepointsWentBack, "count at"),
        ("no-such-application".into(), EndReason::Exit(2), "no application `no-such-application`"),
    ];
    let directory = tempfile::tempdir().expect("a directory");
    for (command_line, end, says) in guests {
        let file = directory.path().join("guest.log");
        let ran = record_and_replay(&boot(&command_line), &file, recording::machine::DEADLINE);
        assert_eq!(ran.end.expect("an end"), end, "{command_line}\n{}", ran.screen);
        assert!(ran.screen.contains(says), "{command_line}\n{}", ran.screen);
    }
}

#[test]
fn a_guest_that_loops_for_ever_is_preempted_and_stops() {
    let directory = tempfile::tempdir().expect("a directory");
    for guest in ["probe-spin", "probe-spin0"] {
        let file = directory.path().join(format!("{guest}.log"));
        let recorder = start(&["record", "--detached", "--log", path(&file), "--guest", guest, "--", "hz=1000"]);
        let address = recorder.control().unwrap();
        Console::attach(std::slice::from_ref(&address), None).shows("spinning at ring");
        lockstep(&["stop", "--grace", "0", &address]);
        recorder.output().unwrap();
        let (_, entries) = read_log(&file);
        assert!(matches!(entries.last().expect("entries").body, Body::End(EndReason::Stopped)), "{entries:?}");
        assert!(text(&lockstep(&["replay", path(&file)])).contains("stdout: equivalent"));
    }
}

/// The previous machine cannot preempt. The guest's status is still available, it can be given up, and the log replays
/// as far as it goes.
#[test]
fn a_guest_that_loops_for_ever_on_the_previous_machine_holds_up_nobody() {
    let directory = tempfile::tempdir().expect("a directory");
    let runtime = Runtime::single_threaded().expect("a runtime");
    for guest in ["probe-spin", "probe-spin0"] {
        let file = directory.path().join(format!("{guest}.log"));
        let record = ["record", "--previous-machine", "--detached", "--log", path(&file)];
        let recorder = start(&[&record[..], &["--guest", guest, "--", "hz=1000"]].concat());
        let address = recorder.control().unwrap();

        // The guest is in its loop when its last output is there and its execution point no longer changes.
        let mut before = None;
        eventually("the guest to spin", || {
            let status = runtime.block_on(request::status(&address, TIMEOUT)).expect("a status");
            assert!(matches!(status.guest, GuestState::Starting | GuestState::Running), "{status:?}");
            let now = (status.instant_exits, status.instant_polls, status.uptime_ms / 300);
            let still = before.is_some_and(|(exits, polls, at)| (exits, polls) == (now.0, now.1) && at + 2 < now.2);
            if before.is_none_or(|(exits, polls, _)| (exits, polls) != (now.0, now.1)) {
                before = Some(now);
            }
            (still && status.console.produced_bytes > 0).then_some(())
        });
        lockstep(&["stop", "--grace", "0", &address]);
        let output = recorder.output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{}", text(&output));

        let (_, entries) = read_log(&file);
        assert!(matches!(entries.last().expect("entries").body, Body::Output { .. } | Body::Tick), "{entries:?}");
        let output = lockstep(&["replay", "--show", path(&file)]);
        assert!(output.status.success(), "{}", text(&output));
        let told = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(told.contains("spinning at ring") && told.contains("equivalent, "), "{}", text(&output));
        assert!(told.contains("the recording was stopped before the guest ended"), "{}", text(&output));
    }
}
