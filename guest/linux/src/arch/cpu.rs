//! The processor as programs see it. It depends only on what the machine was booted with, never on the host, so that a
//! program chooses the same code everywhere.

use alloc::string::String;

use lockstep_abi::cpu::{V2, V3, host, state};
use lockstep_abi::pv::{CPU_EXTENDED, CPU_FEATURES, CPU_STATE};
use lockstep_runtime::pv;
use lockstep_runtime::single::Single;

/// What the machine says about its processor.
#[derive(Clone, Copy)]
pub struct Cpu {
    /// Features beyond x86-64: `ecx` of CPUID leaf 1, `ebx` of leaf 7, `ecx` of leaf 0x8000_0001.
    leaf1: u32,
    leaf7: u32,
    extended: u32,
    host: u32,
    /// The components of the XSAVE state that programs can reach on the host that booted the guest. Generated code may
    /// use more than it is told of.
    pub components: u32,
    /// Bytes of an XSAVE area for them.
    pub state_bytes: u32,
}

static CPU: Single<Cpu> = Single::new(Cpu {
    leaf1: 0,
    leaf7: 0,
    extended: 0,
    host: host::SOFTWARE,
    components: state::LEGACY,
    state_bytes: 576,
});

/// Leaf 1 `edx`: FPU to SSE2.
pub const LEAF1_EDX: u32 = 0x078b_fbff;
/// Leaf 1 `ecx`: SSE3 and CMPXCHG16B, which every processor that runs KVM has.
const ALWAYS: u32 = 1 | 1 << 13;
const OSXSAVE: u32 = 1 << 27;

/// Asks the machine.
pub fn init() {
    let read = |register| {
        let value = if pv::present() { pv::read(register) } else { u64::MAX };
        (value != u64::MAX).then_some((value as u32, (value >> 32) as u32))
    };
    if let (Some((leaf1, leaf7)), Some((extended, host)), Some((components, state_bytes))) =
        (read(CPU_FEATURES), read(CPU_EXTENDED), read(CPU_STATE))
    {
        *CPU.borrow_mut() = Cpu { leaf1, leaf7, extended, host, components, state_bytes };
    }
}

/// The machine's processor.
pub fn get() -> Cpu {
    *CPU.borrow_mut()
}

impl Cpu {
    /// Whether there is state beyond that of FXSAVE.
    pub fn has_xsave(&self) -> bool {
        self.kept_state().0 != state::LEGACY
    }

    /// The components that the kernel saves for a thread, and the bytes for them.
    pub fn kept_state(&self) -> (u32, u32) {
        match self.host & host::KEEPS_ALL_STATE {
            0 => (self.components, self.state_bytes),
            _ => (state::ALL, state::AVX512_BYTES.end as u32),
        }
    }

    /// Whether the guest was booted with hardware virtualisation. Without it, ring 3 has the host's control registers.
    pub fn is_hardware(&self) -> bool {
        self.host & host::SOFTWARE == 0
    }

    /// Whether the guest may move to any processor and back end.
    pub fn is_portable(&self) -> bool {
        self.host & host::ANY != 0
    }

    /// The components that a program's own `xsave` stores, and the bytes for them. Hosts may lack the others.
    pub fn program_state(&self) -> (u32, u32) {
        match self.is_portable() {
            true => (self.xcr0() as u32, if self.has_avx() { 832 } else { 576 }),
            false => (self.components, self.state_bytes),
        }
    }

    fn has_avx(&self) -> bool {
        self.leaf1 & V3 == V3
    }

    /// What `xgetbv` returns.
    pub fn xcr0(&self) -> u64 {
        u64::from(if self.has_avx() { state::LEGACY | state::AVX } else { state::LEGACY })
    }

    /// Vendor and signature. Libraries such as OpenBLAS choose their code by the model, so it is the first one of its
    /// level: Haswell, Nehalem, or a processor of 2005.
    fn model(&self) -> (&'static str, u32) {
        match self.leaf1 {
            _ if self.has_avx() => ("GenuineIntel", 0x0003_06c4),
            features if features & V2 == V2 => ("GenuineIntel", 0x0001_06a5),
            0 if self.leaf7 == 0 => ("AuthenticAMD", 0x0f00),
            _ => ("GenuineIntel", 0x0f41),
        }
    }

