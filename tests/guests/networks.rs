//! Tests networks between the VMs of `run`, and the addresses of clients, on one host.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::Site;
use nix::sys::signal::Signal;
use support::linux::{busybox_image, compiled_image};
use support::offline::go_offline;

use crate::containers::{failed, succeeded};

fn lockstep(home: &Path, words: &str) -> Command {
    let mut command = process::lockstep(words.split(' '));
    command.env("XDG_DATA_HOME", home);
    command
}

#[test]
fn vms_reach_those_of_their_own_networks_by_name() {
    go_offline();
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let image = busybox_image(home, "root", &[]);
    let vm = |name: &str, options: &str, script: &str| {
        let name = format!("{name}-{}", std::process::id());
        let mut command = lockstep(home, &format!("run --name {name} {options} -m 272 --root {image} -- /bin/sh -c"));
        command.arg(script);
        Process::start(&name, command, None).unwrap()
    };
    let network = |words: &str| lockstep(home, &format!("network --local {words}")).output().unwrap();
    failed(vm("db", "--network back", "").output().unwrap(), "there is no network `back`");
    for name in ["back", "front"] {
        succeeded(network(&format!("create {name}")));
    }
    failed(network("create back"), "already");

    let server = "echo ready >&2; nc -ll -p 7000 -e /bin/sh -c 'head -c 300000 | md5sum'";
    let db = vm("db", "--network back --network-alias sql", server);
    db.hears("that it listens", |line| (line.trim() == "ready").then_some(())).unwrap();
    let listed = succeeded(network("list --json")).0;
    let listed: serde_json::Value = serde_json::from_str(listed.lines().next().unwrap()).unwrap();
    let address = listed["members"][0]["address"].as_str().unwrap();
    failed(network("remove back"), "in use by `db-");

    let client = "yes | head -c 300000 >/tmp/sent; md5sum </tmp/sent; until nc sql 7000 </tmp/sent; do :; done";
    let (sums, _) = succeeded(vm("web", "--network front --network back", client).output().unwrap());
    assert!(sums.lines().count() == 2 && sums.lines().next() == sums.lines().last(), "{sums}");
    // The last one claims to be a member.
    let stranger = format!("! nc -w 1 {address} 7000 </dev/null");
    for options in ["--network front", "--net user", "--net user,member=198.18.200.1,network=back"] {
        succeeded(vm("stranger", options, &stranger).output().unwrap());
    }
}

/// Without an argument, an echo server. Otherwise its client, with an idle connection and an impatient one.
const ECHO: &str = r#"
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <unistd.h>
static char byte;
static int asks(int s) { return write(s, &byte, 1) == 1 && read(s, &byte, 1) == 1; }
int main(int count, char **words) {
    struct sockaddr_in at = {AF_INET, htons(7000), {count > 1 ? inet_addr(words[1]) : 0}};
    int idle = socket(AF_INET, SOCK_STREAM, 0), busy = socket(AF_INET, SOCK_STREAM, 0);
    if (count == 1) {
        if (bind(idle, (void *)&at, sizeof at) || listen(idle, 2)) return 1;
        fputs("listening\n", stderr);
        do busy = accept(idle, 0, 0); while (fork());
        while (read(busy, &byte, 1) == 1 && write(busy, &byte, 1) == 1) {}
        return 0;
    }
    if (connect(idle, (void *)&at, sizeof at) || connect(busy, (void *)&at, sizeof at) || !asks(idle)) return 1;
    setsockopt(busy, SOL_TCP, TCP_USER_TIMEOUT, &(int){100}, sizeof(int));
    fputs("connected\n", stderr);
    while (asks(busy)) usleep(20000);
    if (errno != ETIMEDOUT) return 2;
    fputs("timed out\n", stderr);
    if (!asks(idle)) return 3;
    fputs("answered\n", stderr);
    return read(idle, &byte, 1) == -1 && errno == ECONNRESET ? 0 : 4;
}"#;

#[test]
fn a_neighbours_end_resets_its_connections_and_its_silence_does_not() {
    go_offline();
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let image = compiled_image(home, ECHO);
    let vm = |name: &str, argument: &str| {
        let name = format!("{name}-{}", std::process::id());
        let words = format!("run --name {name} --network app -m 272 --root {image} -- /program{argument}");
        Process::start(&name, lockstep(home, &words), None).unwrap()
    };
    let says = |vm: &Process, text: &str| vm.hears(text, |line| (line.trim() == text).then_some(())).unwrap();
    let network = |words: &str| succeeded(lockstep(home, &format!("network --local {words}")).output().unwrap()).0;
    network("create app");
    let mut server = vm("echo", "");
    says(&server, "listening");
    let listed: serde_json::Value = serde_json::from_str(&network("list --json")).unwrap();
    let client = vm("client", &format!(" {}", listed["members"][0]["address"].as_str().unwrap()));
    says(&client, "connected");
    server.signal(Signal::SIGSTOP);
    says(&client, "timed out");
    server.signal(Signal::SIGCONT);
    says(&client, "answered");
    server.kill();
    client.succeeds().unwrap();
}

#[test]
fn a_program_sees_its_real_clients_if_it_asks_for_that() {
    let (home, site) = (tempfile::tempdir().unwrap(), Site::new(1, 0).unwrap());
    let (image, host) = (busybox_image(home.path(), "root", &[]), site.host(0));
    let add = Process::start(
        "ip",
        {
            let mut ip = Command::new("ip");
            ip.args("address add 192.0.2.7 dev lo".split(' '));
            ip
        },
        Some(&host),
    );
    add.and_then(Process::succeeds).unwrap();
    let script = r#"mkdir /tmp/cgi-bin; cd /tmp; printf '#!/bin/sh\necho; echo $REMOTE_ADDR' >cgi-bin/who; chmod +x cgi-bin/who
                    exec busybox httpd -f"#;
    for (option, outside) in [("--client-addresses ", "192.0.2.7"), ("", "198.19.")] {
        let mut command = lockstep(home.path(), &format!("run {option}-p 8080:80 -m 272 --root {image} -- /bin/sh -c"));
        command.arg(script);
        let _vm = Process::start("server", command, Some(&host)).unwrap();
        for (at, seen) in [("192.0.2.7", outside), ("127.0.0.1", "198.19.")] {
            let ask = || {
                let (mut connection, mut answer) = (TcpStream::connect((at, 8080)).ok()?, String::new());
                connection.write_all(b"GET /cgi-bin/who HTTP/1.0\r\n\r\n").ok()?;
                connection.read_to_string(&mut answer).ok().filter(|length| *length > 0).map(|_| answer)
            };
            let answer = support::eventually("an answer", || support::within(Some(&host), ask));
            assert!(answer.contains(seen), "{option}at {at}: {answer}");
        }
    }
}
