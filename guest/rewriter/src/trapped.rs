//! Instructions whose results are not in the log. They are replaced by invalid opcodes of the same length, which the
//! kernel emulates.
//!
//! The first byte is `06`, which is invalid in 64-bit code. (`ud2` would not do, because programs use it to abort.) The
//! second byte has the length and the kind, the third one the register.

use iced_x86::{Code, Instruction, Register};

pub const INVALID: u8 = 0x06;

/// An instruction that the kernel must emulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trapped {
    /// Writes the time stamp counter to edx:eax.
    Rdtsc,
    /// Writes the time stamp counter to edx:eax, and the processor's number to ecx.
    Rdtscp,
    /// Returns the result for leaf eax, subleaf ecx in eax, ebx, ecx, edx.
    Cpuid,
    /// Writes the extended control register ecx to edx:eax.
    Xgetbv,
    /// Writes the performance counter ecx to edx:eax.
    Rdpmc,
    /// Writes a random number to a register; CF = 1, other status flags 0.
    Random {
        /// The register's number in instruction encodings (0 is rax, 4 is rsp, 15 is r15).
        register: u8,
        /// Bytes of the register that are written: 2, 4 (which also clears the upper half) or 8.
        width: u8,
    },
    /// Writes the processor's number to all 64 bits of a register.
    Rdpid {
        /// The register's number in instruction encodings.
        register: u8,
    },
}

impl Trapped {
    pub(crate) fn of(instruction: &Instruction) -> Option<Trapped> {
        let register = || (instruction.op0_register().full_register() as u32 - Register::RAX as u32) as u8;
        Some(match instruction.code() {
            Code::Rdtsc => Trapped::Rdtsc,
            Code::Rdtscp => Trapped::Rdtscp,
            Code::Cpuid => Trapped::Cpuid,
            Code::Xgetbv => Trapped::Xgetbv,
            Code::Rdpmc => Trapped::Rdpmc,
            Code::Rdrand_r16 | Code::Rdseed_r16 => Trapped::Random { register: register(), width: 2 },
            Code::Rdrand_r32 | Code::Rdseed_r32 => Trapped::Random { register: register(), width: 4 },
            Code::Rdrand_r64 | Code::Rdseed_r64 => Trapped::Random { register: register(), width: 8 },
            Code::Rdpid_r32 | Code::Rdpid_r64 => Trapped::Rdpid { register: register() },
            _ => return None,
        })
    }

    /// The replacement for an instruction of this length. It includes the register, if there is one.
    pub(crate) fn encode(self, length: usize) -> ([u8; 3], usize) {
        let (kind, register) = match self {
            Trapped::Rdtsc => (0, 0),
            Trapped::Rdtscp => (1, 0),
            Trapped::Cpuid => (2, 0),
            Trapped::Xgetbv => (3, 0),
            Trapped::Rdpmc => (4, 0),
            Trapped::Rdpid { register } => (5, register),
            Trapped::Random { register, width: 2 } => (6, register),
            Trapped::Random { register, width: 4 } => (7, register),
            Trapped::Random { register, .. } => (8, register),
        };
        ([INVALID, kind | (length as u8) << 4, register], length.min(3))
    }

    /// Whether these bytes contain the opcode of a trapped instruction. It may be a part of another one, or data.
    pub(crate) fn may_be_in(code: &[u8]) -> bool {
        (0..code.len()).filter(|&at| code[at] == 0x0f).any(|at| {
            matches!(code[at + 1..], [0x31 | 0x33 | 0xa2, ..] | [0x01, 0xd0 | 0xf9, ..] | [0xc7, 0xf0..=0xff, ..])
        })
    }

    /// `rdtsc` or `rdtscp` itself at the start of these bytes, and its length.
    pub fn decode_clock(code: &[u8]) -> Option<(Trapped, usize)> {
        match code {
            [0x0f, 0x31, ..] => Some((Trapped::Rdtsc, 2)),
            [0x0f, 0x01, 0xf9, ..] => Some((Trapped::Rdtscp, 3)),
            _ => None,
        }
    }

    /// Replaces an `rdtsc` or `rdtscp` at the start of these bytes. It must still trap when its patch is taken back.
    #[doc(hidden)]
    pub fn replace_clock(code: &mut [u8]) {
        if let Some((trapped, length)) = Self::decode_clock(code) {
            code[..length].copy_from_slice(&trapped.encode(length).0[..length]);
        }
    }

    /// The replaced instruction at the start of these bytes, and its length. `None`: the program itself has an invalid
    /// opcode there.
    pub fn decode(code: &[u8]) -> Option<(Trapped, usize)> {
        let &[INVALID, second, ref rest @ ..] = code else { return None };
        let register = || rest.first().copied().filter(|&register| register < 16);
        let trapped = match second & 15 {
            0 => Trapped::Rdtsc,
            1 => Trapped::Rdtscp,
            2 => Trapped::Cpuid,
            3 => Trapped::Xgetbv,
            4 => Trapped::Rdpmc,
            5 => Trapped::Rdpid { register: register()? },
            kind @ 6..=8 => Trapped::Random { register: register()?, width: 2 << (kind - 6) },
            _ => return None,
        };
        (second >> 4 >= 2).then_some((trapped, usize::from(second >> 4)))
    }
}
