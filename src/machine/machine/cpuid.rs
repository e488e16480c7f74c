//! The guest's CPUID leaves: a fixed template, so that a guest sees the same processor on every host.
//!
//! The template has the instruction sets of a [`Cpu`]. It does not offer features with which KVM writes to guest memory by itself
//! (kvmclock, steal time, asynchronous page faults, PV EOI), nor those whose results cannot be logged (TSC, RDRAND,
//! RDSEED).
//!
//! Source: Intel SDM vol. 2 CPUID; AMD APM vol. 3 appendix E.

use kvm_bindings::{CpuId, KVM_CPUID_FLAG_SIGNIFCANT_INDEX, kvm_cpuid_entry2};
use std::fmt;

use lockstep_abi::cpu::{XSAVE, host, state};

use super::backend::Backend;
use super::cpu::{Cpu, Level};
use super::revision::Revision;
use super::snapshot::CpuidLeaf;
use super::vcpu_state::XSAVE_BYTES;
use super::vector_state;

/// The leaf that describes the XSAVE state.
pub(crate) const STATE: u32 = 0xd;
/// Bytes of an XSAVE area with only x87 and SSE.
const LEGACY_BYTES: u32 = 576;
/// lockstep's own leaf: the number of the [`Revision`] in `eax`, the kind of [`host`] in `ebx`, and 1 in `ecx` for
/// the back end `process`. Releases without it refuse such a guest. Leaf 0x4000_0001 stays empty, because guests look for the features of KVM there.
pub(crate) const MACHINE: u32 = 0x4000_0002;
/// Bits of a guest's physical addresses, so that it can move to any host with at least as many.
pub(crate) const ADDRESS_BITS: u32 = 39;

/// For tests: the environment variable with the low four bits of the model that this host reports.
const MODEL_VARIABLE: &str = "LOCKSTEP_CPU_MODEL";

/// Leaf 1 `ecx`: "a hypervisor is present". Set by lockstep, whether KVM offers it or not.
pub(crate) const HYPERVISOR: u32 = 1 << 31;
/// Leaf 1 `edx`: FPU, PSE, MSR, PAE, CX8, APIC, PGE, CMOV, PAT, PSE36, CLFLUSH, MMX, FXSR, SSE, SSE2. The machine has
/// no local APIC, but KVM shows one to every guest whose APIC base register has its reset value.
const LEAF1_EDX: u32 = 1
    | 1 << 3
    | 1 << 5
    | 1 << 6
    | 1 << 8
    | 1 << 9
    | 1 << 13
    | 1 << 15
    | 1 << 16
    | 1 << 17
    | 1 << 19
    | 1 << 23
    | 1 << 24
    | 1 << 25
    | 1 << 26;
/// Leaf 7 `ebx`: FSGSBASE. Linux programs use these instructions to set the base of their thread's data, and KVM
/// refuses `CR4.FSGSBASE` to a guest without this bit. Set even if KVM does not offer it, because its software
/// virtualisation (PVM) supports the instructions anyway.
pub(super) const FSGSBASE: u32 = 1;
/// Leaf 0x8000_0001 `ecx`: LAHF in long mode.
const EXTENDED_ECX: u32 = 1;
/// Leaf 0x8000_0001 `edx`: SYSCALL, NX, long mode.
const EXTENDED_EDX: u32 = 1 << 11 | 1 << 20 | 1 << 29;

/// This host cannot offer the guest's processor; the first register that differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this host cannot offer the guest's processor: CPUID leaf {leaf:#x}, {register}: needed {needed:#010x}, offered \
         {offered:#010x} ({})",
    self.remedy()
)]
pub struct CpuMismatch {
    /// The leaf.
    pub leaf: u32,
    /// `eax`, `ebx`, `ecx` or `edx`.
    pub register: &'static str,
    /// What the guest's template has.
    pub needed: u32,
    /// What this host's KVM supports.
    pub offered: u32,
}

impl CpuMismatch {
    fn remedy(&self) -> String {
        let [leaf1, leaf7, extended] = Cpu::HIGHEST.bits();
        let (of_cpu, names) = match (self.leaf, self.register) {
            (1, "ecx") => (leaf1 | XSAVE, &[(17, "PCID"), (30, "RDRAND")][..]),
            (7, "ebx") => (leaf7, &[(10, "INVPCID"), (18, "RDSEED")][..]),
            (0x8000_0001, "ecx") => (extended, &[][..]),
            (0 | 0x8000_0000 | STATE | MACHINE, _) | (0x8000_0008, "eax") => (!0, &[][..]),
            _ => (0, &[][..]),
        };
        let bit = (self.needed & !self.offered & !of_cpu).trailing_zeros();
        if bit == u32::BITS {
            let vendor = if matches!(self.leaf, 0 | STATE | MACHINE) { " of the same vendor" } else { "" };
            return format!("use a host{vendor} with all features of the guest; --cpu boots one with fewer");
        }
        let name = names.iter().find(|it| it.0 == bit).map_or_else(|| format!("bit {bit}"), |it| it.1.into());
        format!("it lacks {name}, which can depend on its Linux and its microcode; boot the guest anew on this host")
    }
}

