//! Decodes common instructions only as far as the first pass needs: their length, and where they lead. That is several
//! times faster than the full decoder, which gets all others. A test compares both on every encoding.

/// What the first pass has to note of an instruction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Nothing,
    /// It accesses memory relative to `rip`.
    Access,
    /// `lea`, relative to `rip`.
    Address,
    Call,
    Jump,
    ConditionalJump,
    Return,
}

/// A valid instruction that needs no patch of its own.
pub struct Skimmed {
    pub length: usize,
    pub effect: Effect,
    /// From its end to its target or operand, if its effect has one.
    pub distance: i32,
}

/// Numbers that may be addresses of code: the first one, and how many there are.
pub type Addresses = (u32, u32);

/// The encoding of an opcode.
#[derive(Clone, Copy)]
#[repr(align(4))]
struct Form {
    /// A bit for each value of ModRM's `reg` that is skimmed.
    extensions: u8,
    /// All bits if it has a ModRM byte, or else none.
    operand_mask: u8,
    immediate_bytes: u8,
    effect: Effect,
}

const ALL: u8 = 0xff;
const PREFIXES: [u8; 4] = [0, 0x66, 0xf2, 0xf3];

const fn with_operand(extensions: u8, immediate_bytes: u8) -> Form {
    Form { extensions, operand_mask: ALL, immediate_bytes, effect: Effect::Nothing }
}

const fn bare(immediate_bytes: u8, effect: Effect) -> Form {
    Form { extensions: ALL, operand_mask: 0, immediate_bytes, effect }
}

/// `opcode` is `0x1..` after the escape byte `0f`. `is_wide`: REX.W is set.
const fn form(prefix: u8, is_wide: bool, opcode: usize) -> Form {
    use Effect::*;
    let word = if prefix == 0x66 && !is_wide { 2 } else { 4 };
    match (prefix, opcode) {
        // Arithmetic and moves.
        (0 | 0x66, 0..0x40) if opcode & 7 < 4 => with_operand(ALL, 0),
        (0 | 0x66, 0..0x40) if opcode & 7 < 6 => bare(if opcode & 1 == 0 { 1 } else { word }, Nothing),
        (0 | 0x66, 0x63 | 0x84..=0x8b | 0xd0..=0xd3 | 0x11f | 0x140..=0x14f | 0x190..=0x19f) => with_operand(ALL, 0),
        (0 | 0x66, 0x1a3 | 0x1af | 0x1b6 | 0x1b7 | 0x1be | 0x1bf) => with_operand(ALL, 0),
        (0 | 0x66, 0x6b | 0x80 | 0x83 | 0xc0 | 0xc1) => with_operand(ALL, 1),
        (0 | 0x66, 0x69 | 0x81) => with_operand(ALL, word),
        (0 | 0x66, 0xc6 | 0xf6) => with_operand(1, 1),
        (0 | 0x66, 0xc7) => with_operand(1, word),
        (0 | 0x66, 0xf7) => with_operand(0b1111_1100, 0),
        (0 | 0x66, 0x50..=0x5f | 0x90..=0x99 | 0xc9 | 0xcc) => bare(0, Nothing),
        (0, 0x6a | 0xa8 | 0xb0..=0xb7) => bare(1, Nothing),
        (0, 0x68 | 0xa9) => bare(4, Nothing),
        (0, 0xb8..=0xbf) => bare(if is_wide { 8 } else { 4 }, Nothing),
        (0, 0x8d) => Form { effect: Address, ..with_operand(ALL, 0) },
        // `inc`, `dec`, an indirect `call`, and `push`.
        (0, 0xff) => with_operand(0b0100_0111, 0),
        // SSE, and `endbr64`.
        (_, 0x110 | 0x111 | 0x11e | 0x12a | 0x12c | 0x158..=0x15a | 0x15c..=0x15f) => with_operand(ALL, 0),
        (0 | 0x66, 0x114 | 0x128 | 0x129 | 0x12e | 0x12f | 0x154..=0x157) => with_operand(ALL, 0),
        (0, 0x116) | (0x66, 0x160..=0x16f | 0x1d6 | 0x1ef) | (0xf3, 0x16f) | (0x66 | 0xf3, 0x17e | 0x17f) => {
            with_operand(ALL, 0)
        }
        (0, 0x70..=0x7f) => bare(1, ConditionalJump),
        (0, 0x180..=0x18f) => bare(4, ConditionalJump),
        (0, 0xe8) => bare(4, Call),
        (0, 0xe9) => bare(4, Jump),
        (0, 0xeb) => bare(1, Jump),
        (0, 0xc3) => bare(0, Return),
        _ => with_operand(0, 0),
    }
}

