//! Tests that input always wakes the guest. A line is typed at each exit of its boot and first prompt, which includes
//! the time between its last check for input and its `hlt`. Timer ticks are off, because the next tick would wake a
//! guest that has missed the input.

use lockstep_machine::machine::blocks::Requests;
use lockstep_machine::machine::digest::Digest;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{
    ConsoleInput, EndReason, Event, Halt, Inputs, Outputs, Question, Readiness, Until,
};
use lockstep_machine::machine::packets::Packets;
use lockstep_machine::machine::snapshot::{Boot, MachineState};
use lockstep_machine::machine::{Machine, Tracking, cpuid, vcpu};

/// Types one line at a given exit, and stops the guest when it waits for more.
struct Typist {
    /// The exit at which to type. `None`: never.
    at_exit: Option<u64>,
    typed: bool,
    screen: Vec<u8>,
}

impl Inputs for Typist {
    fn answer(&mut self, _: ExecutionPoint, _: Question) -> Result<u64, Halt> {
        Ok(0)
    }

    fn run_until(&mut self, _: ExecutionPoint) -> Result<Until, Halt> {
        Ok(Until::Exit)
    }

    fn event(&mut self, at: ExecutionPoint, ready: Readiness) -> Result<Option<Event>, Halt> {
        if !self.typed && self.at_exit.is_some_and(|exit| at.exits >= exit) {
            self.typed = true;
            return Ok(Some(Event::Console(ConsoleInput { session: 1, offset: 0, bytes: b"exit 9\r".to_vec() })));
        }
        if ready.idle { Err(Halt::Requested(at)) } else { Ok(None) }
    }

    fn interrupted(&mut self, _: ExecutionPoint) -> Result<(), Halt> {
        Ok(())
    }
}

impl Outputs for Typist {
    fn console(&mut self, _: ExecutionPoint, bytes: &[u8]) -> Result<(), Halt> {
        self.screen.extend(bytes);
        Ok(())
    }

    fn disk(&mut self, _: ExecutionPoint, _: &mut Requests) -> Result<(), Halt> {
        Ok(())
    }

    fn captured(&mut self, _: ExecutionPoint, _: Box<MachineState>) -> Result<(), Halt> {
        Ok(())
    }

    fn network(&mut self, _: ExecutionPoint, _: &mut Packets) -> Result<(), Halt> {
        Ok(())
    }

    fn digest(&mut self, _: ExecutionPoint, _: Digest) -> Result<(), Halt> {
        Ok(())
    }

    fn ended(&mut self, _: ExecutionPoint, _: &EndReason) -> Result<(), Halt> {
        Ok(())
    }
}

/// Boots the shell without a timer. Returns the end and the output.
fn shell(boot: &Boot, at_exit: Option<u64>) -> (Result<EndReason, Halt>, String) {
    let mut machine = Machine::new(boot, Tracking::Off).expect("a machine");
    let mut door = Typist { at_exit, typed: false, screen: Vec::new() };
    let end = machine.run(&mut door);
    (end, String::from_utf8_lossy(&door.screen).into_owned())
}

#[test]
fn a_line_typed_at_any_exit_is_answered() {
    let host = vcpu::host_cpuid().expect("CPUID of this host");
    let boot = Boot {
        name: "typed".into(),
        memory_bytes: 64 << 20,
        command_line: "shell hz=0".into(),
        boot_time_ns: 0,
        net: None,

        disk: None,
        root: None,
        cpuid: cpuid::template(&host),
        image: lockstep_guests::IMAGE.to_vec(),
    };

    let (end, screen) = shell(&boot, None);
    let Err(Halt::Requested(prompt)) = end else { panic!("did not wait at its prompt: {end:?}\n{screen}") };
    assert!(screen.ends_with("lockstep> "), "{screen}");

    let slept: Vec<u64> = (1..=prompt.exits)
        .filter(|&exit| match shell(&boot, Some(exit)) {
            (Ok(EndReason::Exit(9)), _) => false,
            (Err(Halt::Requested(_)), _) => true,
            (end, screen) => panic!("typed at exit {exit}: {end:?}\n{screen}"),
        })
        .collect();
    assert!(slept.is_empty(), "the guest slept through lines typed at these exits: {slept:?}");
}
