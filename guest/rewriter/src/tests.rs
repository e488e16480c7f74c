//! Tests that check every patch of programs and libraries on this machine, and that damaged files are handled.

extern crate std;

use crate::elf::Image;
use crate::functions::{self, Function};
use crate::scan::Found;
use crate::{Patch, Rewritten, Targets, Trapped, rewrite};
use alloc::vec::Vec;
use iced_x86::{Decoder, DecoderOptions, FlowControl, Instruction};
use std::fs;

const TARGETS: Targets = Targets {
    count: 0x1000_0000,
    limit: 0x1000_0040,
    doorbell: 0xd000_0000,
    ticks: 0x1000_0080,
    seen_ticks: 0x1000_0088,
    syscall: 0x1000_1000,
    preempt: 0x1000_1100,
    scratch: 0x1000_00c0,
};

fn decode(code: &[u8], address: u64) -> Instruction {
    Decoder::with_ip(64, code, address, DecoderOptions::NONE).decode()
}

/// All instructions of a function.
fn instructions<'a>(image: &'a Image, function: &Function) -> impl Iterator<Item = Instruction> + use<'a> {
    let code = &image.code(function.start).expect("code")[..(function.end - function.start) as usize];
    Decoder::with_ip(64, code, function.start, DecoderOptions::NONE).into_iter()
}

/// Checks all patches and stubs of a file, and returns the result for further checks.
fn check(name: &str) -> Option<Rewritten> {
    let Ok(file) = fs::read(name) else {
        std::println!("{name} is not here");
        return None;
    };
    Some(check_file(name, &file))
}

/// All functions of an image, and what is found in them.
fn analyse(image: &Image) -> (Vec<Function>, Found) {
    let mut functions = functions::find(image);
    let mut found = crate::scan::scan(image, &functions, &|| true).expect("a good file");
    let unreadable = found.unreadable.clone();
    let unlisted = crate::add_unlisted(image, &functions, &mut found, &mut Vec::new(), &|| true).expect("a good file");
    functions.retain(|function| !unreadable.contains(&function.start));
    functions.extend(unlisted);
    functions.sort_unstable();
    (functions, found)
}

/// The same file without its unwind tables.
fn without_tables(file: &[u8]) -> Vec<u8> {
    let (mut file, image) = (file.to_vec(), Image::read(file).expect("a good file"));
    let offset =
        |table| image.from(table).expect("a table").as_ptr() as usize - image.segments[0].bytes.as_ptr() as usize;
    if let Some(table) = image.unwind_table {
        file[offset(table)..][..4].fill(0);
    }
    file
}

