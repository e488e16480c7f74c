//! The CPUID of a stock guest: the instruction sets of a [`Cpu`], what a kernel needs beside them, and the host's
//! mitigations.
//!
//! It leaves out what would add state to a checkpoint (machine checks, MTRRs, counters, nested virtualisation), and
//! all of KVM's paravirtual features but the clock. The time-stamp counter is not called invariant, because the next
//! host may have another frequency. It also leaves out what updates of Linux are known to withdraw, because an updated
//! host could not be the guest's backup.
//!
//! Source: Intel SDM vol. 2 CPUID; AMD APM vol. 3 appendix E; Linux's `Documentation/virt/kvm/x86/cpuid.rst`.

use std::arch::x86_64::__cpuid;

use kvm_bindings::{CpuId, kvm_cpuid_entry2};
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
/// The mitigations in further leaves, which a guest gets if its host has them: leaf, subleaf, register, bits.
const MITIGATIONS: [(u32, Option<u32>, usize, u32); 3] = [
    // PSFD, IPRED_CTRL, RRSBA_CTRL, DDPD_U, BHI_CTRL, MCDT_NO
    (7, Some(2), 3, bits([0, 1, 2, 3, 4, 5])),
    // LFENCE serialises, VERW_CLEAR, NULL_SEL_CLR_BASE, AUTOIBRS, SBPB, IBPB_BRTYPE, SRSO_NO, SRSO_USER_KERNEL_NO
    (0x8000_0021, None, 0, bits([2, 5, 6, 8, 27, 28, 29, 30])),
    // TSA_SQ_NO, TSA_L1_NO
    (0x8000_0021, None, 2, bits([1, 2])),
];
/// Leaf 7 `edx`. A template has it in `ecx` of [`MACHINE`], because a backup of release 0.4 would refuse it. Linux only
/// reads it at boot, to tell whether VERW clears the fill buffers.
const FLUSH_L1D: u32 = 1 << 28;
/// Leaf 7 `ebx`. Linux withdraws it on Zen 5. Only guests of release 0.4 have it.
const RDSEED: u32 = 1 << 18;
/// Leaf 1 `ecx`.
const PCID: u32 = 1 << 17;
/// The models of Intel's family 6 on which Linux withdraws PCID: Alder Lake, Gracemont and Raptor Lake.
const WITHOUT_PCID: [u32; 6] = [0x97, 0x9a, 0xbe, 0xb7, 0xba, 0xbf];
/// Leaf 1 `ecx`. KVM's local APIC has that timer, but older ones do not list it.
const TSC_DEADLINE: u32 = 1 << 24;
/// Leaf 1 `edx`: the count of processors is valid.
const SEVERAL: u32 = 1 << 28;

/// The [CPUID of a boot](crate::machine::snapshot::Boot::cpuid) for a stock guest with the processor `cpu`.
pub fn template(host: &CpuId, cpu: Cpu) -> Vec<CpuidLeaf> {
    let signature = registers(host, 1)[0];
    let (family, model) = (signature >> 8 & 0xf, signature >> 4 & 0xf | signature >> 12 & 0xf0);
    let mut leaves = all_of(host, cpu);
    for CpuidLeaf { leaf, subleaf, registers: [_, ebx, ecx, _] } in &mut leaves {
        match (*leaf, *subleaf) {
            (1, _) if family == 6 && WITHOUT_PCID.contains(&model) => *ecx &= !PCID,
            (7, Some(0)) => *ebx &= !RDSEED,
            _ => {}
        }
    }
    leaves
}