/// The registers of `leaf` (subleaf 0) in `host`; zeros where it is missing.
pub(crate) fn registers(host: &CpuId, leaf: u32) -> [u32; 4] {
    let entry = host.as_slice().iter().find(|e| e.function == leaf && e.index == 0);
    entry.map_or([0; 4], |e| [e.eax, e.ebx, e.ecx, e.edx])
}

/// The most that guests can get on `host`.
pub fn offered(host: &CpuId) -> Cpu {
    Cpu::within([registers(host, 1)[2], registers(host, 7)[1], registers(host, 0x8000_0001)[2]])
}

/// The template for guests that start on this host, with all that it offers.
pub fn template(host: &CpuId) -> Vec<CpuidLeaf> {
    template_for(host, offered(host), Revision::CURRENT)
}

/// The template of a guest with the processor `cpu`, which keeps `revision` for as long as it lives. Before
/// [`Revision::V5`], all guests had [`Cpu::BASELINE`]. Vendor and model are those of the host.
pub fn template_for(host: &CpuId, cpu: Cpu, revision: Revision) -> Vec<CpuidLeaf> {
    let [_, ebx, ecx, edx] = registers(host, 0);
    let [signature, ..] = registers(host, 1);
    let [_, mut host_kind, backend, _] = registers(host, MACHINE);
    let mut address_width = registers(host, 0x8000_0008)[0] & 0xffff;
    let [mut leaf1, leaf7, extended] = cpu.bits();
    let (mut highest, mut highest_own, mut more) = (7, 0x4000_0000, Vec::new());
    if revision >= Revision::V5 {
        address_width = (address_width & 0xff).min(ADDRESS_BITS) | 48 << 8;
        // Without hardware virtualisation, generated code sees the host's features and uses their registers.
        let usable = match (host_kind & host::SOFTWARE != 0, cpu.level) {
            (true, _) => state::AVX | state::AVX512,
            (false, Level::V3) => state::AVX,
            (false, Level::V1 | Level::V2) => 0,
        };
        more = state_leaves(host, state::LEGACY | usable & registers(host, STATE)[0]);
        if revision >= Revision::V6 {
            vector_state::use_common_layout(&mut more);
            if registers(host, 1)[2] & XSAVE != 0 {
                host_kind |= host::KEEPS_ALL_STATE;
            }
        }
        if more.len() > 1 || host_kind & host::KEEPS_ALL_STATE != 0 {
            (highest, leaf1) = (STATE, leaf1 | XSAVE);
        }
        highest_own = MACHINE;
        more.push(CpuidLeaf { leaf: MACHINE, subleaf: None, registers: [revision.number(), host_kind, backend, 0] });
    }
    let text = |bytes: &[u8; 4]| u32::from_le_bytes(*bytes);
    let leaves = [
        (0, [highest, ebx, ecx, edx]),
        (1, [signature, 1 << 16 | 8 << 8, HYPERVISOR | leaf1, LEAF1_EDX]),
        (7, [0, FSGSBASE | leaf7, 0, 0]),
        (0x4000_0000, [highest_own, text(b"Lock"), text(b"step"), text(b"FTVM")]),
        (0x8000_0000, [0x8000_0008, ebx, ecx, edx]),
        (0x8000_0001, [signature, 0, EXTENDED_ECX | extended, EXTENDED_EDX]),
        (0x8000_0008, [address_width, 0, 0, 0]),
    ]
    // Leaf 7 has several subleaves; the guest gets only the first.
    .map(|(leaf, registers)| CpuidLeaf { leaf, subleaf: (leaf == 7).then_some(0), registers });
    leaves.into_iter().chain(more).collect()
}