fn check_file(name: &str, file: &[u8]) -> Rewritten {
    let image = Image::read(file).expect("a good file");
    let (functions, Found { targets, .. }) = analyse(&image);
    let machine = crate::Machine { components: 3, cpuid: Some(TARGETS.syscall), progress: &|| true };
    let rewrite = || crate::rewrite_with(file, &TARGETS, &machine);
    let rewritten = rewrite().expect("a good file").expect("functions");
    assert!(rewrite() == Ok(Some(rewritten.clone())), "{name}: the same file, another result");
    let Rewritten { patches, stubs_at, stubs, statistics, .. } = &rewritten;
    let in_stubs = |address: u64| (*stubs_at..stubs_at + stubs.len() as u64).contains(&address);
    let end = |patch: &Patch| patch.address + patch.bytes().len() as u64;
    assert!(patches.windows(2).all(|pair| end(&pair[0]) <= pair[1].address), "{name}: patches overlap");

    let patch_at = |address| patches.binary_search_by_key(&address, |patch| patch.address).ok().map(|at| &patches[at]);
    // Addresses inside the jumps that replace instructions.
    let overwritten = |address: u64| {
        let before = patches.partition_point(|patch| patch.address < address).checked_sub(1);
        before.is_some_and(|index| patches[index].bytes().len() == 5 && address < end(&patches[index]))
    };
    let mut met = 0;
    for function in &functions {
        // The end of the instructions that were moved into the current stub.
        let mut detour = 0;
        for instruction in instructions(&image, function) {
            let (address, next) = (instruction.ip(), instruction.next_ip());
            if instruction.is_invalid() {
                break;
            }
            if matches!(instruction.flow_control(), FlowControl::ConditionalBranch | FlowControl::UnconditionalBranch) {
                let target = instruction.near_branch_target();
                assert!(!overwritten(target), "{name}: {address:#x} jumps into a detour");
            }
            if let Some(patch) = patch_at(address) {
                met += 1;
                match patch.bytes() {
                    [0xe9, distance @ ..] if distance.len() == 4 => {
                        let distance = i32::from_le_bytes(distance.try_into().expect("4 bytes"));
                        let stub = (address + 5).wrapping_add_signed(distance.into());
                        assert!(in_stubs(stub), "{name}: {address:#x} leads to {stub:#x}");
                        detour = check_stub(name, &image, &rewritten, address, stub);
                    }
                    short => {
                        let trapped = Trapped::of(&instruction).expect("an instruction that has to trap");
                        assert_eq!(Trapped::decode(short), Some((trapped, instruction.len())), "{name}: {address:#x}");
                    }
                }
            } else if let Some(patch) = patch_at(next - 4).filter(|patch| patch.bytes().len() == 4) {
                met += 1;
                let distance = i32::from_le_bytes(patch.bytes().try_into().expect("4 bytes"));
                let stub = next.wrapping_add_signed(distance.into());
                assert!(in_stubs(stub), "{name}: {address:#x} leads to {stub:#x}");
                // The stub ends in a jump to the old target.
                let code = &stubs[(stub - stubs_at) as usize..];
                let mut stub = Decoder::with_ip(64, code, stub, DecoderOptions::NONE).into_iter();
                let last = stub.find(|i| i.flow_control() == FlowControl::UnconditionalBranch).expect("a jump");
                assert_eq!(last.near_branch_target(), instruction.near_branch_target(), "{name}: {address:#x}");
            } else {
                assert!(!overwritten(address) || next <= detour, "{name}: {address:#x} is damaged");
                let entered = targets.indirect.contains(address);
                assert!(!overwritten(address) || !entered, "{name}: a table leads into a detour, to {address:#x}");
            }
        }
    }
    assert_eq!(met, patches.len(), "{name}: patches outside of instructions");
    std::println!("{name}: {statistics:?}");
    rewritten
}

/// Compares the instructions in a stub with the originals from `start` on. Returns the end of the originals.
fn check_stub(name: &str, image: &Image, rewritten: &Rewritten, start: u64, stub: u64) -> u64 {
    let code = &rewritten.stubs[(stub - rewritten.stubs_at) as usize..];
    // The program's address that corresponds to the position in the stub, and the highest one so far.
    let (mut address, mut end) = (start, start);
    for moved in Decoder::with_ip(64, code, stub, DecoderOptions::NONE) {
        assert!(!moved.is_invalid(), "{name}: the stub for {start:#x}");
        end = end.max(address);
        let Some(origin) = rewritten.origin(moved.ip()) else {
            let original = decode(image.code(address).expect("code"), address);
            match moved.flow_control() {
                // Back to the first copy of an unrolled loop.
                FlowControl::UnconditionalBranch if moved.near_branch_target() == stub => break,
                FlowControl::UnconditionalBranch => {
                    assert_eq!(moved.near_branch_target(), address, "{name}: the stub for {start:#x}");
                    break;
                }
                FlowControl::IndirectBranch => break, // into the kernel
                // The end of one copy of an unrolled loop: leaves the loop, or continues with the next copy.
                FlowControl::ConditionalBranch if moved.near_branch_target() == original.next_ip() => {
                    assert_eq!(original.near_branch_target(), start, "{name}: the stub for {start:#x}");
                    end = original.next_ip();
                    address = start;
                }
                _ => {}
            }
            continue;
        };
        // If the last jump of an unrolled loop is unconditional, there is nothing between two copies.
        if origin == start && address != start {
            let original = decode(image.code(address).expect("code"), address);
            assert_eq!(original.near_branch_target(), start, "{name}: the stub for {start:#x}");
            end = original.next_ip();
            address = start;
        }
        assert_eq!(origin, address, "{name}: the stub for {start:#x}");
        let original = decode(image.code(origin).expect("code"), origin);
        assert_eq!(moved.mnemonic(), original.mnemonic());
        let target = original.near_branch_target();
        assert!(moved.near_branch_target() == target || (start..start + 64).contains(&target));
        if original.is_ip_rel_memory_operand() {
            assert_eq!(moved.ip_rel_memory_address(), original.ip_rel_memory_address());
        }
        address = original.next_ip();
        if matches!(moved.flow_control(), FlowControl::UnconditionalBranch | FlowControl::IndirectBranch) {
            break;
        }
    }
    let address = end.max(address);
    assert!(address >= start + 5, "{name}: the stub for {start:#x} holds too little");
    address
}

