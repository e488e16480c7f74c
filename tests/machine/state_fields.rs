//! Tests that a machine can be restored from every valid state, with every register, and from no invalid one. An
//! invalid state causes a specific error and never a panic. No state is captured in the middle of an instruction.

use lockstep_machine::machine::devices::DeviceStateError;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{EndReason, Event, Halt};
use lockstep_machine::machine::snapshot::{Boot, MachineState, SafepointState, StateError};
use lockstep_machine::machine::vcpu::KvmError;
use lockstep_machine::machine::{Backend, Blank, Machine, MachineError, Tracking};
use support::Random;
use support::recording::image::image;
use support::recording::machine::{boot, boot_image};
use support::recording::moving::{differences, moved};
use support::recording::script::Script;

/// The machine of `boot` after this many exits, and its state.
fn captured(boot: &Boot, exits: usize) -> (Machine, MachineState) {
    let mut machine = Machine::new(boot, Tracking::On).expect("a machine");
    let mut door = Script::new((0..exits).map(|_| None).chain([Some(Event::Capture)]));
    door.leave_at_capture = true;
    let end = machine.run(&mut door);
    assert!(matches!(end, Err(Halt::Requested(_))), "{end:?}");
    let (_, state) = door.captured.pop().expect("a state");
    (machine, state)
}

#[test]
fn every_register_of_an_invented_state_comes_back() {
    let (machine, state) = captured(&boot("mix 1 1"), 60);
    let mut invented = state.clone();
    invented.vcpu.registers.iter_mut().enumerate().take(16).for_each(|(i, register)| *register = 0x1111 * i as u64);
    invented.vcpu.control[1] = 0xdead_b000; // cr2
    invented.vcpu.control[4] = 3; // cr8
    invented.vcpu.debug = [0x1000, 0x2000, 0x3000, 0x4000, state.vcpu.debug[4] | 2, state.vcpu.debug[5]];
    invented.vcpu.tables[1].0 += 0x10;
    invented.vcpu.segments[3].base = 0x7_0000;
    // a vector that was the last one, and the interrupt shadow of an `sti`
    invented.vcpu.events.interrupt = [0, 0x21, 0, 2];
    invented.vcpu.events.nmi[2] = 1;
    for (index, value) in &mut invented.vcpu.msrs {
        *value = match index {
            0x277 | 0xc000_0080 => *value, // PAT and EFER have special rules
            0xc000_0100 => 0x7_0000,       // equals the segment's base
            0xc000_0101 => *value,
            0x174..=0x176 => *value ^ 0x1230,
            _ => 0x20_0000 + u64::from(*index & 0xff) * 16,
        };
    }
    invented.vcpu.xsave[0..2].copy_from_slice(&0x027fu16.to_le_bytes());
    invented.vcpu.xsave[24..28].copy_from_slice(&0x1fa0u32.to_le_bytes());
    invented.vcpu.xsave[160..416].iter_mut().enumerate().for_each(|(i, byte)| *byte = i as u8);
    invented.vcpu.xsave[512] |= 3;
    (invented.halted, invented.waiting, invented.paused, invented.exits) = (true, true, true, 1 << 40);
    let mut other = moved(&machine, &invented);
    assert!(other.paused());
    assert_eq!(other.at(), ExecutionPoint::new(1 << 40, invented.polls));
    let mut door = Script::new([Some(Event::Capture)]);
    door.leave_at_capture = true;
    let end = other.run(&mut door);
    assert!(matches!(end, Err(Halt::Requested(_))), "{end:?}");
    assert_eq!(differences(&invented, &door.captured[0].1), [""; 0]);
    assert!(differences(&state, &door.captured[0].1).len() >= 6, "and it was another one");
}

#[test]
fn a_state_that_cannot_be_is_refused_by_name() {
    let (machine, state) = captured(&boot("mix 1 1"), 60);
    let made = |change: &dyn Fn(&mut MachineState)| {
        let mut state = state.clone();
        change(&mut state);
        let error = Blank::new(machine.boot(), Tracking::Off).expect("a machine").finish(&state).err();
        error.expect("no machine of this")
    };
    let error = made(&|state| state.version += 1);
    assert!(matches!(error, MachineError::State(StateError::Version(2))), "{error}");
    let error = made(&|state| state.exits = u64::MAX);
    assert!(matches!(error, MachineError::State(StateError::Exits(u64::MAX))), "{error}");
    for page in [1, 1 << 40, !0xfff] {
        let error = made(&|state| state.safepoints = Some(SafepointState { page, count: 0 }));
        assert!(matches!(error, MachineError::State(StateError::SafepointPage(p)) if p == page), "{error}");
    }
    let error = made(&|state| state.safepoints = None);
    assert!(matches!(error, MachineError::State(StateError::SafepointPage(0))), "{error}");
    let error = made(&|state| state.vcpu.xsave.truncate(4095));
    assert!(matches!(error, MachineError::Kvm(KvmError::State(_))), "{error}");
    let error = made(&|state| state.vcpu.msrs[3].0 = 0x10);
    assert!(matches!(error, MachineError::Kvm(KvmError::State(_))), "{error}");
    let error = made(&|state| state.vcpu.msrs.truncate(4));
    assert!(matches!(error, MachineError::Kvm(KvmError::State(_))), "{error}");
    let error = made(&|state| state.vcpu.control[0] = 0x8000_0000); // paging without protection
    let is_named = match Backend::current() {
        Backend::Kvm => matches!(error, MachineError::Kvm(KvmError::Call { call: "KVM_SET_SREGS", .. })),
        _ => matches!(error, MachineError::Kvm(KvmError::State(_))),
    };
    assert!(is_named, "{error}");
}