/// The subleaves of [`STATE`] for these components. Also a guest without XSAVE gets the first one: without it, Linux
/// 5.17 to 5.19.11 leaves the x87 and SSE registers out of the processor's state.
pub(crate) fn state_leaves(host: &CpuId, components: u32) -> Vec<CpuidLeaf> {
    let extended = host.as_slice().iter().filter(|entry| entry.function == STATE && (2..8).contains(&entry.index));
    let mut leaves: Vec<CpuidLeaf> = extended
        .filter(|entry| components >> entry.index & 1 == 1)
        .map(|entry| CpuidLeaf { leaf: STATE, subleaf: Some(entry.index), registers: [entry.eax, entry.ebx, 0, 0] })
        .collect();
    let bytes = leaves.iter().map(|leaf| leaf.registers[0] + leaf.registers[1]).max().unwrap_or(LEGACY_BYTES);
    leaves.insert(0, CpuidLeaf { leaf: STATE, subleaf: Some(0), registers: [components, bytes, bytes, 0] });
    leaves
}

/// The registers of `leaf` (subleaf 0) in a template; zeros where it is missing.
fn registers_in(guest: &[CpuidLeaf], leaf: u32) -> [u32; 4] {
    guest
        .iter()
        .find(|known| known.leaf == leaf && known.subleaf.unwrap_or(0) == 0)
        .map_or([0; 4], |leaf| leaf.registers)
}

/// What a template says, in the terms of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Description {
    /// The instruction sets.
    pub cpu: Cpu,
    /// The revision of the machine that booted the guest; [`Revision::V4`] stands for earlier ones too.
    pub revision: Revision,
    /// The bits of [`host`] for the host that booted it. Unknown, and 0, before [`Revision::V5`].
    pub host: u32,
    /// The components of the XSAVE state.
    pub components: u32,
    /// The bytes of an XSAVE area for them.
    pub state_bytes: u32,
}

impl Description {
    /// Describes a template.
    pub fn of(guest: &[CpuidLeaf]) -> Self {
        let leaf = |leaf| registers_in(guest, leaf);
        let ([number, host, ..], [components, _, bytes, _]) = (leaf(MACHINE), leaf(STATE));
        Description {
            cpu: Cpu::within([leaf(1)[2], leaf(7)[1], leaf(0x8000_0001)[2]]),
            revision: match number {
                ..=4 => Revision::V4,
                6 => Revision::V6,
                // Also the stock machine.
                _ => Revision::V5,
            },
            host,
            components: components | state::LEGACY,
            state_bytes: bytes.clamp(LEGACY_BYTES, XSAVE_BYTES as u32),
        }
    }

    /// Whether the guest has XSAVE, and so XCR0.
    pub(crate) fn has_xsave(&self) -> bool {
        self.kept_state().0 != state::LEGACY
    }

    /// The components that the machine's state has room for, and the bytes for them.
    pub(crate) fn kept_state(&self) -> (u32, u32) {
        match self.host & host::KEEPS_ALL_STATE {
            0 => (self.components, self.state_bytes),
            _ => (state::ALL, state::AVX512_BYTES.end as u32),
        }
    }
}

/// Checks that `host` can run a guest with this template: it has all the features, and before [`Revision::V6`] the
/// same vendor.
pub fn check(guest: &[CpuidLeaf], host: &CpuId) -> Result<(), CpuMismatch> {
    let is_portable = Description::of(guest).revision >= Revision::V6;
    // The layout of the XSAVE state is the same for all processors of a vendor.
    for wanted in guest.iter().filter(|wanted| wanted.leaf != STATE || wanted.subleaf == Some(0)) {
        let offered = registers(host, wanted.leaf);
        for (i, register) in ["eax", "ebx", "ecx", "edx"].into_iter().enumerate() {
            let (needed, offered) = (wanted.registers[i], offered[i]);
            let fits = match (wanted.leaf, register) {
                (0 | 0x8000_0000, "eax") => needed <= offered,
                (0 | STATE, _) if is_portable => true,
                (0, _) => needed == offered,
                (0x8000_0008, "eax") => (needed & 0xff).min(ADDRESS_BITS) <= offered & 0xff,
                (1, "ecx") => needed & !HYPERVISOR & !offered == 0,
                (7, "ebx") => needed & !FSGSBASE & !offered == 0,
                (STATE, "eax") => needed & !state::LEGACY & !offered == 0,
                (MACHINE, "eax") => needed <= Revision::CURRENT.number(),
                // The model, the vendor once more, and what lockstep sets.
                (1 | 0x8000_0001, "eax") | (1, "ebx") | (0x8000_0000 | 0x4000_0000 | STATE | MACHINE, _) => true,
                _ => needed & !offered == 0,
            };
            if !fits {
                return Err(CpuMismatch { leaf: wanted.leaf, register, needed, offered });
            }
        }
    }
    Ok(())
}

