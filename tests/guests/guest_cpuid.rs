//! Tests that a guest at ring 0 gets exactly the CPUID values of the template, which are equal on all hosts of one
//! kind.

use std::path::Path;

use lockstep_machine::machine::cpuid::CpuKind;
use lockstep_machine::machine::interface::EndReason;
use lockstep_machine::machine::{Backend, Machine, Tracking};
use support::recording::image::image;
use support::recording::machine::{boot, boot_image};
use support::recording::script::Script;

/// The values in the guest: `eax`, `ebx`, `ecx` and `edx` of each (leaf, subleaf).
fn seen_by_a_guest(leaves: &[(u32, u32)]) -> Vec<[u32; 4]> {
    let mut code = vec![0xfc, 0xbf, 0, 0, 0x20, 0]; // cld; mov edi, 2 MiB
    for (leaf, subleaf) in leaves {
        code.push(0xb8); // mov eax, leaf
        code.extend(leaf.to_le_bytes());
        code.push(0xb9); // mov ecx, subleaf
        code.extend(subleaf.to_le_bytes());
        // cpuid; stosd; xchg eax, ebx; stosd; xchg eax, ecx; stosd; xchg eax, edx; stosd
        code.extend([0x0f, 0xa2, 0xab, 0x93, 0xab, 0x91, 0xab, 0x92, 0xab]);
    }
    code.extend([0xbe, 0, 0, 0x20, 0, 0xb9]); // mov esi, 2 MiB; mov ecx, bytes
    code.extend((leaves.len() as u32 * 16).to_le_bytes());
    code.extend([0x66, 0xba, 0xf8, 3, 0xf3, 0x6e]); // mov dx, COM1; rep outsb
    code.extend([0xb0, 0, 0xe6, 0xf4]); // mov al, 0; out 0xf4, al
    let mut machine = Machine::new(&boot_image(image(&code), ""), Tracking::Off).expect("a machine");
    let mut door = Script::default();
    assert_eq!(machine.run(&mut door).expect("it ends"), EndReason::Exit(0));
    let (words, rest) = door.screen.as_chunks::<4>();
    assert!(rest.is_empty() && words.len() == leaves.len() * 4, "{} bytes", door.screen.len());
    let registers = words.as_chunks::<4>().0;
    registers.iter().map(|leaf| leaf.map(u32::from_le_bytes)).collect()
}

#[test]
fn a_guest_sees_the_template_and_nothing_else() {
    let template = boot("").cpuid;
    let told = template.iter().map(|leaf| (leaf.leaf, leaf.subleaf.unwrap_or(0), leaf.registers));
    // A subleaf that does not exist, and leaves that KVM computes for some guests.
    let nothing = [(7, 1), (2, 0), (4, 0), (5, 0), (6, 0), (0xd, 1), (0x15, 0), (0x4000_0001, 0)];
    // Beyond the highest leaf of a range, Intel answers with the highest basic leaf, and AMD with zeros.
    let is_intel = CpuKind::of(&template).to_string().starts_with("GenuineIntel");
    let basic = template[0].registers[0];
    let highest = template.iter().find(|leaf| leaf.leaf == basic).expect("the highest leaf").registers;
    let answer = |leaf, subleaf| match leaf {
        0x4000_0001 => [0; 4],
        _ if is_intel && leaf > basic && subleaf == 0 => highest,
        _ => [0; 4],
    };
    let wanted: Vec<_> = told.chain(nothing.map(|(leaf, subleaf)| (leaf, subleaf, answer(leaf, subleaf)))).collect();
    let leaves: Vec<(u32, u32)> = wanted.iter().map(|&(leaf, subleaf, _)| (leaf, subleaf)).collect();
    // KVM's software virtualisation (PVM) adds the host's features, because it cannot hide them from ring 3.
    let adds_features = Backend::current() == Backend::Kvm && Path::new("/sys/module/kvm_pvm").exists();
    for ((leaf, subleaf, wanted), seen) in wanted.into_iter().zip(seen_by_a_guest(&leaves)) {
        let has_all = wanted.iter().zip(seen).all(|(&wanted, seen)| seen & wanted == wanted);
        let same = match leaf {
            0xd if adds_features => true,
            // KVM computes the size of the state that the guest has enabled, and this one has enabled nothing.
            0xd if subleaf == 0 => (wanted[0], wanted[2]) == (seen[0], seen[2]),
            1 | 7 | 0x8000_0001 if adds_features => has_all,
            0x15 if adds_features && is_intel => true,
            _ => wanted == seen,
        };
        assert!(same, "leaf {leaf:#x}.{subleaf}: {wanted:#x?}, but a guest sees {seen:#x?}");
    }
}
