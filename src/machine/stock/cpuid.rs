//! The CPUID of a stock guest: the instruction sets of a [`Cpu`], what a kernel needs beside them, and the host's
//! mitigations.
//!
//! It leaves out what would add state to a checkpoint (machine checks, MTRRs, counters, nested virtualisation), and
//! all of KVM's paravirtual features but the clock. The time-stamp counter is not called invariant, because the next
//! host may have another frequency.
//!
//! Source: Intel SDM vol. 2 CPUID; AMD APM vol. 3 appendix E; Linux's `Documentation/virt/kvm/x86/cpuid.rst`.

use std::arch::x86_64::__cpuid;

use kvm_bindings::CpuId;
use lockstep_abi::cpu::{XSAVE, state};

use crate::machine::cpu::{Cpu, Level};
use crate::machine::cpuid::{ADDRESS_BITS, CpuMismatch, HYPERVISOR, MACHINE, STATE, registers, state_leaves};
use crate::machine::snapshot::CpuidLeaf;

/// Stands where the deterministic machine has its revision. Releases without a stock machine refuse so high a number.
const STOCK: u32 = 0x100;
const CACHES: u32 = 4;
const TOPOLOGY: u32 = 0xb;
const KVM: u32 = 0x4000_0000;

const fn bits<const N: usize>(numbers: [u32; N]) -> u32 {
    let (mut all, mut index) = (0, 0);
    while index < N {
        (all, index) = (all | 1 << numbers[index], index + 1);
    }
    all
}

/// The features that a guest gets if its host has them, beside its [`Cpu`]: leaf, register, bits.
const FEATURES: [(u32, usize, u32); 9] = [
    // PCID, x2APIC, RDRAND
    (1, 2, bits([17, 21, 30])),
    // FPU, VME, DE, PSE, TSC, MSR, PAE, CX8, APIC, SEP, PGE, CMOV, PAT, PSE36, CLFLUSH, MMX, FXSR, SSE, SSE2
    (1, 3, bits([0, 1, 2, 3, 4, 5, 6, 8, 9, 11, 13, 15, 16, 17, 19, 23, 24, 25, 26])),
    // FSGSBASE, SMEP, ERMS, INVPCID, RDSEED, ADX, SMAP, CLFLUSHOPT
    (7, 1, bits([0, 7, 9, 10, 18, 19, 20, 23])),
    // FSRM, MD_CLEAR, SPEC_CTRL, STIBP, ARCH_CAPABILITIES, SSBD
    (7, 3, bits([4, 10, 26, 27, 29, 31])),
    // The clock, no delay of port I/O, the clock's newer registers, a stable clock
    (KVM + 1, 0, bits([0, 1, 3, 24])),
    // LAHF, PREFETCHW
    (0x8000_0001, 2, bits([0, 8])),
    // SYSCALL, NX, 1 GiB pages, RDTSCP, long mode
    (0x8000_0001, 3, bits([11, 20, 26, 27, 29])),
    // IBPB, IBRS, STIBP, SSBD, VIRT_SSBD, SSB_NO
    (0x8000_0008, 1, bits([12, 14, 15, 24, 25, 26])),
    // The local APIC's timer runs in all sleep states.
    (6, 0, bits([2])),
];
/// Leaf 1 `ecx`. KVM's local APIC has that timer, but older ones do not list it.
const TSC_DEADLINE: u32 = 1 << 24;
/// Leaf 1 `edx`: the count of processors is valid.
const SEVERAL: u32 = 1 << 28;