/// By prefix, REX.W and opcode.
static FORMS: [Form; 4096] = {
    let (mut all, mut index) = ([with_operand(0, 0); 4096], 0);
    while index < all.len() {
        all[index] = form(PREFIXES[index >> 10], index & 0x200 != 0, index & 0x1ff);
        index += 1;
    }
    all
};

const OPERAND_BYTES: u8 = 7;
const IS_RELATIVE: u8 = 8;
const IS_REGISTER: u8 = 16;

/// The bytes of an operand with those two flags, by its ModRM byte and the base of a SIB byte after it.
static OPERANDS: [u8; 2048] = {
    let (mut all, mut index) = ([0; 2048], 0);
    while index < all.len() {
        let (mode, register, base) = (index >> 6 & 3, index & 7, index >> 8);
        all[index] = match (mode, register, base) {
            (3, ..) => 1 | IS_REGISTER,
            (0, 5, _) => 5 | IS_RELATIVE,
            (0, 4, 5) => 6,
            _ => [1, 2, 5][mode] + (register == 4) as u8,
        };
        index += 1;
    }
    all
};

const ENDS_WITH_NUMBER: u8 = 0x80;

/// By opcode and ModRM byte: the length without REX, if these two bytes show that the effect is `Nothing`. Else 0.
#[allow(long_running_const_eval, reason = "it takes a second")]
static PLAIN: [u8; 1 << 16] = {
    let (mut all, mut index) = ([0; 1 << 16], 0);
    while index < all.len() {
        let (form, second) = (FORMS[index & 0xff], index >> 8);
        let (operand, immediate) = (OPERANDS[second] & form.operand_mask, form.immediate_bytes);
        let has_displacement = operand & OPERAND_BYTES >= 5;
        let is_plain = form.extensions >> (second >> 3 & 7) & 1 != 0
            && (matches!(form.effect, Effect::Nothing) || matches!(form.effect, Effect::Address) && second < 0xc0)
            && operand & IS_RELATIVE == 0
            && operand == OPERANDS[5 << 8 | second] & form.operand_mask
            && !(has_displacement && immediate > 0);
        if is_plain {
            let has_number = has_displacement || immediate == 4;
            all[index] = 1 + (operand & OPERAND_BYTES) + immediate + if has_number { ENDS_WITH_NUMBER } else { 0 };
        }
        index += 1;
    }
    all
};

/// A shorter way to what [`skim`] finds for most instructions whose effect is `Nothing`.
#[inline(always)]
pub fn plain_length(code: &[u8], (first, count): Addresses) -> Option<usize> {
    let code: &[u8; 24] = code.first_chunk()?;
    let word = |at: usize| code[at & 15..].first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
    let has_rex = word(0) & 0xf0 == 0x40;
    let plain = PLAIN[core::hint::select_unpredictable(has_rex, word(0) >> 8, word(0)) as u16 as usize];
    // REX.W gives `mov` eight bytes.
    if plain == 0 || word(0) & 0xf8f8 == 0xb848 {
        return None;
    }
    let length = usize::from(has_rex) + usize::from(plain & 15);
    let limit = count * u32::from(plain / ENDS_WITH_NUMBER);
    (word(length.wrapping_sub(4)).wrapping_sub(first) >= limit).then_some(length)
}

