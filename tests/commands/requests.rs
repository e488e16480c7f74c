//! Tests the short ways of a request on the primary's host: a port's mailbox, and answers that are read together.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::Value;
use support::computers::Computers;
use support::linux::busybox_image;
use support::{TIMEOUT, eventually};

/// Lone requests, some of which are too long for a mailbox.
fn echoes(connection: &mut TcpStream) {
    for number in 0..300_u32 {
        let length = if number % 50 == 49 { 20_000 } else { 1 + number };
        let request = Vec::from_iter((0..length).flat_map(|word| (word ^ number).to_le_bytes()));
        let mut answer = vec![0; request.len()];
        connection.write_all(&request).unwrap();
        connection.read_exact(&mut answer).unwrap();
        assert!(answer == request, "answer {number} is wrong");
    }
}

#[test]
fn a_connection_through_a_mailbox_outlives_a_switch_and_the_primarys_process() {
    let directory = tempfile::tempdir_in(support::scratch()).unwrap();
    let image = busybox_image(directory.path(), "root", &[("boot", "exec busybox nc -ll -p 7 -e busybox cat")]);
    let computers = Computers::cluster(&["a", "b", "c"], 3);
    let runs_on = |host: &str| {
        eventually(&format!("it is protected on {host}"), || {
            let vm = computers.start("a", "lockstep vms --json 2>/dev/null").ends().ok()?;
            let vm: Value = serde_json::from_str(&vm).ok()?;
            (vm["condition"] == "protected" && vm["runs_on"] == host).then_some(())
        });
    };
    computers
        .run("a", &format!("lockstep protect vm --primary a --backup b -m 272 -p 7000:7 --root {image} -- sh /boot"));
    runs_on("a");
    let connect = |host| {
        eventually("it listens", || {
            let mut connection = computers.within(host, || TcpStream::connect("127.0.0.1:7000")).ok()?;
            connection.set_read_timeout(Some(TIMEOUT)).and(connection.set_nodelay(true)).unwrap();
            connection.write_all(b"?").and_then(|()| connection.read_exact(&mut [0])).ok().map(|()| connection)
        })
    };
    let mut connections = ["a", "b"].map(connect);
    connections.iter_mut().for_each(echoes);
    let sharers = "echo $(grep -l lockstep-mailbox /proc/[0-9]*/maps | wc -l) processes";
    computers.prints("a", sharers, "2 processes");
    computers.prints("c", sharers, "0 processes");

    computers.run("a", "lockstep switch vm");
    connections.iter_mut().for_each(echoes);
    runs_on("b");
    computers.run(
        "b",
        "kill -KILL $(grep -l lockstep-mailbox /proc/[0-9]*/maps | cut -d / -f 3 | while read -r process; do
        grep -q forward /proc/$process/cmdline || echo $process; done)",
    );
    connections.iter_mut().for_each(echoes);
    runs_on("a");
}
