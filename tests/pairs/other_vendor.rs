//! Tests a pair of this host and an emulated one with AMD-V (`scripts/emulate`), under a client of redis-server.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, program};
use lockstep_testbed::site::{SERVER, Site, guests_address, net_option};
use nix::sys::signal::Signal;
use support::console::reports;
use support::linux::redis_image;
use support::{TIMEOUT, eventually};

const REAL: usize = 0;
const EMULATED: usize = 1;

struct Hosts {
    site: Site,
    files: tempfile::TempDir,
}

impl Hosts {
    fn address(host: usize) -> String {
        if host == REAL { guests_address(REAL) } else { "10.9.0.50".into() }
    }

    fn start(&self, host: usize, role: &str, options: &str) -> Process {
        let (address, arbiter, image) = (Self::address(host), Self::address(REAL), redis_image());
        let replica = format!(
            "{role} --name vm --host host{host} --insecure-plaintext --arbiter zk://{arbiter} \
             --channel {address}:7700 --root {image} {options}"
        );
        if host == REAL {
            return Process::lockstep(role, Some(&self.site.host(host)), words(&replica)).unwrap();
        }
        let script = format!(
            "tunctl -t tap0; brctl addbr br0; ip link set eth0 up; ip link set tap0 up
             brctl addif br0 eth0; brctl addif br0 tap0; ip address add {address}/24 dev br0; ip link set br0 up
             echo booted; lockstep {replica}"
        );
        let mut command = Command::new("sh");
        command
            .args([
                "-c",
                r#"exec "$0" "$@" >&2"#,
                concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/emulate"),
                "amd-v",
                &script,
                &image,
            ])
            .arg(program());
        command.env("EMULATE_TAP", "tap0").env("TMPDIR", self.files.path());
        let machine = Process::start("emulator", command, Some(&self.site.host(host))).unwrap();
        machine.hears("that it has booted", |line| line.contains("booted").then_some(())).unwrap();
        machine
    }
}

/// Boots the guest on `first`. Then each host fails once.
fn fails_over_both_ways(first: usize) {
    let hosts = Hosts { site: Site::new(2, 0).unwrap(), files: tempfile::tempdir().unwrap() };
    let (address, data) = (Hosts::address(REAL), hosts.files.path().join("arbiter"));
    let arbiter = format!("arbiter --insecure-plaintext --id 1 --peers 1={address}:2888 --data {}", data.display());
    let _arbiter = Process::lockstep("arbiter", Some(&hosts.site.host(REAL)), words(&arbiter)).unwrap();
    let guest = "--any-cpu --cpu x86-64-v3 --timeout 10000 -m 272 -- redis-server --protected-mode no";
    let mut primary = hosts.start(first, "primary", &format!("--net {} {guest}", net_option()));
    let connect =
        || hosts.site.client().within(|| TcpStream::connect_timeout(&SERVER, Duration::from_secs(5))).unwrap().ok();
    let (mut connection, mut numbers) = (None, 1..);
    let mut counts = || {
        let server = connection.get_or_insert_with(|| BufReader::new(eventually("the server", connect)));
        server.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
        for number in numbers.by_ref().take(100) {
            server.get_ref().write_all(b"INCR n\r\n").unwrap();
            assert_eq!(server.lines().next().unwrap().unwrap(), format!(":{number}"));
        }
    };
    for live in [first, 1 - first] {
        let backup =
            hosts.start(1 - live, "backup", &format!("--net tap=tap0 --primary {}:7700", Hosts::address(live)));
        let (real, state) = if live == REAL { (&primary, "protected") } else { (&backup, "following") };
        reports(real, state, |status| (status.state.as_str() == state).then_some(()));
        counts();
        if live == REAL {
            primary.kill()
        } else {
            hosts.site.host(EMULATED).signal(Signal::SIGKILL)
        }
        counts();
        assert!(!backup.said().concat().contains("diverged"), "{:?}", backup.said());
        primary = backup;
    }
    hosts.site.host(EMULATED).signal(Signal::SIGKILL);
}

#[test]
fn a_guest_of_this_host_moves_there_and_back() {
    fails_over_both_ways(REAL);
}

#[test]
fn a_guest_of_the_emulated_host_moves_here_and_back() {
    fails_over_both_ways(EMULATED);
}