/// The instruction at the start of `code`. `None`: it is rare, or may have one of these `addresses` as a number.
///
/// The next instruction cannot be predicted, so it uses tables instead of many branches.
#[inline(always)]
pub fn skim(code: &[u8], (first, count): Addresses) -> Option<Skimmed> {
    let code: &[u8; 24] = code.first_chunk()?;
    let word = |at: usize| code[at & 15..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let is_address = |number: i32| (number as u32).wrapping_sub(first) < count;
    match *code {
        [0xe8, ..] => return Some(Skimmed { length: 5, effect: Effect::Call, distance: word(1) as i32 }),
        [0x70..=0x7f, by, ..] => {
            return Some(Skimmed { length: 2, effect: Effect::ConditionalJump, distance: (by as i8).into() });
        }
        [0x0f, 0x80..=0x8f, ..] => {
            return Some(Skimmed { length: 6, effect: Effect::ConditionalJump, distance: word(2) as i32 });
        }
        _ => {}
    }
    let after_prefix = |start: usize, prefix: usize| {
        let bytes = word(start);
        let has_rex = bytes & 0xf0 == 0x40;
        let is_escaped = (bytes & 0xff == 0x0f) | (bytes & 0xfff0 == 0x0f40);
        let skipped = usize::from(has_rex) + usize::from(is_escaped);
        let rest = (bytes >> (8 * skipped)) as usize;
        let form =
            FORMS[prefix << 10 | usize::from(bytes & 0xf8 == 0x48) << 9 | usize::from(is_escaped) << 8 | rest & 0xff];
        let operand = OPERANDS[rest >> 8 & 0x7ff] & form.operand_mask;
        let immediate_at = start + skipped + 1 + usize::from(operand & OPERAND_BYTES);
        (form.extensions >> (rest >> 11 & 7) & 1 != 0).then_some((form, operand, immediate_at))
    };
    let (form, operand, immediate_at) = match after_prefix(0, 0) {
        Some(found) => found,
        None => after_prefix(1, PREFIXES.iter().position(|&prefix| prefix == code[0])?)?,
    };
    let length = immediate_at + usize::from(form.immediate_bytes);
    let (displacement, immediate) = (word(immediate_at.wrapping_sub(4)) as i32, word(immediate_at) as i32);
    if form.effect as u8 >= Effect::Call as u8 {
        let distance = if form.immediate_bytes == 1 { (immediate as i8).into() } else { immediate };
        return Some(Skimmed { length, effect: form.effect, distance });
    }
    if operand & IS_RELATIVE != 0 {
        let effect = if form.effect == Effect::Address { Effect::Address } else { Effect::Access };
        return Some(Skimmed { length, effect, distance: displacement });
    }
    let has_address =
        (operand & OPERAND_BYTES >= 5) & is_address(displacement) | (form.immediate_bytes >= 4) & is_address(immediate);
    let is_invalid = (form.effect == Effect::Address) & (operand & IS_REGISTER != 0);
    (!(has_address | is_invalid)).then_some(Skimmed { length, effect: Effect::Nothing, distance: 0 })
}

#[cfg(test)]
mod tests {
    use iced_x86::{Decoder, DecoderOptions, FlowControl, Mnemonic};

    use super::*;

    fn both(code: &[u8], addresses: Addresses) -> Option<Skimmed> {
        let skimmed = skim(code, addresses);
        let plain = skimmed.as_ref().filter(|it| it.effect == Effect::Nothing).map(|it| it.length);
        assert!(plain_length(code, addresses).is_none_or(|length| Some(length) == plain), "{code:x?}");
        skimmed
    }

    /// Returns whether these bytes are skimmed.
    fn compare(head: &[u8]) -> bool {
        let mut code: [u8; 24] = core::array::from_fn(|at| 0x91 + at as u8);
        code[..head.len()].copy_from_slice(head);
        let Some(skimmed) = both(&code, (0, 0)) else { return false };
        let full = Decoder::new(64, &code, DecoderOptions::NONE).decode();
        let (effect, target) = match full.flow_control() {
            FlowControl::Call => (Effect::Call, full.near_branch_target()),
            FlowControl::UnconditionalBranch => (Effect::Jump, full.near_branch_target()),
            FlowControl::ConditionalBranch => (Effect::ConditionalJump, full.near_branch_target()),
            FlowControl::Return => (Effect::Return, 0),
            FlowControl::Next | FlowControl::IndirectCall | FlowControl::Interrupt => match full.mnemonic() {
                _ if !full.is_ip_rel_memory_operand() => (Effect::Nothing, 0),
                Mnemonic::Lea => (Effect::Address, full.ip_rel_memory_address()),
                _ => (Effect::Access, full.ip_rel_memory_address()),
            },
            _ => panic!("{head:x?} is {:?}", full.code()),
        };
        assert_eq!((skimmed.length, skimmed.effect), (full.len(), effect), "{head:x?}");
        assert!(crate::scan::kind_of(&full).is_none(), "{head:x?}");
        match effect {
            Effect::Nothing => {
                let number = crate::scan::number_in(&full);
                assert!(number.is_none_or(|number| both(&code, (number as u32, 1)).is_none()), "{head:x?}");
            }
            Effect::Return => {}
            _ => assert_eq!(full.next_ip().wrapping_add_signed(skimmed.distance.into()), target, "{head:x?}"),
        }
        true
    }

    #[test]
    fn it_agrees_with_the_full_decoder() {
        let mut skimmed = 0;
        for prefix in PREFIXES {
            for rex in (0x40..0x50).chain([0]) {
                for escape in [0, 0x0f] {
                    let mut head = Vec::from_iter([prefix, rex, escape].into_iter().filter(|&byte| byte != 0));
                    for [opcode, operand] in (0..=u16::MAX).map(u16::to_le_bytes) {
                        for &index in &[0x25, 0x24][..1 + usize::from(operand & 7 == 4)] {
                            head.extend([opcode, operand, index]);
                            skimmed += usize::from(compare(&head));
                            head.truncate(head.len() - 3);
                        }
                    }
                }
            }
        }
        assert!(skimmed > 1_000_000, "{skimmed}");
    }
}