#[test]
fn a_state_of_another_machine_is_refused() {
    let (_, state) = captured(&boot("mix 1 1"), 60);
    let net =
        Some(lockstep_machine::machine::snapshot::NicConfig { mac: [2, 0, 0, 0, 0, 1], mtu: 1500, offloads: false });
    let with_a_card = Boot { net, ..boot("mix 1 1") };
    let error = Blank::new(&with_a_card, Tracking::Off).expect("a machine").finish(&state).err();
    let refused = matches!(error, Some(MachineError::State(StateError::Device(DeviceStateError::OtherMachine(_)))));
    assert!(refused, "{error:?}");
}

/// Damaged states that pass the checksums. They may be refused or not, but there is never a panic, neither here nor
/// when the machine runs.
#[test]
fn damaged_states_do_no_harm() {
    let (machine, state) = captured(&boot("mix 1 1"), 60);
    let config = bincode::config::standard();
    let whole = bincode::encode_to_vec(&state, config).expect("a state can be written");
    let mut random = Random::new(support::seed());
    let (mut refused, mut undecodable, mut made) = (0, 0, 0);
    for round in 0..400u64 {
        let mut bytes = whole.clone();
        // Most of the bytes are the FPU's state, and any value of these is valid.
        let places = if round % 8 == 0 { bytes.len() } else { 700 };
        let end = round % 2 == 0;
        for _ in 0..=random.below(3) {
            let place = random.index(places);
            let place = if end { bytes.len() - 1 - place } else { place };
            bytes[place] = random.next_u64() as u8;
        }
        let Ok((state, _)) = bincode::decode_from_slice::<MachineState, _>(&bytes, config.with_limit::<65536>()) else {
            undecodable += 1;
            continue;
        };
        match Blank::new(machine.boot(), Tracking::On).expect("a machine").finish(&state) {
            Err(_) => refused += 1,
            Ok(mut machine) => {
                made += 1;
                // Take a digest and a state. After that the machine may do anything until its next exit or doorbell.
                let events = [Some(Event::Digest), Some(Event::Capture), Some(Event::Tick), Some(Event::Stop)];
                let _ = machine.run(&mut Script::new(events));
            }
        }
    }
    println!("{undecodable} no states, {refused} refused, {made} made");
    assert!(undecodable > 10 && refused > 10 && made > 10, "{undecodable} {refused} {made}");
}

/// Instructions that change the processor's state at ring 0, with names. Each is 32-bit code that runs before a port
/// access.
fn register_changes() -> Vec<(String, Vec<u8>)> {
    let mut changes = Vec::new();
    let mut add = |name: String, code: &[&[u8]]| changes.push((name, code.concat()));
    let mov_eax = |value: u32| [&[0xb8], &value.to_le_bytes()[..]].concat();
    for bit in 0..32 {
        let value = 1u32 << bit;
        add(format!("cr4 with bit {bit}"), &[&[0x0f, 0x20, 0xe0, 0x0d], &value.to_le_bytes(), &[0x0f, 0x22, 0xe0]]);
        // Skip the paging bit, because there are no page tables.
        if bit != 31 {
            add(format!("cr0 with bit {bit}"), &[&[0x0f, 0x20, 0xc0, 0x35], &value.to_le_bytes(), &[0x0f, 0x22, 0xc0]]);
        }
        let flags = [&[0xbc, 0, 0, 0x30, 0, 0x68], &value.to_le_bytes()[..], &[0x9d]].concat();
        add(format!("flags {value:#x}"), &[&flags]);
    }
    for value in [0, 1, u32::MAX, 0xffff_0ff0, 0x400] {
        add(format!("dr6 {value:#x}"), &[&mov_eax(value), &[0x0f, 0x23, 0xf0]]);
        add(format!("dr7 {value:#x}"), &[&mov_eax(value), &[0x0f, 0x23, 0xf8]]);
        add(format!("cr2 {value:#x}"), &[&mov_eax(value), &[0x0f, 0x22, 0xd0]]);
        add(format!("cr3 {value:#x}"), &[&mov_eax(value), &[0x0f, 0x22, 0xd8]]);
    }
    let msrs =
        [0x174, 0x175, 0x176, 0x277].into_iter().chain(0xc000_0080u32..=0xc000_0084).chain(0xc000_0100..=0xc000_0102);
    for msr in msrs {
        for (high, low) in [(0, 1), (0, u32::MAX), (0x7fff, 8), (u32::MAX, 8), (7, 7)] {
            let code =
                [&[0xb9], &msr.to_le_bytes()[..], &[0xba], &u32::to_le_bytes(high), &mov_eax(low), &[0x0f, 0x30]];
            add(format!("MSR {msr:#x} is {high:x}:{low:08x}"), &code);
        }
    }
    // Segments of every type and with every flag. A table with one descriptor follows the code.
    for (name, load) in [
        ("cs", &[][..]),
        ("ds", &[0x8e, 0xd8]),
        ("ss", &[0x8e, 0xd0]),
        ("tr", &[0x0f, 0, 0xd8]),
        ("ldt", &[0x0f, 0, 0xd0]),
    ] {
        for kind in 0..32u64 {
            for flags in [0xc, 0xe] {
                let descriptor = 0x000f_8000_0000_ffff | kind << 40 | flags << 52;
                let (begin, jump) = (0x10_0000u32, name == "cs");
                let load = if jump {
                    [&[0xea], &(begin + 14).to_le_bytes()[..], &[8, 0]].concat()
                } else {
                    [&mov_eax(8), load].concat()
                };
                let after = (7 + load.len() + 2) as u32;
                let code = [&[0x0f, 1, 0x15], &(begin + after).to_le_bytes()[..], &load, &[0xe4, 0x80]].concat();
                let table =
                    [&15u16.to_le_bytes()[..], &(begin + after + 6).to_le_bytes(), &[0; 8], &descriptor.to_le_bytes()]
                        .concat();
                add(format!("{name} with type {kind:#x} and flags {flags:#x}"), &[&code, &table]);
            }
        }
    }
    changes
}

