//! Tests the ends of a hung kernel in the README's cluster, where its VM has a backup, a volume and a machine log.

use serde_json::Value;
use support::computers::Computers;
use support::eventually;
use support::linux::{busybox_image, compiled_image};

#[test]
fn the_watchdog_and_forced_stops_keep_its_writes_and_never_bring_the_hang_back() {
    let directory = tempfile::tempdir_in(support::scratch()).unwrap();
    compiled_image(directory.path(), include_str!("../guests/programs/hang.c"));
    let scripts = [
        ("boot", "echo boot >>/data/history; exec busybox sleep 1d"),
        ("hang", "echo $1 >>/data/history; busybox sync; echo | /program hard $2"),
    ];
    let image = busybox_image(directory.path(), "root", &scripts);
    let computers = Computers::cluster(&["a", "b", "c"], 3);
    let ask = |command: &str| computers.start("a", &format!("lockstep {command} 2>/dev/null")).ends().ok();
    let has_history = |history: &str| {
        computers.prints("a", "lockstep exec vm busybox xargs -a /data/history echo all of", history);
        eventually("it is protected", || {
            let vm: Value = serde_json::from_str(&ask("vms --json")?).ok()?;
            (vm["condition"] == "protected").then_some(())
        });
    };
    let hangs = |mark: &str, watchdog_s: u32| {
        let mut exec = computers.start("a", &format!("lockstep exec vm sh /hang {mark} {watchdog_s}"));
        exec.line_with("it begins");
        exec
    };
    let protect = format!("lockstep protect vm --restart always -m 272 -v data:/data --root {image} -- sh /boot");
    computers.run("a", &protect);
    has_history("all of boot\n");

    let _exec = hangs("watchdog", 1);
    computers.prints("a", "lockstep events vm", "the guest ended with code 101");
    has_history("all of boot watchdog boot\n");

    let _exec = hangs("restart", 0);
    computers.run("a", "lockstep restart --grace 1s vm");
    has_history("all of boot watchdog boot restart boot\n");
    let events = computers.run("a", "lockstep events vm");
    assert!(!["took over", "restored", "lost"].iter().any(|word| events.contains(word)), "{events}");

    let _exec = hangs("rm", 0);
    computers.run("a", "lockstep rm --force vm");
    computers.run("a", &protect);
    has_history("all of boot watchdog boot restart boot rm boot\n");
}
