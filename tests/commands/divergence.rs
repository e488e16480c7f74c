//! Tests a cluster whose guest cannot be replayed, although its kernel does not know that.

use serde_json::Value;
use support::computers::Computers;
use support::eventually;
use support::linux::{UNREPLAYABLE, chain_length, compiled_image};

const HOSTS: [&str; 3] = ["a", "b", "c"];

#[test]
fn it_survives_a_power_failure_after_its_divergence_and_restarts_if_none_was_noticed() {
    let directory = tempfile::tempdir_in(support::scratch()).unwrap();
    let image = compiled_image(directory.path(), UNREPLAYABLE);
    let computers = Computers::cluster(&["a", "b", "c", "you"], 3);
    let ask = |command: &str| computers.start("you", &format!("lockstep {command} 2>/dev/null")).ends().ok();
    let vm = |name: &str| {
        let vms = ask("vms --json")?;
        vms.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).find(|vm| vm["name"] == name)
    };
    let goes_on = || {
        let before = eventually("its output", || ask("logs noticed").map(|output| chain_length(&output)));
        eventually("more output", || (chain_length(&ask("logs noticed")?) > before + 10).then_some(()));
    };
    // The first command may end before the guest has started its program.
    computers.run("you", &format!("lockstep protect at-once -m 272 --root {image} -- /program at-once 0"));
    if support::linux::is_software() {
        computers.prints("you", "lockstep vms", "at-once: it runs in safe mode");
    }
    let said = computers.run("you", "lockstep protect at-once");
    let warnings = said.matches("warning: `at-once` runs in safe mode, which is slower: program[1] ").count();
    assert_eq!(warnings, usize::from(support::linux::is_software()), "{said}");
    computers.run("you", "lockstep stop --grace 0 at-once");
    for options in ["noticed --compose-service shop/web", "unnoticed --backups 0 --restart always"] {
        computers.run("you", &format!("lockstep protect {options} -m 272 --root {image} -- /program later 0"));
    }
    let divergences = || Some(ask("events noticed")?.matches(": program[1] ").count());
    let generation = eventually("it is protected again", || {
        let vm = vm("noticed").filter(|_| divergences() == Some(1))?;
        vm["generation"].as_u64().filter(|&generation| vm["condition"] == "protected" && generation > 1)
    });
    goes_on();
    assert_eq!(vm("noticed").unwrap()["generation"], generation, "no other standby was needed");
    for command in ["vms", "compose -p shop ps"] {
        let shown = computers.run("you", &format!("lockstep {command}"));
        let cause = "noticed: it runs in safe mode, which is slower: a standby has diverged (program[1] ";
        assert!(shown.contains(cause) && shown.contains("lockstep restart noticed"), "{shown}");
    }

    computers.crash_together(&HOSTS);
    for booting in HOSTS.map(|host| computers.start(host, "true")) {
        booting.ends().unwrap();
    }
    for (name, restarts) in [("noticed", 0), ("unnoticed", 1)] {
        let runs = |vm: &Value| vm["generation"].as_u64() > Some(generation.min(1)) && vm["runs_on"].is_string();
        let vm =
            eventually("it runs again", || vm(name).filter(runs).filter(|vm| vm["placement"]["restore"].is_null()));
        assert_eq!(vm["placement"]["restarts"].as_u64().unwrap_or(0), restarts, "{vm}");
    }
    goes_on();
}

#[test]
fn a_restore_that_diverges_among_unequal_hosts_tries_each_and_offers_a_boot() {
    let directory = tempfile::tempdir_in(support::scratch()).unwrap();
    let image = compiled_image(directory.path(), UNREPLAYABLE);
    let computers = Computers::cluster(&HOSTS, 3);
    computers.run(
        "a",
        &format!("lockstep protect vm --backups 0 --restart always -m 272 --root {image} -- /program later 0"),
    );
    eventually("its output", || (chain_length(&computers.run("a", "lockstep logs vm 2>/dev/null")) > 9).then_some(()));
    computers.run("b", "echo 1 >/etc/cpu-model; sync -f /etc");
    computers.run("c", "echo 2 >/etc/cpu-model; sync -f /etc");
    computers.crash_together(&HOSTS);
    for booting in HOSTS.map(|host| computers.start(host, "true")) {
        booting.ends().unwrap();
    }
    computers.prints("a", "lockstep vms", "no host can restore it from its log: a: its log has diverged");
    computers.prints("a", "lockstep vms", "from its volumes instead: lockstep protect vm --boot-anew");
    assert!(computers.run("a", "lockstep protect vm --boot-anew").contains("runs on"));
}