#[test]
fn real_files() {
    let libc = check("/lib/x86_64-linux-gnu/libc.so.6").expect("libc").statistics;
    assert!(libc.system_calls > 400 && libc.system_calls_left < 20, "{libc:?}");
    let linker = check("/lib64/ld-linux-x86-64.so.2").expect("ld.so").statistics;
    assert!(linker.trapped > 0, "ld.so reads the time stamp counter: {linker:?}");
    for name in [
        "/bin/bash",
        "/usr/bin/redis-server",
        "/usr/lib/x86_64-linux-gnu/libcrypto.so.3",
        "/usr/lib/x86_64-linux-gnu/libstdc++.so.6",
    ] {
        if let Some(Rewritten { statistics, .. }) = check(name) {
            assert!(statistics.safepoints > 5 * statistics.safepoints_left, "{name}: {statistics:?}");
        }
    }
}

/// The tables tell whether the code that is found without them is the real one. `FILES` names other files.
#[test]
fn files_without_unwind_tables() {
    let usual = "/bin/bash /lib/x86_64-linux-gnu/libc.so.6 /usr/lib/x86_64-linux-gnu/libcrypto.so.3";
    for name in std::env::var("FILES").unwrap_or(usual.into()).split_whitespace() {
        let file = fs::read(name).expect("a file");
        let (image, bare) = (Image::read(&file).expect("a good file"), without_tables(&file));
        let (real, found) = analyse(&image);
        let explored = analyse(&Image::read(&bare).expect("a good file")).0;
        let starts = |functions: &[Function]| -> Vec<u64> {
            functions.iter().flat_map(|function| instructions(&image, function)).map(|one| one.ip()).collect()
        };
        let (real_starts, explored_starts) = (starts(&real), starts(&explored));
        let (right, wrong): (Vec<u64>, Vec<u64>) = explored_starts
            .into_iter()
            .filter(|&address| functions::index_of(&real, address).is_some())
            .partition(|address| real_starts.binary_search(address).is_ok());
        assert!(wrong.is_empty(), "{name}: no instructions: {wrong:x?}");
        assert!(right.len() * 100 >= real_starts.len() * 98, "{name}: {} of {}", right.len(), real_starts.len());
        let rewritten = check_file(name, &bare);
        let mut trapped = found.patches.iter().filter(|patch| rewritten.patches.binary_search(patch).is_err());
        assert_eq!(trapped.next(), None, "{name}: it is not trapped");
        let outside = rewritten.patches.iter().find(|patch| functions::index_of(&real, patch.address).is_none());
        assert_eq!(outside, None, "{name}: this may be data");
        for patch in rewritten.patches.iter().filter(|patch| patch.bytes().len() == 5) {
            let mut overwritten = patch.address + 1..patch.address + 5;
            assert!(!overwritten.any(|address| found.targets.direct.contains(address)), "{name}: {patch:x?}");
        }
    }
}

/// A program that the C linker has linked has no section for its table.
#[test]
fn go_program_without_a_section() {
    let Ok(file) = fs::read("/usr/bin/etcd") else { return std::println!("etcd is not here") };
    let mut image = Image::read(&file).expect("a good file");
    let expected = functions::find(&image);
    image.go_table = None;
    assert!(functions::find(&image) == expected);
}

/// A Go program has its own table of functions.
#[test]
fn go_program() {
    if let Some(Rewritten { statistics, .. }) = check("/usr/bin/etcd") {
        assert!(statistics.functions > 10_000 && statistics.system_calls > 5, "{statistics:?}");
        assert!(statistics.unreadable_functions > 0, "its build ID looks like a function: {statistics:?}");
    }
}

