//! Tests that an arbiter outlasts a full disk, with its real database.

use std::process::Command;

use lockstep_arbiter::SharedValue;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_arbiter::zookeeper::value::Value;
use lockstep_testbed::ensemble::{Port, four_letters};
use lockstep_testbed::process::{Process, program};
use support::eventually;

#[test]
fn an_arbiter_waits_for_room_at_its_start_and_later() {
    let (directory, peer, client) = (tempfile::tempdir().unwrap(), Port::reserve().unwrap(), Port::reserve().unwrap());
    let script = r#"mount -t tmpfs -o size=8m tmpfs "$1"; head -c 8M /dev/zero >"$1/filler"
        exec "$0" arbiter --id 1 --peers "1=$2" --client "$3" --data "$1/arbiter""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", script]).arg(program()).arg(directory.path());
    command.args([peer.address(), client.address()]);
    let arbiter = Process::start("arbiter", command, None).unwrap();
    let filler = format!("/proc/{}/root{}/filler", arbiter.pid(), directory.path().display());
    let serves = || four_letters(&client.address(), "isro").map(|answer| answer == "rw");
    arbiter.hears("that it waits", |line| line.contains("No space left").then_some(())).unwrap();
    std::fs::remove_file(&filler).unwrap();

    let Ok(ArbiterUri::ZooKeeper(uri)) = format!("zk://{}", client.address()).parse() else { panic!() };
    let value = Value::at("/value".into(), Sessions::open(&uri).unwrap());
    eventually("it takes a write", || value.set(1, b"first").ok());
    std::fs::write(&filler, vec![0; 8 << 20]).unwrap_err();
    let large = vec![7; 900_000];
    value.set(2, &large).unwrap_err();
    let says_why = |line: &str| line.contains("its disk takes no writes") && line.contains("No space left");
    arbiter.hears("why", |line| says_why(line).then_some(())).unwrap();
    assert_eq!(serves(), Some(false));

    std::fs::remove_file(&filler).unwrap();
    assert!(eventually("it takes the write", || value.set(2, &large).ok()));
    assert_eq!(eventually("it answers", || value.read().ok()), Some((2, large)));
    assert!(!arbiter.has_ended());
}
