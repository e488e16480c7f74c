//! Runs random code. `tests/guests/backends.rs` compares real guests with KVM.

use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::machine::process::test_machine::{CODE, machine};

/// Beginnings of instructions that the interpreter knows. Random bytes alone would seldom reach the privileged ones.
const KNOWN: &[&[u8]] = &[
    b"\x0f\x22",
    b"\x0f\x20",
    b"\x0f\x01",
    b"\x0f\x00",
    b"\x0f\x30",
    b"\x0f\x32",
    b"\x0f\x05",
    b"\x0f\xa2",
    b"\x48\xcf",
    b"\x8e",
    b"\x8c",
    b"\xea",
    b"\xcc",
    b"\xcd",
    b"\x9c",
    b"\x9d",
    b"\xfb",
    b"\xf3\x6c",
    b"\xf3\x6f",
    b"\xf3\xa5",
    b"\xf2\xae",
    b"\x67\xf3\xaa",
    b"\xe5",
    b"\x0f\x10",
    b"\x66\x0f\x7f",
    b"\x48\x8b",
    b"\x89",
    b"\x87",
    b"\x48\x81",
    b"\xd3",
    b"\xf7",
    b"\xff",
    b"\x8f",
    b"\xc3",
    b"\x66",
    b"",
];

/// Addresses of tables, at the ends of pages and of memory, MSRs, and any others.
fn value() -> impl Strategy<Value = u64> {
    let near = [0, 0x1000, 0x3000, 0x5000, 0x2_1000, 0x20_0000, 0xc000_0082, 0xc000_0100, 1 << 47];
    let near = (select(near.to_vec()), -9..9_i64).prop_map(|(base, offset): (u64, _)| base.wrapping_add_signed(offset));
    prop_oneof![4 => near, 1 => any::<u64>()]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(57), failure_persistence: None, ..Default::default() })]

    /// Whatever the guest does, the state stays one that another machine accepts, and a refused instruction has no effect.
    #[test]
    fn no_code_panics_or_makes_an_invalid_state(
        selector in select(vec![8_u16, 0x18, 0x33]),
        instructions in prop::collection::vec((select(KNOWN), any::<[u8; 12]>(), prop::array::uniform16(value())), 64),
    ) {
        let (mut registers, mut memory) = machine(selector);
        let (mut accesses, mut decoded) = (Accesses::default(), Decoded::default());
        for (known, rest, general) in instructions {
            memory.write(CODE, &[known, &rest].concat());
            (registers.general, registers.rip) = (general, CODE);
            let before = (registers.regs(), registers.sregs());
            let mut interpreter = Interpreter { registers: &mut registers, memory: &mut memory, accesses: &mut accesses, decoded: &mut decoded };
            let mut result = interpreter.step();
            for exits in 0.. {
                let Some(_) = interpreter.accesses.exit() else { break };
                prop_assert!(exits < 200, "one instruction makes exits without end");
                if interpreter.accesses.complete() {
                    result = interpreter.step();
                }
            }
            if result == Err(Stop::Unknown) {
                prop_assert_eq!(before.0, interpreter.registers.regs());
            }
            if result == Err(Stop::Shutdown) || interpreter.deliver_pending().is_err() || registers.ring() != selector as u8 & 3 {
                (registers, memory) = machine(selector);
            }
            prop_assert!(Registers::new(&[]).set_sregs(&registers.sregs()), "{:x?}", registers.sregs());
        }
    }
}

#[test]
fn ring_3_cannot_use_privileged_instructions() {
    for code in
        [&b"\xf4"[..], b"\xfa", b"\xe6\xf4", b"\x6e", b"\x0f\x30", b"\x0f\x22\xd8", b"\x0f\x01\x18", b"\x0f\x00\xd8"]
    {
        let (mut registers, mut memory) = machine(0x33);
        memory.write(CODE, code);
        let (accesses, decoded) = (&mut Accesses::default(), &mut Decoded::default());
        assert_eq!(Interpreter { registers: &mut registers, memory: &mut memory, accesses, decoded }.step(), Ok(()));
        // The handler's stack has an error code, and the instruction's address.
        let frame = [0, 8].map(|offset| memory.word(registers.general[4] + offset));
        assert_eq!((registers.ring(), frame), (0, [Some(0), Some(CODE)]), "{code:x?}");
    }
}
