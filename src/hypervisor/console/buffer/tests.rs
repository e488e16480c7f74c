use super::*;
use crate::console_port::wire::{Attach, NotLive, Refusal, Start};

fn attach(session: u64, generation: u64) -> Attach {
    Attach { session, start: Start::At(0), unacknowledged: 0, sent: 0, born: u64::MAX, search: 1, generation }
}

fn attachment(console: &ConsoleBuffer, session: u64, search: u64) -> Attachment {
    match console.attach(&Attach { search, ..attach(session, 0) }) {
        Admission::Attached(attachment, _) => attachment,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_live_host_of_the_newest_generation_attaches() {
    let console = ConsoleBuffer::new("v", "h", 100);
    console.set_peer(Some("b:1".into()));
    let elsewhere = Admission::NotLive(NotLive { role: Role::Backup, peer: Some("b:1".into()) });
    assert_eq!(console.attach(&attach(1, 0)), elsewhere);
    console.go_live(4, Protection::Unprotected);
    assert_eq!(console.attach(&attach(1, 5)), elsewhere, "somebody else has been live since");
    assert!(matches!(console.attach(&attach(1, 4)), Admission::Attached(_, attached) if attached.generation == 4));
    console.not_live(Role::Retired);
    assert!(matches!(console.attach(&attach(1, 4)), Admission::NotLive(NotLive { role: Role::Retired, .. })));
}

#[test]
fn a_position_or_input_that_this_machine_never_had_is_refused() {
    let console = ConsoleBuffer::new("v", "h", 100);
    console.go_live(1, Protection::HeldFrom(0));
    console.output(0, b"abc");
    let ahead = Attach { start: Start::At(1), ..attach(1, 0) };
    assert_eq!(console.attach(&ahead), Admission::Refused(Refusal::OtherMachine));
    let typed = Attach { unacknowledged: 1, sent: 1, ..attach(1, 0) };
    assert_eq!(console.attach(&typed), Admission::Refused(Refusal::OtherMachine));
}

#[test]
fn a_session_speaks_through_its_newest_connection_only() {
    let console = ConsoleBuffer::new("v", "h", 100);
    console.go_live(1, Protection::Unprotected);
    let old = attachment(&console, 1, 1);
    assert_eq!(console.offer(&old, 0, b"ab"), Ok(2));
    assert_eq!(console.attach(&attach(1, 0)), Admission::Refused(Refusal::Superseded), "a call of the same search");
    let new = attachment(&console, 1, 2);
    assert_eq!(console.input_waiting(), 0, "the new connection sends it again");
    assert_eq!(console.offer(&old, 0, b"ab"), Err(InputError::NotAttached(1)));
    assert_eq!(console.step(&old, 0, 10, &mut Vec::new()), Step::Refused(Refusal::Superseded));
    console.detach(&old);
    assert_eq!(console.offer(&new, 0, b"ab"), Ok(2));
    assert_eq!(console.console_status().clients, 1);
    console.detach(&new);
    assert_eq!((console.console_status().clients, console.input_waiting()), (0, 0));
}

#[test]
fn the_end_is_told_after_the_last_output_and_its_own_release() {
    let console = ConsoleBuffer::new("v", "h", 100);
    console.go_live(1, Protection::HeldFrom(0));
    let attachment = attachment(&console, 1, 1);
    let step = |position| {
        let mut buffer = Vec::new();
        (console.step(&attachment, position, 100, &mut buffer), buffer)
    };
    console.output(0, b"last");
    console.ended(1, &EndReason::Exit(9));
    assert_eq!(step(0), (Step::Wait, vec![]));
    console.release(1);
    assert_eq!(step(0), (Step::Output, b"last".to_vec()));
    assert_eq!(step(4), (Step::Wait, vec![]));
    console.release(2);
    assert_eq!(step(0).0, Step::Output);
    assert!(matches!(step(4).0, Step::Ended(Ended { code: 9, .. })));
}

#[test]
fn nothing_leaves_after_the_lease_until_the_next_one() {
    let console = ConsoleBuffer::new("v", "h", 100);
    console.go_live(1, Protection::HeldFrom(0));
    let attachment = attachment(&console, 1, 1);
    console.output(0, b"ab");
    console.set_lease(1);
    console.release(1);
    assert_eq!(console.step(&attachment, 0, 100, &mut Vec::new()), Step::Wait, "released, and the lease has run out");
    console.set_lease(u64::MAX);
    assert_eq!(console.step(&attachment, 0, 100, &mut Vec::new()), Step::Output);
}

#[test]
fn a_replay_may_leave_once_live_and_what_follows_is_held() {
    let console = ConsoleBuffer::new("v", "h", 100);
    console.replayed_output(0, b"ab");
    let input = ConsoleInput { session: 5, offset: 0, bytes: b"x".to_vec() };
    console.replayed_input(&input, 1).unwrap();
    console.go_live(2, Protection::HeldFrom(2));
    assert_eq!(console.output(2, b"cde"), 3);
    let Admission::Attached(attachment, attached) = console.attach(&Attach { sent: 4, ..attach(5, 1) }) else {
        panic!("refused")
    };
    assert_eq!((attached.input_offset, attached.entries, console.safe_offset(&attachment)), (1, 2, 1));
    let mut buffer = Vec::new();
    assert_eq!(console.step(&attachment, 0, 100, &mut buffer), Step::Output);
    assert_eq!(buffer, b"ab");
    console.set_protection(Protection::Unprotected);
    assert_eq!(console.console_status().held_bytes, 0);
}

#[test]
fn a_health_check_is_starting_before_the_kernel_shows_it() {
    let console = |command_line: &str| {
        let console = ConsoleBuffer::new("v", "h", 100);
        console.configure(&Boot {
            name: "v".into(),
            memory_bytes: 64 << 20,
            command_line: command_line.into(),
            boot_time_ns: 0,
            net: None,
            disk: None,
            root: None,
            cpuid: Vec::new(),
            image: Vec::new(),
        });
        console
    };
    let checked = console("exec=1 health=true health_times=1,1,0,1,3 -- sleep");
    assert_eq!(checked.health(), Some(Health::Starting));
    checked.set_health(Some(Health::Healthy));
    assert_eq!(checked.health(), Some(Health::Healthy));
    for other in ["exec=1 -- echo health_times=1", "exec=1 container name=db health=true health_times=1,1,0,1,3 --"] {
        assert_eq!(console(other).health(), None, "{other}");
    }
}