/// The same with the features that may be withdrawn.
fn all_of(host: &CpuId, cpu: Cpu) -> Vec<CpuidLeaf> {
    let of = |leaf| registers(host, leaf);
    let with_eax = |leaf, eax| (leaf, [eax, of(leaf)[1], of(leaf)[2], of(leaf)[3]]);
    let [leaf1, leaf7, extended] = cpu.bits();
    let avx = if cpu.level == Level::V3 { state::AVX } else { 0 };
    let mitigations = mitigations(host);
    let highest_subleaf = mitigations.iter().filter_map(|it| it.subleaf).fold(0, u32::max);
    let mut leaves = vec![
        with_eax(0, of(0)[0].min(STATE)),
        (1, [of(1)[0], 8 << 8, HYPERVISOR | TSC_DEADLINE | leaf1 | of(1)[2] & XSAVE, 0]),
        (6, [0; 4]),
        (7, [highest_subleaf, leaf7, 0, 0]),
        with_eax(KVM, KVM + 1),
        (KVM + 1, [0; 4]),
        (MACHINE, [STOCK, of(MACHINE)[1], of(7)[3] & FLUSH_L1D, 0]),
        with_eax(0x8000_0000, mitigations.iter().map(|it| it.leaf).fold(0x8000_0008, u32::max)),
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
    leaves.chain(mitigations).chain(caches).chain(state_leaves(host, state::LEGACY | avx & of(STATE)[0])).collect()
}

/// The leaves of [`MITIGATIONS`] in which `host` has any.
fn mitigations(host: &CpuId) -> Vec<CpuidLeaf> {
    let masked = |entry: &kvm_cpuid_entry2| {
        let (offered, mut found) = ([entry.eax, entry.ebx, entry.ecx, entry.edx], None);
        for (leaf, subleaf, register, bits) in MITIGATIONS {
            if (leaf, subleaf.unwrap_or(0)) == (entry.function, entry.index) && offered[register] & bits != 0 {
                let own = found.get_or_insert(CpuidLeaf { leaf, subleaf, registers: [0; 4] });
                own.registers[register] = offered[register] & bits;
            }
        }
        found
    };
    host.as_slice().iter().filter_map(masked).collect()
}

/// The registers of a leaf in a template; zeros where it is missing.
fn find(leaves: &[CpuidLeaf], leaf: u32, subleaf: u32) -> [u32; 4] {
    leaves.iter().find(|it| it.leaf == leaf && it.subleaf.unwrap_or(0) == subleaf).map_or([0; 4], |it| it.registers)
}

pub fn is_stock(guest: &[CpuidLeaf]) -> bool {
    guest.iter().any(|leaf| leaf.leaf == MACHINE && leaf.registers[0] == STOCK)
}

/// Checks that `host` has the guest's vendor, and all its features.
pub fn check(guest: &[CpuidLeaf], host: &CpuId) -> Result<(), CpuMismatch> {
    let most = all_of(host, crate::machine::cpuid::offered(host));
    let [guest, most] = [guest, &most].map(|template| of_processor(template, 0, 1));
    let features = FEATURES.into_iter().map(|(leaf, register, _)| (leaf, 0, register)).chain([(STATE, 0, 0)]);
    let mitigations = MITIGATIONS.map(|(leaf, subleaf, register, _)| (leaf, subleaf.unwrap_or(0), register));
    for (leaf, subleaf, register) in [(0, 0, 1), (0x8000_0008, 0, 0)].into_iter().chain(features).chain(mitigations) {
        let [needed, offered] = [&guest, &most].map(|leaves| find(leaves, leaf, subleaf)[register]);
        let fits = match (leaf, register) {
            (0, _) => needed == offered,
            (0x8000_0008, 0) => needed <= offered,
            _ => needed & !offered == 0,
        };
        if !fits {
            let register = if subleaf == 0 { ["eax", "ebx", "ecx", "edx"][register] } else { "edx of subleaf 2" };
            return Err(CpuMismatch { leaf, register, needed, offered });
        }
    }
    Ok(())
}

/// The leaves of processor number `cpu`. All of them are cores of one package, without threads.
pub(crate) fn of_processor(template: &[CpuidLeaf], cpu: u8, cpus: u8) -> Vec<CpuidLeaf> {
    let (id, count) = (u32::from(cpu), u32::from(cpus));
    let (ids, id_bits) = (count.next_power_of_two(), count.next_power_of_two().ilog2());
    let mut leaves: Vec<CpuidLeaf> = template.iter().filter(|leaf| leaf.leaf != MACHINE).copied().collect();
    for CpuidLeaf { leaf, subleaf, registers: [eax, ebx, ecx, edx] } in &mut leaves {
        match *leaf {
            1 => (*ebx, *edx) = (*ebx | id << 24 | ids << 16, *edx | if count > 1 { SEVERAL } else { 0 }),
            7 if *subleaf == Some(0) => *edx |= find(template, MACHINE, 0)[2] & FLUSH_L1D,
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

#[cfg(test)]
mod tests {
    use super::*;

    const ICE_LAKE: u32 = 0x606a6;
    const ALDER_LAKE: u32 = 0x90672;

    /// A host with every feature, but for these bits: leaf, subleaf, register, bits.
    fn host(signature: u32, lacks: &[(u32, u32, usize, u32)]) -> CpuId {
        let leaves = [(0, 0), (1, 0), (7, 0), (7, 2), (0x8000_0001, 0), (0x8000_0008, 0), (0x8000_0021, 0)];
        let entry = |(function, index)| {
            let mut registers = [if function == 1 { signature } else { !0 }, !0, !0, !0];
            for (.., register, bits) in lacks.iter().filter(|it| (it.0, it.1) == (function, index)) {
                registers[*register] &= !bits;
            }
            let [eax, ebx, ecx, edx] = registers;
            kvm_cpuid_entry2 { function, index, eax, ebx, ecx, edx, ..Default::default() }
        };
        CpuId::from_entries(&leaves.map(entry)).unwrap()
    }

    #[test]
    fn a_host_stays_a_backup_when_linux_withdraws_a_feature() {
        for (signature, withdrawn) in [(ICE_LAKE, (7, 0, 1, RDSEED)), (ALDER_LAKE, (1, 0, 2, PCID))] {
            let guest = template(&host(signature, &[]), Cpu::HIGHEST);
            assert_eq!(check(&guest, &host(signature, &[withdrawn])), Ok(()));
            assert_eq!(find(&guest, 1, 0)[2] & PCID != 0, signature == ICE_LAKE);
        }
    }

    #[test]
    fn a_guest_of_release_0_4_keeps_such_a_feature_and_a_refusal_names_the_remedy() {
        let guest = all_of(&host(ICE_LAKE, &[]), Cpu::HIGHEST);
        assert_eq!(check(&guest, &host(ICE_LAKE, &[])), Ok(()));
        let refusal = |lacks| check(&guest, &host(ICE_LAKE, &[lacks])).unwrap_err().to_string();
        let said = refusal((7, 0, 1, RDSEED));
        assert!(said.contains("lacks RDSEED") && said.contains("anew") && !said.contains("--cpu"), "{said}");
        assert!(refusal((7, 0, 1, lockstep_abi::cpu::SHA)).contains("--cpu"));
    }

    #[test]
    fn a_guest_gets_the_mitigations_of_its_host_and_needs_them_on_the_next() {
        let guest = template(&host(ICE_LAKE, &[]), Cpu::HIGHEST);
        let seen = of_processor(&guest, 0, 1);
        assert_eq!([find(&seen, 7, 0)[0], find(&seen, 0x8000_0000, 0)[0]], [2, 0x8000_0021]);
        // FLUSH_L1D, BHI_CTRL, AUTOIBRS, TSA_SQ_NO
        for it in [(7, 0, 3, FLUSH_L1D), (7, 2, 3, 1 << 4), (0x8000_0021, 0, 0, 1 << 8), (0x8000_0021, 0, 2, 2)] {
            let (leaf, subleaf, register, bit) = it;
            assert_ne!(find(&seen, leaf, subleaf)[register] & bit, 0, "{it:x?}");
            let older = host(ICE_LAKE, &[it]);
            assert_eq!(check(&guest, &older).map_err(|refusal| refusal.leaf), Err(leaf));
            assert_eq!(check(&template(&older, Cpu::HIGHEST), &host(ICE_LAKE, &[])), Ok(()));
        }
        assert_eq!(find(&guest, 7, 0)[3], bits([4, 10, 26, 27, 29, 31]), "all that release 0.4 accepts");
    }
}
