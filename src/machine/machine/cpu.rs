//! The instruction sets of a guest's processor: a level of x86-64, and the extensions for cryptography.

use std::fmt;
use std::str::FromStr;

use lockstep_abi::cpu::{AES, PCLMUL, SHA, V2, V3, V3_EXTENDED, V3_LEAF7};

/// A level of the x86-64 psABI.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Up to SSE2.
    V1,
    /// Up to SSE4.2.
    V2,
    /// Up to AVX2.
    V3,
}

const LEVELS: [(Level, &str); 3] = [(Level::V1, "x86-64"), (Level::V2, "x86-64-v2"), (Level::V3, "x86-64-v3")];

/// The registers of CPUID that have the features: `ecx` of leaf 1, `ebx` of leaf 7, `ecx` of leaf 0x8000_0001.
pub type FeatureBits = [u32; 3];

const EXTENSIONS: [(&str, FeatureBits); 3] = [("aes", [AES, 0, 0]), ("pclmul", [PCLMUL, 0, 0]), ("sha", [0, SHA, 0])];

impl Level {
    fn bits(self) -> FeatureBits {
        match self {
            Level::V1 => [0; 3],
            Level::V2 => [V2, 0, 0],
            Level::V3 => [V2 | V3, V3_LEAF7, V3_EXTENDED],
        }
    }
}

/// What a processor can execute. As text: `x86-64-v3+aes+pclmul+sha`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cpu {
    /// Its level.
    pub level: Level,
    /// Which of [`EXTENSIONS`] it has.
    extensions: [bool; 3],
}

impl Cpu {
    /// What every x86-64 processor has.
    pub const BASELINE: Cpu = Cpu { level: Level::V1, extensions: [false; 3] };
    /// The most that a guest can get.
    pub const HIGHEST: Cpu = Cpu { level: Level::V3, extensions: [true; 3] };

    /// The most that a processor with these bits can offer.
    pub fn within(offered: FeatureBits) -> Cpu {
        let has = |bits: FeatureBits| bits.iter().zip(offered).all(|(needed, offered)| needed & !offered == 0);
        let level = LEVELS.into_iter().rfind(|(level, _)| has(level.bits())).map_or(Level::V1, |(level, _)| level);
        Cpu { level, extensions: EXTENSIONS.map(|(_, bits)| has(bits)) }
    }

    /// Its bits in CPUID.
    pub fn bits(self) -> FeatureBits {
        let extensions = EXTENSIONS.iter().zip(self.extensions).filter(|(_, has)| *has);
        extensions.fold(self.level.bits(), |all, ((_, bits), _)| std::array::from_fn(|at| all[at] | bits[at]))
    }

    /// What both processors have.
    pub fn shared_with(self, other: Cpu) -> Cpu {
        let extensions = std::array::from_fn(|at| self.extensions[at] && other.extensions[at]);
        Cpu { level: self.level.min(other.level), extensions }
    }

    /// Whether this processor has all that `other` has.
    pub fn covers(self, other: Cpu) -> bool {
        self.shared_with(other) == other
    }
}

impl fmt::Display for Cpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(LEVELS[self.level as usize].1)?;
        let mut extensions = EXTENSIONS.iter().zip(self.extensions).filter(|(_, has)| *has);
        extensions.try_for_each(|((name, _), _)| write!(f, "+{name}"))
    }
}

/// A text names no processor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is unknown: use x86-64, x86-64-v2 or x86-64-v3 (with AVX2), each with any of +aes, +pclmul and +sha; \
     the default is all of these that the host has"
)]
pub struct UnknownCpu(String);

impl FromStr for Cpu {
    type Err = UnknownCpu;

    fn from_str(text: &str) -> Result<Self, UnknownCpu> {
        // Compilers and distributions write these names in several ways.
        let text = text.to_ascii_lowercase().replace('_', "-");
        let mut words = text.split('+').map(str::trim);
        let name = words.next().unwrap_or_default();
        let level = LEVELS.iter().find(|(_, known)| *known == name.strip_suffix("-v1").unwrap_or(name));
        let mut cpu = Cpu { level: level.ok_or_else(|| UnknownCpu(name.into()))?.0, ..Cpu::BASELINE };
        for word in words {
            let at = EXTENSIONS.iter().position(|(name, _)| *name == word).ok_or_else(|| UnknownCpu(word.into()))?;
            cpu.extensions[at] = true;
        }
        Ok(cpu)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(text: &str) -> Cpu {
        text.parse().unwrap()
    }

    #[test]
    fn names_and_bits_come_back() {
        for text in ["x86-64", "x86-64-v2", "x86-64-v2+aes", "x86-64-v3+pclmul+sha", "x86-64-v3+aes+pclmul+sha"] {
            assert_eq!(Cpu::within(cpu(text).bits()).to_string(), text);
        }
        assert_eq!([cpu("X86_64-v3+SHA+pclmul+aes"), cpu("x86-64-v1")], [Cpu::HIGHEST, Cpu::BASELINE]);
        for text in ["", "x86-64-v4", "x86-64-v3+avx512", "x86-64+", "+aes"] {
            assert!(text.parse::<Cpu>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_level_needs_all_its_features() {
        let [leaf1, leaf7, _] = Cpu::HIGHEST.bits();
        assert_eq!(Cpu::within([leaf1, leaf7, 0]), cpu("x86-64-v2+aes+pclmul+sha"));
        assert_eq!(cpu("x86-64-v3+aes").shared_with(cpu("x86-64-v2+aes+sha")), cpu("x86-64-v2+aes"));
        assert!(Cpu::HIGHEST.covers(cpu("x86-64-v2+sha")) && !cpu("x86-64-v3").covers(cpu("x86-64+aes")));
    }
}
