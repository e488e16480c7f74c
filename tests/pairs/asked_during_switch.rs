//! Tests requests of an operator during a switch: each accepted request is carried out, and the operator who asked for
//! the switch gets an answer even if another one asks for a switch at the same time.

use std::thread;

use lockstep_hypervisor::console_port::wire::{Answer, Command};
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::GuestState;
use lockstep_os::task::Runtime;
use support::account::Account;
use support::pair::{Pair, Setup};
use support::{TIMEOUT, eventually};

fn ask(address: &str, command: Command) -> Answer {
    let runtime = Runtime::single_threaded().expect("a runtime");
    runtime.block_on(request::command(address, command, TIMEOUT)).expect("the host answers")
}

/// Switches the machine to the second host, and calls `meanwhile` while the machine is stopped for the transfer.
fn during_switch(pair: &Pair, meanwhile: impl FnOnce()) {
    // The old primary waits for acknowledgements before it hands over.
    pair.relay().rule(|rules| rules.withhold_acks = true);
    thread::scope(|scope| {
        let switch = scope.spawn(|| ask(&pair.consoles[0], Command::Switch));
        eventually("the guest pauses for the switch", || pair.relay().account(Account::has_switch).then_some(()));
        meanwhile();
        pair.relay().rule(|rules| rules.withhold_acks = false);
        let answer = switch.join().expect("the one who asks does not panic");
        assert!(answer.accepted, "{answer:?}");
    });
}

#[test]
fn a_pause_reaches_the_machine_where_it_has_gone() {
    let pair = Pair::start(&Setup::of("mix 3 100000 hz=1000"));
    during_switch(&pair, || {
        let second = ask(&pair.consoles[0], Command::Switch);
        assert!(!second.accepted && second.text.contains("under way"), "{second:?}");
        assert!(ask(&pair.consoles[0], Command::Pause).accepted);
    });
    pair.says(1, "its guest is paused", |status| (status.guest == GuestState::Paused).then_some(()));
    assert!(ask(&pair.consoles[1], Command::Resume).accepted);
    pair.says(1, "its guest goes on", |status| (status.guest == GuestState::Running).then_some(()));
}

#[test]
fn a_stop_reaches_the_machine_where_it_has_gone() {
    let mut pair = Pair::start(&Setup::of("mix 3 100000 hz=1000"));
    during_switch(&pair, || assert!(ask(&pair.consoles[0], Command::Stop).accepted));
    for side in pair.sides_mut() {
        side.ends().unwrap();
        assert!(side.said().iter().any(|line| line.contains("the machine was stopped")), "{:?}", side.said());
    }
}
