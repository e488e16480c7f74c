//! Instructions that store or load the processor's state. Their stubs make the result independent of the host.

use crate::original::Original;
use crate::scratch;
use crate::stubs::{RAX, RESTORE_FLAGS, SAVE_FLAGS, Stubs};
use alloc::vec::Vec;
use iced_x86::{Code, Mnemonic, Register};

/// What an instruction stores.
#[derive(Clone, Copy)]
pub enum Save {
    /// The components that `edx:eax` selects. The host may have more of them than CPUID has announced room for.
    Components,
    /// Nothing: `xrstor` loads those components. It must keep the others, which `xsave` has not stored.
    Restore,
    /// The area of `fxsave`.
    Legacy,
    /// An x87 environment.
    Environment,
}

/// Words that show the host, and their fixed values. AMD's processors lose the x87's pointers to its last instruction
/// whenever the host switches threads, and have one more bit in `MXCSR_MASK`.
type Words = (&'static [u8], u16);
const POINTERS: Words = (&[6, 8, 10, 12, 14, 16, 18, 20, 22], 0);
const MXCSR_MASK: Words = (&[30], 0);
/// The rest of the 16 bytes of each x87 register, which not all write. In halves, so that a short jump passes each.
const PADDING: [Words; 2] = [
    (&[42, 44, 46, 58, 60, 62, 74, 76, 78, 90, 92, 94], 0),
    (&[106, 108, 110, 122, 124, 126, 138, 140, 142, 154, 156, 158], 0),
];
/// Those of `fxsave`, each with the components for which `xsave` has them.
const LEGACY: [(u8, &[Words]); 2] = [(1, &[POINTERS, PADDING[0], PADDING[1]]), (6, &[MXCSR_MASK])];
const ENVIRONMENT: [Words; 2] = [(&[12, 14, 16, 18, 20, 22, 24], 0), (&[2, 6, 10, 26], 0xffff)];

/// The code that sets these words in the area at `rcx`.
fn stores((offsets, value): Words, segment: Option<u8>) -> Vec<u8> {
    let store = |&offset| segment.into_iter().chain([0x66, 0xc7, 0x81, offset, 0, 0, 0]).chain(value.to_le_bytes());
    offsets.iter().flat_map(store).collect()
}

impl Save {
    pub fn of(code: Code) -> Option<Save> {
        use Code::*;
        Some(match code {
            Xsave_mem | Xsave64_mem | Xsaveopt_mem | Xsaveopt64_mem | Xsavec_mem | Xsavec64_mem => Save::Components,
            Fnstenv_m28byte | Fnsave_m108byte => Save::Environment,
            Xrstor_mem | Xrstor64_mem => Save::Restore,
            Fxsave_m512byte | Fxsave64_m512byte => Save::Legacy,
            _ => return None,
        })
    }

    /// Whether these bytes contain the opcode of `xsave` or its kin. It may be a part of another instruction, or data.
    pub fn may_be_in(code: &[u8]) -> bool {
        let is_save =
            |opcode, operand: u8| operand < 0xc0 && matches!((opcode, operand >> 3 & 7), (0xae, 0 | 4..=6) | (0xc7, 4));
        code.windows(3).any(|bytes| bytes[0] == 0x0f && is_save(bytes[1], bytes[2]))
    }
}

/// The parts of such an instruction's bytes.
struct Encoding<'a> {
    has_short_address: bool,
    /// The prefix for `fs` or `gs`.
    segment: Option<u8>,
    rex: u8,
    opcode: &'a [u8],
    /// The ModR/M byte and all after it.
    operand: &'a [u8],
}