/// How `host` differs from the one that booted `guest`, in ways that can change an execution: undefined flags,
/// approximating instructions, and what generated code sees. `None`: it does not.
pub fn difference(guest: &[CpuidLeaf], host: &CpuId) -> Option<String> {
    let [there, here] = [guest, &template(host)].map(CpuKind::of);
    let models = (there.model() != here.model()).then(|| contrast(there.model(), here.model()));
    models.or_else(|| difference_in_kind(guest, host))
}

/// The same without the model: another back end, or another kind of KVM or of core.
pub fn difference_in_kind(guest: &[CpuidLeaf], host: &CpuId) -> Option<String> {
    const NAMES: [(u32, [&str; 2]); 2] = [
        (host::SOFTWARE, ["hardware virtualisation", "KVM without hardware virtualisation"]),
        (host::EFFICIENCY_CORES, ["performance cores", "efficiency cores"]),
    ];
    let there = Some(Description::of(guest)).filter(|booted| booted.revision >= Revision::V5)?.host;
    let [_, here, backend, _] = registers(host, MACHINE);
    if backend != registers_in(guest, MACHINE)[2] {
        let name = |is_process| if is_process { "the back end `process`" } else { "KVM" };
        return Some(contrast(name(backend == 0), name(backend != 0)));
    }
    let (bit, names) = NAMES.into_iter().find(|(bit, _)| (there ^ here) & bit != 0)?;
    Some(contrast(names[usize::from(there & bit != 0)], names[usize::from(here & bit != 0)]))
}

/// What besides the model must be equal for two hosts to execute alike, such as `kvm` or `process+efficiency-cores`.
pub fn kind_of_host() -> String {
    let (kind, backend) = (super::processors::host_kind(), Backend::current());
    let name = if backend == Backend::Kvm && kind & host::SOFTWARE != 0 { "pvm" } else { backend.name() };
    format!("{name}{}", if kind & host::EFFICIENCY_CORES != 0 { "+efficiency-cores" } else { "" })
}

fn contrast(there: &str, here: &str) -> String {
    format!("the guest booted on {there}, and this host has {here}")
}

/// Completes what a back end says that it supports: adds the kind of host, and what ring 3 can use on it anyway.
pub(super) fn complete(supported: &mut CpuId, host_kind: u32, backend: Backend) {
    let mut entries: Vec<kvm_cpuid_entry2> = supported.as_slice().to_vec();
    entries.retain(|entry| entry.function != MACHINE);
    let (eax, ecx) = (Revision::CURRENT.number(), u32::from(backend == Backend::Process));
    entries.push(kvm_cpuid_entry2 { function: MACHINE, eax, ebx: host_kind, ecx, ..Default::default() });
    if host_kind & host::SOFTWARE != 0 {
        let [leaf1, leaf7, extended] = Cpu::HIGHEST.bits();
        for entry in entries.iter_mut().filter(|entry| entry.index == 0) {
            let native = std::arch::x86_64::__cpuid_count(entry.function, 0);
            match entry.function {
                1 => entry.ecx |= native.ecx & leaf1,
                7 => entry.ebx |= native.ebx & leaf7,
                0x8000_0001 => entry.ecx |= native.ecx & extended,
                _ => {}
            }
        }
    }
    if let Some(model) = std::env::var(MODEL_VARIABLE).ok().and_then(|text| text.parse::<u32>().ok()) {
        entries.iter_mut().filter(|it| it.function == 1).for_each(|it| it.eax = it.eax & !0xf0 | (model & 15) << 4);
    }
    *supported = CpuId::from_entries(&entries).expect("KVM has fewer leaves than it has room for");
}

/// The template as KVM needs it.
pub(crate) fn to_kvm(guest: &[CpuidLeaf]) -> Option<CpuId> {
    let entries: Vec<kvm_cpuid_entry2> = guest
        .iter()
        .map(|l| kvm_cpuid_entry2 {
            function: l.leaf,
            index: l.subleaf.unwrap_or(0),
            flags: if l.subleaf.is_some() { KVM_CPUID_FLAG_SIGNIFCANT_INDEX } else { 0 },
            eax: l.registers[0],
            ebx: l.registers[1],
            ecx: l.registers[2],
            edx: l.registers[3],
            ..Default::default()
        })
        .collect();
    CpuId::from_entries(&entries).ok()
}

/// The kind of CPU in a template: vendor, family, model, stepping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CpuKind(String);

