//! Converts the vector state between the machine's layout and this host's.
//!
//! Without hardware virtualisation, programs can reach registers that CPUID does not announce, so from [`Revision::V6`]
//! on a guest has room for those of any host. Another host needs them only if they are in use.

use kvm_bindings::{CpuId, kvm_xsave};
use lockstep_abi::cpu::host::SOFTWARE;
use lockstep_abi::cpu::state::{AVX, AVX512, AVX512_BYTES, LEGACY};

use super::cpuid::{self, Description, MACHINE, STATE};
use super::revision::Revision;
use super::snapshot::CpuidLeaf;

/// Indices of 32-bit words in an XSAVE area.
const IN_USE: usize = 512 / 4;
const AVX_WORDS: std::ops::Range<usize> = 576 / 4..832 / 4;
const AVX512_WORDS: std::ops::Range<usize> = AVX_WORDS.end..AVX512_BYTES.end / 4;

/// How many bytes earlier than the machine's layout these leaves put AVX-512. AMD leaves no room for Intel's MPX.
fn avx512_shift(leaves: &[CpuidLeaf]) -> u32 {
    let first = leaves.iter().find(|it| (it.leaf, it.subleaf) == (STATE, Some(AVX512.trailing_zeros())));
    first.map_or(0, |leaf| (AVX512_BYTES.start as u32).saturating_sub(leaf.registers[1]))
}

/// Changes a host's subleaves of [`STATE`] to the machine's layout.
pub(super) fn use_common_layout(leaves: &mut [CpuidLeaf]) {
    let shift = avx512_shift(leaves);
    for CpuidLeaf { subleaf, registers, .. } in leaves {
        match subleaf {
            Some(0) => registers[1..3].iter_mut().for_each(|size| *size += shift),
            Some(5..) => registers[1] += shift,
            _ => {}
        }
    }
}

/// A guest's vector state on one host.
pub(super) struct HostLayout {
    /// The guest's template, with this host's subleaves of [`STATE`].
    pub leaves: Vec<CpuidLeaf>,
    /// The guest's components that this host lacks, or turns off.
    pub missing: u32,
    /// See [`avx512_shift`].
    pub shift: u32,
    /// The components that a state may have.
    allowed: u32,
}

impl HostLayout {
    pub fn new(guest: &[CpuidLeaf], host: &CpuId) -> Self {
        let description = Description::of(guest);
        if description.revision < Revision::V6 {
            return HostLayout { leaves: guest.into(), missing: 0, shift: 0, allowed: !0 };
        }
        let (kept, _) = description.kept_state();
        let is_software = cpuid::registers(host, MACHINE)[1] & SOFTWARE != 0;
        let reachable = if is_software { kept } else { description.components };
        let allowed = reachable & (LEGACY | cpuid::registers(host, STATE)[0]);
        let mut leaves = Vec::from_iter(guest.iter().copied().filter(|it| it.leaf != STATE));
        leaves.extend(cpuid::state_leaves(host, allowed));
        HostLayout { shift: avx512_shift(&leaves), leaves, missing: kept & !allowed, allowed }
    }

    /// Converts an XSAVE area of this host.
    pub fn export(&self, kvm_xsave { region, .. }: &mut kvm_xsave) {
        region[IN_USE] &= self.allowed;
        if self.shift > 0 {
            region[AVX512_WORDS].rotate_right(self.shift as usize / 4);
            region[AVX512_WORDS.start..AVX512_BYTES.start / 4].fill(0);
        } else if self.missing & AVX512 != 0 {
            // This host may have other components there.
            region[AVX512_WORDS].fill(0);
        }
    }

    /// The opposite. Returns false if the area has values in registers that this host lacks.
    pub fn import(&self, kvm_xsave { region, .. }: &mut kvm_xsave) -> bool {
        let mut missing = [(AVX, AVX_WORDS), (AVX512, AVX512_WORDS)].into_iter().filter(|it| self.missing & it.0 != 0);
        region[IN_USE] &= self.allowed;
        region[AVX512_WORDS].rotate_left(self.shift as usize / 4);
        missing.all(|(_, words)| region[words].iter().all(|&word| word == 0))
    }
}

#[cfg(test)]
mod tests {
    use kvm_bindings::kvm_cpuid_entry2;

    use super::*;
    use crate::machine::Backend;
    use crate::machine::cpu::Cpu;

    /// A host without hardware virtualisation whose AVX-512 begins at this offset.
    fn host(avx512: Option<u32>) -> CpuId {
        let leaf = |function, index, eax, ebx| kvm_cpuid_entry2 {
            function,
            index,
            eax,
            ebx,
            ecx: !0,
            edx: !0,
            ..Default::default()
        };
        let mut all = Vec::from([0, 1, 0x8000_0000, 0x8000_0001, 0x8000_0008].map(|number| leaf(number, 0, !0, 0)));
        all.extend([leaf(STATE, 0, avx512.map_or(7, |_| 0xe7), 0), leaf(STATE, 2, 256, 576)]);
        all.extend(
            avx512
                .iter()
                .flat_map(|&at| [leaf(STATE, 5, 64, at), leaf(STATE, 6, 512, at + 64), leaf(STATE, 7, 1024, at + 576)]),
        );
        let mut host = CpuId::from_entries(&all).unwrap();
        cpuid::complete(&mut host, SOFTWARE, Backend::Process);
        host
    }

    #[test]
    fn avx512_has_one_layout_and_is_needed_only_while_it_is_used() {
        let [intel, amd, older] = [Some(1088), Some(832), None].map(host);
        let guest = cpuid::template_for(&amd, Cpu::BASELINE, Revision::V6);
        assert_eq!(guest, cpuid::template_for(&intel, Cpu::BASELINE, Revision::V6));
        assert_eq!(cpuid::check(&guest, &older), Ok(()));
        assert!(cpuid::check(&cpuid::template_for(&amd, Cpu::BASELINE, Revision::V5), &older).is_err());

        let ([intel, amd, older], mut state) =
            ([intel, amd, older].map(|it| HostLayout::new(&guest, &it)), kvm_xsave::default());
        assert!(older.import(&mut state));
        (state.region[IN_USE], state.region[832 / 4], state.region[2428 / 4]) = (0xe7, 1, 2);
        let on_amd = state.region;
        amd.export(&mut state);
        assert!(intel.import(&mut state) && [state.region[1088 / 4], state.region[2684 / 4]] == [1, 2]);
        assert!(amd.import(&mut state) && state.region == on_amd);
        assert!(!older.import(&mut state));
    }
}