impl<'a> Encoding<'a> {
    fn of(original: &Original<'a>) -> Self {
        let bytes = original.bytes();
        let (prefixes, rest) =
            bytes.split_at(bytes.iter().take_while(|byte| !matches!(byte, 0x0f | 0xd9 | 0xdd)).count());
        let (opcode, operand) = rest.split_at(if rest[0] == 0x0f { 2 } else { 1 });
        let segment = match original.segment_prefix() {
            Register::FS => Some(0x64),
            Register::GS => Some(0x65),
            _ => None,
        };
        let rex = prefixes.last().copied().filter(|byte| byte >> 4 == 4).unwrap_or(0x40);
        Encoding { has_short_address: prefixes.contains(&0x67), segment, rex, opcode, operand }
    }
}

impl Stubs {
    /// Adds the replacement of such an instruction. `components`: those that CPUID has announced room for.
    pub fn save_state(&mut self, original: &Original, save: Save, components: u8) {
        const RCX: u8 = 1;
        const REGISTER_FIELD: u8 = 7 << 3;
        let Encoding { has_short_address, segment, rex, opcode, operand } = Encoding::of(original);
        let borrowed = (RAX..).zip(scratch::BORROWED.map(|word| self.targets.scratch + word));
        self.replace(original.ip());
        borrowed.clone().for_each(|(register, word)| self.store(register, word));

        self.code.extend(has_short_address.then_some(0x67));
        self.code.extend([0x48 | rex & 3, 0x8d, operand[0] & !REGISTER_FIELD | RCX << 3]); // lea rcx, [operand]
        match original.is_ip_rel_memory_operand() {
            true => self.distance(original.ip_rel_memory_address()),
            false => self.code.extend(&operand[1..]),
        }
        if let Save::Components | Save::Restore = save {
            self.keeping_flags([0x81, 0xe2, components, 0, 0, 0]); // and edx, components
            self.relocations.components.push((self.code.len() - RESTORE_FLAGS.len() - 4) as u32);
            self.code.extend([0x89, 0xd0, 0xba, 0, 0, 0, 0]); // mov eax, edx; mov edx, 0
        }

        // `xsaveopt` becomes `xsave`, because what it leaves out depends on the host.
        let is_optimised = matches!(original.mnemonic(), Mnemonic::Xsaveopt | Mnemonic::Xsaveopt64);
        self.origins.borrowing.push(self.link(original.ip()));
        self.code.extend(segment.iter().chain(&[rex & 0x48]).chain(opcode));
        self.code.push(if is_optimised { 4 << 3 } else { operand[0] & REGISTER_FIELD } | RCX);

        // These cannot fault, because the instruction has just written there, with at least their alignment.
        match save {
            // It has not written the components that it marks as unused. CPUID does not announce it for that reason.
            _ if matches!(original.mnemonic(), Mnemonic::Xsavec | Mnemonic::Xsavec64) => {}
            // A component that is zero is marked as in use or not, depending on when the host has last switched threads.
            Save::Components => {
                let mark = [0x08, 0x91, 0, 2, 0, 0]; // or [rcx + 512], dl
                let mut code = Vec::from_iter(segment.into_iter().chain(mark));
                for (components, words) in LEGACY {
                    code.extend([0xf6, 0xc2, components]); // test dl, components
                    for stores in words.iter().map(|&words| stores(words, segment)) {
                        code.extend([0x74, stores.len() as u8].into_iter().chain(stores)); // jz past them
                    }
                }
                self.keeping_flags(code);
            }
            Save::Restore => {}
            Save::Legacy => {
                self.code.extend(LEGACY.iter().flat_map(|it| it.1).flat_map(|&words| stores(words, segment)))
            }
            Save::Environment => self.code.extend(ENVIRONMENT.map(|words| stores(words, segment)).concat()),
        }
        borrowed.for_each(|(register, word)| self.load(register, word));
    }

    /// Adds an instruction that changes the flags, which wait in `eax` meanwhile. Its value moves to `edx` first.
    fn keeping_flags(&mut self, instruction: impl IntoIterator<Item = u8>) {
        self.code.extend([0x89, 0xc2]); // mov edx, eax
        self.code.extend(SAVE_FLAGS.into_iter().chain(instruction).chain(RESTORE_FLAGS));
    }
}