/// Since Go 1.26, the table does not say where the code starts. This gives an older program that layout.
#[test]
fn go_program_with_a_module_section() {
    let Ok(mut file) = fs::read("/usr/bin/etcd") else { return std::println!("etcd is not here") };
    let image = Image::read(&file).expect("a good file");
    let (expected, table) = (functions::find(&image), image.go_table.expect("a table"));
    // The runtime's description of the module begins with the table's address.
    let mut words = image.segments.last().map(|data| (data.address..data.end()).step_by(8)).expect("data");
    let module = words.find(|&at| crate::elf::u64_at(image.from(at).unwrap(), 0) == Some(table));
    let table = image.from(table).expect("a table").as_ptr() as usize - file.as_ptr() as usize;
    file[table + 24..][..8].fill(0);
    assert!(functions::find(&Image::read(&file).unwrap()).len() < 1000);

    // The first section gets the new one's name and address.
    let word = |at| crate::elf::u64_at(&file, at).unwrap() as usize;
    let (sections, names) = (word(40), word(56) >> 48);
    let names = word(sections + 64 * names + 24);
    let end = file.len();
    file.extend(b".go.module\0");
    file[sections + 64..][..4].copy_from_slice(&((end - names) as u32).to_le_bytes());
    file[sections + 64 + 16..][..8].copy_from_slice(&module.expect("a module").to_le_bytes());
    assert!(functions::find(&Image::read(&file).unwrap()) == expected);
}

/// Damaged files must give an error or a result, but no panic.
#[test]
fn damaged_files() {
    let file = fs::read("/bin/true").expect("a program");
    assert!(rewrite(&[], &TARGETS).is_err());
    for length in (0..file.len()).step_by(97) {
        let _ = rewrite(&file[..length], &TARGETS);
    }
    // Damage headers, unwind tables and the rest at random positions, with a fixed seed.
    let mut generator = lockstep_kernels::random::Random::new(1);
    let mut random = |below: usize| generator.index(below);
    let mut answers = [0; 3];
    for round in 0..1000 {
        let mut damaged: Vec<u8> = file.clone();
        let area = [64 + 56 * 13, file.len()][round % 2];
        for _ in 0..1 + random(20) {
            damaged[16 + random(area - 16)] = [0, 0xff, random(256) as u8][random(3)];
        }
        answers[match rewrite(&damaged, &TARGETS) {
            Ok(Some(_)) => 0,
            Ok(None) => 1,
            Err(_) => 2,
        }] += 1;
    }
    assert!(answers.iter().all(|&count| count > 10), "{answers:?}");
}

#[test]
fn trapped_instructions() {
    let bytes: [&[u8]; 10] = [
        &[0x0f, 0x31],                   // rdtsc
        &[0x0f, 0x01, 0xf9],             // rdtscp
        &[0x0f, 0xa2],                   // cpuid
        &[0x0f, 0x01, 0xd0],             // xgetbv
        &[0x0f, 0x33],                   // rdpmc
        &[0x0f, 0xc7, 0xf2],             // rdrand edx
        &[0x66, 0x41, 0x0f, 0xc7, 0xfa], // rdseed r10w
        &[0x49, 0x0f, 0xc7, 0xf7],       // rdrand r15
        &[0xf3, 0x0f, 0xc7, 0xf9],       // rdpid rcx
        &[0x66, 0x0f, 0x31],             // rdtsc with a prefix that does nothing
    ];
    for code in bytes {
        let instruction = decode(code, 0);
        let trapped = Trapped::of(&instruction).expect("a trapped instruction");
        let (new, size) = trapped.encode(code.len());
        let new = [&new[..size], &code[size..]].concat();
        assert!(decode(&new, 0).is_invalid(), "{new:x?}");
        assert_eq!(Trapped::decode(&new), Some((trapped, code.len())));
    }
    let random = Trapped::of(&decode(bytes[7], 0));
    assert_eq!(random, Some(Trapped::Random { register: 15, width: 8 }));
    assert_eq!(Trapped::decode(&[0x0f, 0x0b]), None, "a program that ends itself");
}