    /// What `cpuid` returns in `eax`, `ebx`, `ecx` and `edx`.
    pub fn cpuid(&self, leaf: u32, subleaf: u32) -> [u32; 4] {
        let (vendor, signature) = self.model();
        let is_baseline = self.leaf1 | self.leaf7 == 0;
        let word = |at: usize| u32::from_le_bytes(core::array::from_fn(|byte| vendor.as_bytes()[at + byte]));
        // Kind and level, ways, and sets of a cache with lines of 64 bytes.
        let cache = |kind: u32, level: u32, ways: u32, sets: u32| {
            [0x100 | level << 5 | kind, (ways - 1) << 22 | 63, sets - 1, 0]
        };
        let highest = if is_baseline {
            1
        } else if self.has_avx() {
            0xd
        } else {
            7
        };
        match (leaf, subleaf) {
            (0, _) => [highest, word(0), word(8), word(4)],
            (1, _) => [signature, 0x800, ALWAYS | self.leaf1 | if self.has_avx() { OSXSAVE } else { 0 }, LEAF1_EDX],
            (0x8000_0000, _) => [if is_baseline { 0x8000_0001 } else { 0x8000_0008 }, 0, 0, 0],
            // LAHF in long mode; SYSCALL, NX, long mode.
            (0x8000_0001, _) => [if is_baseline { signature } else { 0 }, 0, 1 | self.extended, 0x2010_0800],
            _ if is_baseline || (highest + 1..0x8000_0000).contains(&leaf) => [0; 4],
            // Leaf 4 describes the caches, from which `memcpy` takes its thresholds: 32 KiB twice, 256 KiB and 8 MiB.
            (2, _) => [0x0000_ff01, 0, 0, 0],
            (4, 0) => cache(1, 1, 8, 64),
            (4, 1) => cache(2, 1, 8, 64),
            (4, 2) => cache(3, 2, 8, 512),
            (4, 3) => cache(3, 3, 16, 8192),
            (7, 0) => [0, self.leaf7, 0, 0],
            // There is no XSAVEC, which would leave out some components, depending on the host.
            (0xd, 0) => [self.xcr0() as u32, self.program_state().1, self.program_state().1, 0],
            (0xd, 2) => [256, 576, 0, 0],
            (0x8000_0006, _) => [0, 0, 256 << 16 | 6 << 12 | 64, 0],
            (0x8000_0008, _) => [48 << 8 | 39, 0, 0, 0],
            _ => [0; 4],
        }
    }

    /// The text of `/proc/cpuinfo`.
    pub fn describe(&self) -> String {
        const LEAF1: [(u32, &str); 13] = [
            (0, "pni"),
            (1, "pclmulqdq"),
            (9, "ssse3"),
            (12, "fma"),
            (13, "cx16"),
            (19, "sse4_1"),
            (20, "sse4_2"),
            (22, "movbe"),
            (23, "popcnt"),
            (25, "aes"),
            (26, "xsave"),
            (28, "avx"),
            (29, "f16c"),
        ];
        const LEAF7: [(u32, &str); 4] = [(3, "bmi1"), (5, "avx2"), (8, "bmi2"), (29, "sha_ni")];
        const EXTENDED: [(u32, &str); 2] = [(0, "lahf_lm"), (5, "abm")];
        let mut flags = String::from("fpu tsc cx8 cmov mmx fxsr sse sse2 syscall nx lm");
        for (bits, names) in [(ALWAYS | self.leaf1, &LEAF1[..]), (self.leaf7, &LEAF7), (1 | self.extended, &EXTENDED)] {
            flags.extend(names.iter().filter(|(bit, _)| bits >> bit & 1 == 1).flat_map(|(_, name)| [" ", name]));
        }
        let (vendor, signature) = self.model();
        let (family, model) = (signature >> 8 & 15, signature >> 4 & 15 | signature >> 12 & 0xf0);
        let (stepping, level) = (signature & 15, self.cpuid(0, 0)[0]);
        alloc::format!(
            "processor\t: 0\nvendor_id\t: {vendor}\ncpu family\t: {family}\nmodel\t\t: {model}\nmodel name\t: lockstep\n\
             stepping\t: {stepping}\ncpu MHz\t\t: 1000.000\ncache size\t: 1024 KB\nphysical id\t: 0\nsiblings\t: 1\n\
             core id\t\t: 0\ncpu cores\t: 1\napicid\t\t: 0\ninitial apicid\t: 0\nfpu\t\t: yes\ncpuid level\t: {level}\n\
             flags\t\t: {flags}\nclflush size\t: 64\ncache_alignment\t: 64\n\n"
        )
    }
}