impl CpuKind {
    /// The kind in `guest`.
    pub fn of(guest: &[CpuidLeaf]) -> Self {
        let leaf = |leaf| registers_in(guest, leaf);
        let [_, b, c, d] = leaf(0);
        let vendor: Vec<u8> = [b, d, c].iter().flat_map(|r| r.to_le_bytes()).collect();
        let eax = leaf(1)[0];
        let base = eax >> 8 & 0xf;
        let family = if base == 0xf { base + (eax >> 20 & 0xff) } else { base };
        let model = (eax >> 4 & 0xf) | if base == 0xf || base == 6 { eax >> 12 & 0xf0 } else { 0 };
        CpuKind(format!("{} family {family} model {model} stepping {}", String::from_utf8_lossy(&vendor), eax & 0xf))
    }

    /// Vendor, family and model. Steppings only mend errata, so they do not matter for a pair.
    pub fn model(&self) -> &str {
        self.0.rsplit_once(" stepping ").map_or(&self.0, |(model, _)| model)
    }
}

impl fmt::Display for CpuKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> CpuId {
        let leaf =
            |function, eax, ebx, ecx, edx| kvm_cpuid_entry2 { function, eax, ebx, ecx, edx, ..Default::default() };
        CpuId::from_entries(&[
            leaf(0, 0x10, 1, 2, 3),
            leaf(1, 0x00b0_0f21, 0, !0, !0),
            leaf(0x8000_0000, 0x8000_0028, 1, 2, 3),
            leaf(0x8000_0001, 0x00b0_0f21, 0, !0, !0),
            leaf(0x8000_0008, 0x3030, 0, 0, 0),
        ])
        .unwrap()
    }

    #[test]
    fn a_host_offers_its_own_template() {
        check(&template(&host()), &host()).unwrap();
        assert_eq!(CpuKind::of(&template(&host())).0, "\u{1}\0\0\0\u{3}\0\0\0\u{2}\0\0\0 family 26 model 2 stepping 1");
    }

    #[test]
    fn a_host_need_not_repeat_vendor_and_model_in_the_extended_leaves() {
        let mut intel = host();
        let [_, _, highest, features, _] = intel.as_mut_slice() else { panic!("five leaves") };
        (highest.ebx, highest.ecx, highest.edx, features.eax) = (0, 0, 0, 0);
        assert_eq!(template(&intel), template(&host()));
        assert_eq!(check(&template(&intel), &intel), Ok(()));
        // Leaf 0 still tells the vendors apart, for the guests that need theirs.
        intel.as_mut_slice()[0].ebx += 1;
        assert_eq!(check(&template(&host()), &intel), Ok(()));
        let refused = check(&template_for(&host(), Cpu::BASELINE, Revision::V5), &intel).unwrap_err();
        assert_eq!((refused.leaf, refused.register), (0, "ebx"));
    }

    #[test]
    fn a_missing_feature_is_named() {
        let guest = template(&host());
        let mut other = host();
        other.as_mut_slice()[1].edx &= !(1 << 26);
        let refused = check(&guest, &other).unwrap_err();
        assert_eq!((refused.leaf, refused.register), (1, "edx"));
    }

    #[test]
    fn another_model_runs_the_guest_and_is_named_but_another_stepping_is_not() {
        let (guest, mut other) = (template(&host()), host());
        other.as_mut_slice()[1].eax += 1;
        other.as_mut_slice()[4].eax = 0x3027;
        assert_eq!((check(&guest, &other), difference(&guest, &other)), (Ok(()), None));
        other.as_mut_slice()[1].eax += 0x10;
        assert_eq!(check(&guest, &other), Ok(()));
        let said = difference(&guest, &other).unwrap();
        assert!(said.contains("family 26 model 2, and this host has") && said.ends_with("model 3"), "{said}");
    }

    #[test]
    fn another_back_end_or_kind_of_kvm_or_core_is_named() {
        for (kind, backend, end) in [
            (host::SOFTWARE, Backend::Kvm, "without hardware virtualisation"),
            (host::EFFICIENCY_CORES, Backend::Kvm, "efficiency cores"),
            (host::SOFTWARE, Backend::Process, "`process`"),
        ] {
            let mut other = host();
            complete(&mut other, kind, backend);
            assert!(difference(&template(&host()), &other).is_some_and(|said| said.ends_with(end)));
            assert_eq!(
                difference(&template_for(&host(), Cpu::BASELINE, Revision::V4), &other),
                None,
                "it is not known"
            );
        }
    }

    #[test]
    fn a_guest_of_a_later_revision_is_refused() {
        let mut guest = template(&host());
        assert_eq!(Description::of(&guest).revision, Revision::CURRENT);
        guest.last_mut().unwrap().registers[0] += 1;
        assert_eq!(check(&guest, &host()).unwrap_err().leaf, MACHINE);
    }
}
