//! Tests the network of Linux programs from outside. `guest/inet/tests` tests the stack on simulated networks, and
//! `calls/` its system calls.

use std::fs;
use std::process::{Command, Stdio};

use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::{GUEST, Namespace, Site, guests_address, net_option};

const EXCHANGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guests/programs/exchanges.py");
const PYTHON: &str = "/usr/bin/python3";

/// The standard output and the standard error of a command that succeeds.
fn output(mut command: Command, namespace: &Namespace) -> (String, String) {
    process::confine(&mut command, Some(namespace)).unwrap();
    let output = command.stdin(Stdio::null()).output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(output.status.success(), "{command:?}: {}\n{out}\n{err}", output.status);
    (out, err)
}

#[test]
fn packets_get_the_answers_that_linux_gives() {
    let (site, directory) = (Site::new(2, 0).unwrap(), tempfile::tempdir().unwrap());
    let mut guest = process::lockstep(["run", "--net", &net_option(), "--", PYTHON, EXCHANGES, "serve"]);
    guest.current_dir(directory.path());
    let mut linux = Command::new(PYTHON);
    linux.args([EXCHANGES, "serve"]);
    let [guest, linux] = [(guest, 0, GUEST.into()), (linux, 1, guests_address(1))].map(|(server, host, address)| {
        let server = Process::start("server", server, Some(&site.host(host))).unwrap();
        server.hears("that it listens", |line| line.contains("listening").then_some(())).unwrap();
        let mut peer = Command::new(PYTHON);
        peer.args([EXCHANGES, "play", "guests", &address]);
        output(peer, &site.client()).0
    });
    assert!(guest == linux, "the guest:\n{guest}\nLinux:\n{linux}");
    assert!(guest.ends_with("the same data: True\n"), "{guest}");
}

/// Runs a script of busybox in a guest with these settings of its card.
fn busybox(site: &Site, settings: &str, script: &str) -> (String, String) {
    let directory = tempfile::tempdir().unwrap();
    let mut guest =
        process::lockstep(["run", "--net", &format!("tap=tap0{settings}"), "--", "busybox", "sh", "-c", script]);
    guest.current_dir(directory.path());
    output(guest, &site.host(0))
}

#[test]
fn a_program_starts_with_the_address_and_the_name_servers_of_its_lease() {
    let (site, directory) = (Site::new(1, 0).unwrap(), tempfile::tempdir().unwrap());
    let options = "option subnet 255.255.255.0\noption router 10.9.0.1\noption dns 10.9.0.53\noption domain lan";
    let settings = format!("interface guests\nstart 10.9.0.40\nend 10.9.0.40\nlease_file leases\n{options}\n");
    fs::write(directory.path().join("settings"), settings).unwrap();
    let mut server = Command::new("busybox");
    server.args(["udhcpd", "-f", "-a", "1", "settings"]).current_dir(directory.path());
    let _server = Process::start("udhcpd", server, Some(&site.client())).unwrap();
    let script =
        "cat /etc/resolv.conf; ip route; ping -c 1 10.9.0.1 | grep -o '1 packets received'; hostname -i >/dev/null";
    let routes = "default via 10.9.0.1 dev eth0 \n10.9.0.0/24 dev eth0 scope link  src 10.9.0.40 \n";
    assert_eq!(busybox(&site, "", script).0, format!("nameserver 10.9.0.53\nsearch lan\n{routes}1 packets received\n"));
    let (named, _) = busybox(&site, ",dns=10.9.0.54,dns=fd00::54", "cat /etc/resolv.conf");
    assert_eq!(named, "nameserver 10.9.0.54\nnameserver fd00::54\n");
}

#[test]
fn a_program_starts_without_a_dhcp_server_and_its_user_is_told() {
    let (out, err) = busybox(&Site::new(1, 0).unwrap(), "", "echo started");
    assert_eq!(out, "started\n");
    assert!(err.contains("no DHCP server has answered in 5 s"), "{err}");
}

#[test]
fn the_host_name_is_added_to_the_names_of_the_image() {
    let (site, directory) = (Site::new(1, 0).unwrap(), tempfile::tempdir().unwrap());
    let (root, image) = (directory.path().join("root"), directory.path().join("root.img"));
    fs::create_dir_all(root.join("etc")).unwrap();
    fs::copy("/bin/busybox", root.join("cat")).unwrap();
    let known = "127.0.0.1 localhost\n10.9.0.7 database # not lockstep";
    fs::write(root.join("etc/hosts"), known).unwrap();
    assert!(process::lockstep(["image", "make"]).args([&image, &root]).status().unwrap().success());
    let mut guest = process::lockstep(["run", "--net", &net_option(), "--root"]);
    guest.arg(image).args(["--", "/cat", "/etc/hosts"]);
    assert_eq!(output(guest, &site.host(0)).0, format!("{known}\n{GUEST}\tlockstep\n"));
}

#[test]
fn interfaces_and_counters_are_shown_as_on_linux() {
    let (site, directory) = (Site::new(0, 0).unwrap(), tempfile::tempdir().unwrap());
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guests/programs/counters.py");
    let mut guest = process::lockstep(["run", "--", PYTHON, program]);
    guest.current_dir(directory.path());
    let mut linux = Command::new("unshare");
    let script = r#"mount -t sysfs sysfs /sys && ip link set lo up && exec "$0" "$1""#;
    linux.args(["--net", "--mount", "sh", "-c", script, PYTHON, program]);
    let [guest, linux] = [guest, linux].map(|command| output(command, &site.client()).0);
    assert!(guest == linux, "the guest:\n{guest}\nLinux:\n{linux}");
}

#[test]
fn the_card_has_its_files_and_its_packets_are_counted() {
    let script = "ping -c 1 -s 2000 10.9.0.1 >/dev/null; ping -c 1 ::1 >/dev/null
        cd /sys/class/net; echo * $(cd eth0; cat address mtu operstate ifindex flags)
        cd /proc/sys/net/ipv4/conf; echo *
        cd /proc/net; sed -n 2p snmp | cut -d ' ' -f 15-; echo $(grep InEcho snmp6)";
    let (out, _) = busybox(&Site::new(1, 0).unwrap(), ",ip=10.9.0.2/24,mac=02:00:00:00:00:2a", script);
    let expected = [
        "eth0 lo 02:00:00:00:00:2a 1500 up 2 0x1003",
        "all default eth0 lo",
        // Two fragments have made one packet, and one packet two fragments.
        "2 1 0 1 0 2",
        "Icmp6InEchos 1 Icmp6InEchoReplies 1",
    ];
    assert_eq!(Vec::from_iter(out.lines()), expected);
}
