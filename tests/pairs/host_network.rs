//! Tests that guests and the network of their host do not disturb each other.

use std::process::Command;

use lockstep_agent::plug::{device_of, plug};
use lockstep_testbed::process::program;
use nix::sched::{CloneFlags, unshare};

/// Runs `test` in a thread with a network of its own, which the processes that it starts share.
fn in_new_network(test: fn()) {
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET).expect("root");
        test();
    });
    thread.join().unwrap();
}

#[track_caller]
fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).env("LOCKSTEP", program()).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_bridge_keeps_the_mac_address_of_its_uplink() {
    in_new_network(|| {
        let uplink = "fc:ff:ff:ff:ff:ff";
        shell(&format!("ip link add br0 type bridge; ip link add uplink address {uplink} master br0 type veth"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for vm in ["one", "two", "three"] {
            runtime.block_on(plug(&device_of("host", vm), "br0")).unwrap();
        }
        let bridge = shell("ip link show br0");
        assert!(bridge.contains(uplink), "{bridge}");
    });
}

#[test]
fn doctor_names_a_firewall_like_dockers_until_it_admits_guests() {
    in_new_network(|| {
        // Without a back end, it skips its trials.
        let doctor = "LOCKSTEP_BACKEND=none $LOCKSTEP doctor | sed -n /firewall/p";
        assert_eq!(shell(doctor), "");
        shell("iptables -P FORWARD DROP; iptables -A FORWARD -i docker0 -o docker0 -j ACCEPT");
        assert!(shell(doctor).starts_with("warning"));
        shell("iptables -I FORWARD -i br0 -o br0 -j ACCEPT; iptables -I FORWARD -o ls+ -j ACCEPT");
        let finding = shell(doctor);
        assert!(finding.starts_with("ok") && finding.ends_with("rules for routed guests, br0\n"), "{finding}");
    });
}