/// A machine can be restored from every state that a guest can reach. (The processor refuses most of these changes and
/// ends the guest.)
#[test]
fn every_state_that_a_guest_gets_into_is_one_to_go_on_from() {
    let capture = |machine: &mut Machine, events: &[Option<Event>]| {
        let mut door = Script::new(events.iter().cloned());
        door.leave_at_capture = true;
        let end = machine.run(&mut door);
        door.captured.pop().map(|(_, state)| state).ok_or(end)
    };
    let (mut taken, mut refused) = (0, Vec::new());
    for (name, code) in register_changes() {
        let boot = boot_image(image(&[&code[..], &[0xe4, 0x80]].concat()), "");
        let mut machine = Machine::new(&boot, Tracking::Off).expect("a machine");
        let Ok(state) = capture(&mut machine, &[None, Some(Event::Capture)]) else { continue };
        taken += 1;
        match Blank::new(&boot, Tracking::Off).expect("a machine").finish(&state) {
            Err(error) => refused.push(format!("{name}: {error}")),
            Ok(mut other) => {
                let state_there = capture(&mut other, &[Some(Event::Capture)]).expect("a state");
                refused
                    .extend(differences(&state, &state_there).iter().map(|difference| format!("{name}: {difference}")));
            }
        }
    }
    println!("{taken} states");
    assert!(taken > 100, "{taken}");
    assert!(refused.is_empty(), "{} of {taken}:\n{}", refused.len(), refused.join("\n"));
}

#[test]
fn no_state_is_taken_in_the_middle_of_an_instruction() {
    let mut code = vec![0xbe]; // mov esi, 0xc0000000
    code.extend(0xc000_0000u32.to_le_bytes());
    code.push(0xbf); // mov edi, 0xc0001000
    code.extend(0xc000_1000u32.to_le_bytes());
    code.push(0xa5); // movsd: reads from an address without memory, and writes to one
    code.extend([0xb0, 7, 0xe6, 0xf4]); // mov al, 7; out 0xf4, al
    let boot = boot_image(image(&code), "");
    let mut machine = Machine::new(&boot, Tracking::On).expect("a machine");
    // After the first exit, which is the read.
    let events = [None, Some(Event::Capture), Some(Event::Digest)];
    let mut door = Script::new(events);
    assert_eq!(machine.run(&mut door).expect("it ends"), EndReason::Exit(7));
    assert_eq!(machine.at(), ExecutionPoint::new(3, 0), "the read, the write, the end");
    let (at, state) = &door.captured[0];
    assert_eq!((*at, state.exits), (ExecutionPoint::new(2, 0), 2), "not between the read and the write");
    assert_eq!(state.vcpu.registers[4..6], [0xc000_0004, 0xc000_1004], "the instruction is over");
    // Without the capture the execution is the same.
    let mut machine = Machine::new(&boot, Tracking::On).expect("a machine");
    let mut door = Script::new([None, None, Some(Event::Digest)]);
    assert_eq!(machine.run(&mut door).expect("it ends"), EndReason::Exit(7));
    assert_eq!((machine.at(), door.digests[0].0), (ExecutionPoint::new(3, 0), ExecutionPoint::new(2, 0)));
}
