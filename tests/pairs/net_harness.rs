//! Tests the test code for networks. With a `redis-server` in the place of the guest, the recording clients get no
//! errors and their history is accepted. The tests detect a server that loses data, a reset connection, and two hosts
//! that send at the same time.

use std::panic::{AssertUnwindSafe, catch_unwind};

use lockstep_testbed::process::{Process, run};
use lockstep_testbed::site::{Cable, GUEST, MAC, SERVER, Site};
use support::net::capture::Capture;
use support::net::crowd::Crowd;
use support::net::{open, start};
use support::{Random, eventually, seed, within};

/// The panic message of a check that must fail.
#[track_caller]
fn refused(what: impl FnOnce()) -> String {
    let panic = catch_unwind(AssertUnwindSafe(what)).expect_err("it was not noticed");
    panic.downcast_ref::<String>().expect("a message with figures in it").clone()
}

/// A site where a host itself has the guest's addresses.
fn stand_in(side: usize) -> Site {
    let site = Site::new(2, 0).unwrap();
    let host = site.host(side);
    run(&format!("ip -n {host} link set bridge address {MAC}")).unwrap();
    run(&format!("ip -n {host} address add {GUEST}/24 dev bridge")).unwrap();
    site
}

fn server(site: &Site, side: usize) -> Process {
    let words = ["redis-server", "--bind", GUEST, "--save", "", "--daemonize", "no", "--protected-mode", "no"];
    start(&site.host(side), &words)
}

#[test]
fn a_right_server_is_accepted_and_the_cables_are_cables() {
    let mut random = Random::new(seed());
    let site = stand_in(0);
    let _server = server(&site, 0);
    let crowd = Crowd::gather(SERVER, &site.client(), 8, &mut random);
    let capture = Capture::on(&site, 2);
    crowd.goes_on(100);
    // No data passes a disconnected cable, and all data passes again afterwards.
    site.cut(Cable::Guests(0)).unwrap();
    let before = crowd.answers();
    crowd.work_for(std::time::Duration::from_millis(300));
    assert!(crowd.answers() <= before + 8, "answers through a pulled cable");
    let mended = std::time::Instant::now();
    site.mend(Cable::Guests(0)).unwrap();
    crowd.goes_on(30);
    let seen = crowd.finish();
    seen.is_linearizable();
    println!("{} calls, at most {} on a key", seen.calls, seen.longest());
    assert_eq!(seen.pauses(mended).len(), 8);
    let heard = capture.one_after_the_other();
    assert!(heard.len() >= seen.calls / 8 && heard.iter().all(|heard| heard.side == 0), "{} frames", heard.len());
}

#[test]
fn a_server_that_forgets_is_noticed() {
    let mut random = Random::new(seed());
    let site = stand_in(0);
    let _server = server(&site, 0);
    let crowd = Crowd::gather(SERVER, &site.client(), 8, &mut random);
    crowd.goes_on(100);
    let mut other = open(SERVER, &site.client()).expect("a connection");
    other.ask(&["FLUSHALL"]).expect("an answer");
    crowd.goes_on(100);
    let seen = crowd.finish();
    let said = refused(|| seen.is_linearizable());
    assert!(said.contains("no order explains"), "{said}");
}

#[test]
fn a_reset_is_noticed() {
    let mut random = Random::new(seed());
    let site = stand_in(0);
    let _server = server(&site, 0);
    let crowd = Crowd::gather(SERVER, &site.client(), 8, &mut random);
    crowd.goes_on(10);
    let mut other = open(SERVER, &site.client()).expect("a connection");
    other.ask(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]).expect("an answer");
    let said = refused(|| crowd.goes_on(10));
    assert!(said.contains("clients saw what they may not see"), "{said}");
}

#[test]
fn two_hosts_that_speak_are_noticed() {
    // Host b also has the guest's addresses and sends first. Then host a sends.
    let site = stand_in(0);
    let host = site.host(1);
    run(&format!("ip -n {host} link set bridge address {MAC}")).unwrap();
    run(&format!("ip -n {host} address add 10.9.0.3/24 dev bridge")).unwrap();
    let capture = Capture::on(&site, 2);
    let speak = |side: usize| {
        // Nobody has this address, so the host only sends an ARP request.
        within(Some(&site.host(side)), || {
            let socket = std::net::UdpSocket::bind("0.0.0.0:0").expect("a socket");
            socket.send_to(b"hello", "10.9.0.99:9").expect("it is sent, or waits for an answer");
        });
        eventually("it is heard", || (capture.count(side) > 0).then_some(()));
    };
    speak(1);
    speak(0);
    let said = refused(|| drop(capture.one_after_the_other()));
    assert!(said.contains("frames from a after the first one from b"), "{said}");
}
