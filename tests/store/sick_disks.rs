//! Tests that a storage node whose disk hangs, fails or is full leaves its chain, says why, and returns with its disk.
//! The guest's writes fail only when no copy has room.

use serde_json::{Value, json};
use support::computers::Computers;
use support::eventually;
use support::registry::{Image, Registry};

/// Waits until the volume has so many copies, and the nodes say this about their disks, in the order of their numbers.
#[track_caller]
fn becomes(computers: &Computers, copies: usize, disks: [&str; 3]) {
    let mut last = None;
    eventually(&format!("{copies} copies, and the disks {disks:?}"), || {
        let output = computers.start("a", "lockstep volume status data --json 2>/dev/null").ends().ok()?;
        let status: Value = serde_json::from_str(&output).expect("JSON");
        let members = status["volume"]["chain"]["members"].as_array()?;
        let disk = |number: u64| {
            let node = status["nodes"].as_array()?.iter().find(|node| node["node"] == number)?;
            node["disk"].as_str().map(str::to_owned)
        };
        let seen = (members.iter().filter(|member| member["complete"] == true).count(), [1, 2, 3].map(disk));
        if last.replace(seen.clone()).as_ref() != Some(&seen) {
            println!("{seen:?}");
        }
        (seen == (copies, disks.map(|disk| Some(disk.to_owned())))).then_some(())
    });
}

/// A command that writes a file of so many MiB in the guest, durably. Zeros would take no room.
fn write(file: &str, mib: u64) -> String {
    format!("timeout 120 lockstep exec db /bin/busybox dd if=/dev/urandom of=/data/{file} bs=1M count={mib} conv=fsync")
}

#[test]
fn a_guest_writes_while_any_copy_has_a_healthy_disk() {
    const HOSTS: [&str; 3] = ["a", "b", "c"];
    let registry = Registry::start();
    registry.push("sleeper:1", &Image::busybox(json!({ "Cmd": ["/bin/busybox", "sleep", "9999"] })));
    let mut computers = Computers::cluster(&HOSTS, 3);
    computers.reach_registry("a", &registry);
    computers.run("a", "lockstep protect db --primary a --backup b --memory 300 -v data:/data sleeper:1");
    becomes(&computers, 3, ["ok"; 3]);

    computers.hang_disk("c");
    computers.run("a", &write("hung", 1));
    becomes(&computers, 2, ["ok", "ok", "hung"]);
    computers.heal_disk("c");
    becomes(&computers, 3, ["ok"; 3]);

    // A node has set aside less than 256 MiB, and takes more in steps of 128 MiB.
    HOSTS.iter().for_each(|host| computers.leave_room(host, 100 << 20));
    computers.refuses("a", &write("all", 256), "No space left on device");
    becomes(&computers, 3, ["full"; 3]);
    ["a", "b"].iter().for_each(|host| computers.make_room(host));
    becomes(&computers, 2, ["ok", "ok", "full"]);
    computers.run("a", &write("two", 8));
    computers.make_room("c");
    becomes(&computers, 3, ["ok"; 3]);

    computers.fail_disk("c");
    computers.run("a", &write("failing", 1));
    becomes(&computers, 2, ["ok", "ok", "failing"]);
    let files = computers.run("a", "lockstep exec db /bin/busybox ls /data");
    assert_eq!(files.split_whitespace().collect::<Vec<_>>(), ["all", "failing", "hung", "two"]);
}

#[test]
fn volumes_that_have_filled_their_disk_together_can_be_emptied_also_after_a_boot() {
    let registry = Registry::start();
    registry.push("sleeper:1", &Image::busybox(json!({ "Cmd": ["/bin/busybox", "sleep", "9999"] })));
    let mut computers = Computers::cluster(&["a"], 1);
    computers.reach_registry("a", &registry);
    let exec = |vm: &str, script: &str| format!("lockstep exec {vm} /bin/busybox sh -ec 'cd /data; {script}'");
    for vm in ["one", "two"] {
        computers.run("a", &format!("lockstep protect {vm} --backups 0 --memory 300 -v {vm}:/data sleeper:1"));
        let files = "head -c 1048576 /dev/urandom >/tmp/part; echo kept | tee kept >small; touch big; sync";
        computers.run("a", &exec(vm, files));
    }
    computers.leave_room("a", 100 << 20);
    let fill = "while cat /tmp/part >>big && sync big; do :; done";
    for filling in ["one", "two"].map(|vm| computers.start("a", &exec(vm, fill))) {
        let said = filling.ends().unwrap();
        assert!(said.contains("No space left on device"), "{said}");
    }

    // A small deletion is durable, although it leaves the disk full.
    computers.run("a", &exec("one", "rm small; sync ."));
    computers.refuses("a", &exec("one", "echo more >more"), "No space left on device");
    computers.run("a", "lockstep stop --grace 0 one; lockstep start one");
    assert_eq!(computers.run("a", &exec("one", "ls; rm big; sync .")), "big\nkept\n");
    computers.run("a", &exec("two", ": >big; sync big"));
    for vm in ["one", "two"] {
        computers.prints("a", &exec(vm, "echo again >new; sync new; cat kept new"), "kept\nagain\n");
    }
    computers.run("a", "lockstep stop --grace 1 two");
}