/// The [CPUID of a boot](crate::machine::snapshot::Boot::cpuid) for a stock guest with the processor `cpu`.
pub fn template(host: &CpuId, cpu: Cpu) -> Vec<CpuidLeaf> {
    let of = |leaf| registers(host, leaf);
    let with_eax = |leaf, eax| (leaf, [eax, of(leaf)[1], of(leaf)[2], of(leaf)[3]]);
    let [leaf1, leaf7, extended] = cpu.bits();
    let avx = if cpu.level == Level::V3 { state::AVX } else { 0 };
    let mut leaves = vec![
        with_eax(0, of(0)[0].min(STATE)),
        (1, [of(1)[0], 8 << 8, HYPERVISOR | TSC_DEADLINE | leaf1 | of(1)[2] & XSAVE, 0]),
        (6, [0; 4]),
        (7, [0, leaf7, 0, 0]),
        with_eax(KVM, KVM + 1),
        (KVM + 1, [0; 4]),
        (MACHINE, [STOCK, of(MACHINE)[1], 0, 0]),
        with_eax(0x8000_0000, 0x8000_0008),
        (0x8000_0001, [of(0x8000_0001)[0], 0, extended, 0]),
        (0x8000_0008, [(of(0x8000_0008)[0] & 0xff).min(ADDRESS_BITS) | 48 << 8, 0, 0, 0]),
    ];
    for (leaf, register, bits) in FEATURES {
        let (_, own) = leaves.iter_mut().find(|(number, _)| *number == leaf).expect("it is listed above");
        own[register] |= of(leaf)[register] & bits;
    }
    // The caches, and the processor's name, which KVM leaves empty.
    leaves.extend([2, 0x8000_0005, 0x8000_0006].map(|leaf| (leaf, of(leaf))));
    leaves.extend(
        (0x8000_0002..=0x8000_0004)
            .map(|leaf| (leaf, __cpuid(leaf)))
            .map(|(leaf, it)| (leaf, [it.eax, it.ebx, it.ecx, it.edx])),
    );
    let caches = host.as_slice().iter().filter(|entry| entry.function == CACHES).map(|it| CpuidLeaf {
        leaf: CACHES,
        subleaf: Some(it.index),
        registers: [it.eax & 0x3fff, it.ebx, it.ecx, it.edx],
    });
    let leaves =
        leaves.into_iter().map(|(leaf, registers)| CpuidLeaf { leaf, subleaf: (leaf == 7).then_some(0), registers });
    leaves.chain(caches).chain(state_leaves(host, state::LEGACY | avx & of(STATE)[0])).collect()
}

pub fn is_stock(guest: &[CpuidLeaf]) -> bool {
    guest.iter().any(|leaf| leaf.leaf == MACHINE && leaf.registers[0] == STOCK)
}

/// Checks that `host` has the guest's vendor, and all its features.
pub fn check(guest: &[CpuidLeaf], host: &CpuId) -> Result<(), CpuMismatch> {
    let most = template(host, crate::machine::cpuid::offered(host));
    let first = |leaves: &[CpuidLeaf], leaf| {
        leaves.iter().find(|it| it.leaf == leaf && it.subleaf.unwrap_or(0) == 0).map_or([0; 4], |it| it.registers)
    };
    let features = FEATURES.into_iter().map(|(leaf, register, _)| (leaf, register)).chain([(STATE, 0)]);
    for (leaf, register) in [(0, 1), (0x8000_0008, 0)].into_iter().chain(features) {
        let [needed, offered] = [guest, &most].map(|leaves| first(leaves, leaf)[register]);
        let fits = match (leaf, register) {
            (0, _) => needed == offered,
            (0x8000_0008, 0) => needed <= offered,
            _ => needed & !offered == 0,
        };
        if !fits {
            return Err(CpuMismatch { leaf, register: ["eax", "ebx", "ecx", "edx"][register], needed, offered });
        }
    }
    Ok(())
}

/// The leaves of processor number `cpu`. All of them are cores of one package, without threads.
pub fn of_processor(template: &[CpuidLeaf], cpu: u8, cpus: u8) -> Vec<CpuidLeaf> {
    let (id, count) = (u32::from(cpu), u32::from(cpus));
    let (ids, id_bits) = (count.next_power_of_two(), count.next_power_of_two().ilog2());
    let mut leaves: Vec<CpuidLeaf> = template.iter().filter(|leaf| leaf.leaf != MACHINE).copied().collect();
    for CpuidLeaf { leaf, registers: [eax, ebx, ecx, edx], .. } in &mut leaves {
        match *leaf {
            1 => (*ebx, *edx) = (*ebx | id << 24 | ids << 16, *edx | if count > 1 { SEVERAL } else { 0 }),
            // The cores share only the third level.
            CACHES if *eax != 0 => *eax |= (ids - 1) << 26 | if *eax >> 5 & 7 == 3 { (ids - 1) << 14 } else { 0 },
            0x8000_0008 => *ecx = id_bits << 12 | (count - 1),
            _ => {}
        }
    }
    let levels = [[0, 1, 1 << 8, id], [id_bits, count, 2 << 8 | 1, id], [0, 0, 2, id]];
    let level = |(index, registers)| CpuidLeaf { leaf: TOPOLOGY, subleaf: Some(index), registers };
    leaves.extend((0..).zip(levels).map(level));
    leaves
}
