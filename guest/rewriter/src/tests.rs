//! Tests that check every patch of programs and libraries on this machine, and that damaged files are handled.

#[path = "../examples/check/checker/mod.rs"]
mod checker;
#[path = "../tests/random/mod.rs"]
mod random;

use crate::elf::Image;
use crate::functions::{self, Function};
use crate::scan::Found;
use crate::{Patch, Rewritten, Trapped, rewrite};
use checker::TARGETS;
use iced_x86::{Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic, OpKind};
use std::cell::Cell;
use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

/// A wrong assumption that the checker must notice.
#[derive(Clone, Copy, Debug)]
enum Bug {
    FlagsAcrossJumps,
    R11InCalls,
    MemoryNeverFaults,
}

thread_local! {
    static BUG: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// The registers that the injected bug takes for free before an instruction, besides the flags.
pub fn assumed_free(one: &Instruction) -> Option<u16> {
    match (BUG.get()?, one.flow_control()) {
        (Bug::FlagsAcrossJumps, FlowControl::IndirectBranch) => Some(0),
        (Bug::R11InCalls, FlowControl::IndirectCall) => Some(1 << 11),
        (Bug::MemoryNeverFaults, _) if one.mnemonic() == Mnemonic::Add && one.op0_kind() == OpKind::Memory => Some(0),
        _ => None,
    }
}

fn decode(code: &[u8], address: u64) -> Instruction {
    Decoder::with_ip(64, code, address, DecoderOptions::NONE).decode()
}

/// All instructions of a function.
fn instructions<'a>(image: &'a Image, function: &Function) -> impl Iterator<Item = Instruction> + use<'a> {
    let code = &image.code(function.start).expect("code")[..(function.end - function.start) as usize];
    Decoder::with_ip(64, code, function.start, DecoderOptions::NONE).into_iter()
}

/// Checks all patches and stubs of a file, and returns the result for further checks.
fn check(name: &str) -> Rewritten {
    let file = fs::read(name).expect(name);
    let rewritten = check_file(name, &file);
    assert_eq!(checker::places::missed(&file, &rewritten.patches), [], "{name}");
    rewritten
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

fn rewritten(file: &[u8]) -> Rewritten {
    checker::rewrite(file).expect("a good file").expect("functions")
}

fn check_file(name: &str, file: &[u8]) -> Rewritten {
    let result = rewritten(file);
    assert!(rewritten(file) == result, "{name}: the same file, another result");
    let faults = checker::check(file, &result);
    assert!(faults.is_empty(), "{name}: {} faults, such as {}", faults.len(), faults[0]);
    println!("{name}: {:?}", result.statistics);
    result
}

/// Compiles a C program.
fn compiled(source: &str) -> Vec<u8> {
    let script = r#"file=$(mktemp); trap 'rm -f "$file"' EXIT; gcc -O -no-pie -o "$file" -x c - && cat "$file""#;
    let mut gcc = Command::new("sh").args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    gcc.stdin.take().unwrap().write_all(source.as_bytes()).unwrap();
    let output = gcc.wait_with_output().unwrap();
    assert!(output.status.success());
    output.stdout
}

#[test]
fn random_functions() {
    for seed in 1..=3 {
        let statistics = check_file(&format!("seed {seed}"), &compiled(&random::program(seed, 500))).statistics;
        assert!(statistics.safepoints > 500 && statistics.system_calls > 50, "seed {seed}: {statistics:?}");
        assert_eq!(statistics.trapped, 0, "seed {seed}: each `rdtsc` is data");
    }
}

#[test]
fn the_checker_finds_wrong_assumptions() {
    let file = compiled(&random::program(1, 200));
    for (bug, instruction, victim) in [
        (Bug::FlagsAcrossJumps, "Jmp at", "flags"),
        (Bug::R11InCalls, "Call at", "R11"),
        (Bug::MemoryNeverFaults, "Add at", "flags"),
    ] {
        BUG.set(Some(bug));
        let wrong = rewritten(&file);
        BUG.set(None);
        let faults = checker::check(&file, &wrong);
        assert!(
            faults.iter().any(|fault| fault.contains(instruction) && fault.contains(victim)),
            "{bug:?}: {faults:?}"
        );
    }
}

/// It must also notice each missing instruction of a stub, whichever path that is on.
#[test]
fn the_checker_finds_damaged_stubs() {
    let file =
        compiled(r#"int main(void) { __asm__("1: adc 8(%rsi), %rax; adc 16(%rsi), %rax; jc 1b; xsave 64(%rsp)"); }"#);
    let right = check_file("a loop and an xsave", &file);
    let (mut starts, mut seen) = (Vec::new(), Vec::new());
    starts.extend(right.patches.iter().map(|patch| decode(patch.bytes(), patch.address).near_branch_target()));
    while let Some(address) = starts.pop() {
        if address < right.stubs_at || seen.contains(&address) {
            continue;
        }
        seen.push(address);
        let (at, mut wrong) = ((address - right.stubs_at) as usize, right.clone());
        let one = decode(&right.stubs[at..], address);
        starts.push(one.near_branch_target());
        starts.extend((one.mnemonic() != Mnemonic::Jmp).then_some(one.next_ip()));
        // A jump over it, which the checker can execute.
        if let [opcode, distance, rest @ ..] = &mut wrong.stubs[at..at + one.len()] {
            (*opcode, *distance) = (0xeb, rest.len() as u8);
            assert!(!checker::check(&file, &wrong).is_empty(), "{:?} at {address:#x}", one.code());
        }
    }
    assert!(seen.len() > 70, "{} instructions", seen.len());
}

#[test]
fn code_behind_a_pointer_traps_and_tables_stay() {
    let cases = [
        ("lea 1f(%rip), %rax; jmp *%rax; 1: rdtsc; ret", 1),
        ("lea 1f(%rip), %rax; add %rdi, %rax; jmp *%rax; 1: ret; rdtsc; ret", 1),
        ("lea 1f(%rip), %rax; call *%rax; ret; .cfi_endproc; 1: rdtsc; ret; .cfi_startproc; ret", 1),
        ("lea 1f(%rip), %rax; jmp *%rdi; 1: .long 4, 0x310f, 8, 12", 0),
        ("mov 1f, %eax; jmp *%rdi; 1: rdtsc; ret", 0),
        ("lea 1f+3(%rip), %rax; mov -3(%rax), %eax; ret; .cfi_endproc; 1: rdtsc; ret; .cfi_startproc; ret", 0),
        ("ret; .cfi_endproc; .type table, @object; table: rdtsc; ret; .cfi_startproc; ret", 0),
    ];
    for (code, trapped) in cases {
        let file = compiled(&format!("__asm__(\".globl main; main: .cfi_startproc; {code}; .cfi_endproc\");"));
        assert_eq!(check_file(code, &file).statistics.trapped, trapped, "{code}");
    }
}

/// The second backward jump has no room. An unrolled loop for the first one would leave its cycle without a safepoint.
#[test]
fn two_loops_share_a_safepoint_at_their_head() {
    let file = compiled(r#"int main(void) { __asm__("1: cmp $999, %eax; js 2f; inc %eax; jmp 1b; 2: jnz 1b; ret"); }"#);
    let rewritten = check_file("two loops", &file);
    let stub = decode(rewritten.patches[0].bytes(), rewritten.patches[0].address).near_branch_target();
    let mut code = Decoder::new(64, &rewritten.stubs[(stub - rewritten.stubs_at) as usize..], DecoderOptions::NONE);
    let mut straight = code.iter().take_while(|one| one.flow_control() == FlowControl::Next);
    assert!(straight.any(|one| one.memory_displacement32() == TARGETS.count));
}

#[test]
fn all_ways_to_save_the_state() {
    let instructions =
        ["xsave", "xsave64", "xsaveopt", "xsavec64", "fxsave", "fxsave64", "fnstenv", "fnsave", "xrstor"];
    let operands =
        ["(%rax)", "64(%rsp)", "(%rdx,%r9,8)", "-999(%r13,%rcx)", "area(%rip)", "area", "%fs:8(%rcx)", "(%edi)"];
    let all = instructions
        .map(|name| operands.map(|at| format!("{name} {at}; call main; mov $1, %eax; {name} {at};")).concat());
    let file = compiled(&format!("char area[64]; int main(void) {{ __asm__(\"{}\"); }}", all.concat()));
    let (image, patches) = (Image::read(&file).unwrap(), check_file("saves", &file).patches);
    let is_patched =
        |at| patches.iter().any(|patch| (patch.address..patch.address + patch.bytes().len() as u64).contains(&at));
    let all = functions::find(&image).into_iter().flat_map(|function| self::instructions(&image, &function));
    let patched = all.filter(|one| crate::state::Save::of(one.code()).is_some() && is_patched(one.ip()));
    assert_eq!(patched.count(), 2 * instructions.len() * operands.len());
}

#[test]
fn all_approximate_and_transcendental_instructions() {
    let mut all =
        Vec::from(["f2xm1", "fyl2x", "fptan", "fpatan", "fyl2xp1", "fsincos", "fsin", "fcos"].map(String::from));
    for name in ["rcp", "rsqrt"] {
        for from in ["%xmm1", "%xmm9", "%xmm2", "(%rax)", "%fs:8(%r9,%r10)", "area(%rip)"] {
            for to in ["%xmm1", "%xmm9"] {
                let packed = format!("v{name}ps {from}, {to}");
                all.extend(["ps", "ss"].map(|form| format!("{name}{form} {from}, {to}")));
                all.extend([packed.replace("xmm", "ymm"), packed, format!("v{name}ss {from}, %xmm2, {to}")]);
            }
        }
    }
    let code = String::from_iter(all.iter().map(|it| format!("{it}; call main; mov $1, %eax; {it}; {it}; {it}; nop;")));
    let file = compiled(&format!("char area[64]; int main(void) {{ __asm__(\"{code}\"); }}"));
    assert_eq!(checker::places::missed(&file, &check_file("inexact", &file).patches), []);
}

#[test]
fn a_jump_to_a_transcendental_instruction_without_room_leads_to_a_stub() {
    let patches = |instruction| {
        let code = format!("and $0x4500, %eax; je 1f; ret; 1: fstp %st; {instruction}; ret");
        check_file("shortcut", &compiled(&format!("int main(void) {{ __asm__(\"{code}\"); }}"))).patches.len()
    };
    assert_eq!(patches("fyl2x"), patches("fabs") + 2, "its invalid opcode, and a detour");
    check("/lib/x86_64-linux-gnu/libm.so.6");
}

/// As in glibc's `atanl`, `powl` and `log1pl`. What is not plainly padding gets no bridge.
#[test]
fn transcendental_instructions_among_short_ones_get_stubs() {
    for (code, expected) in [
        ("fldt 8(%rsp); fld1; fpatan; ret", 1),
        ("fldt 999(%rsp); .rept 20; fabs; .endr; fpatan; jmp *%rax", 1),
        ("cmp $999, %eax; jae 1f; faddl 999(%rsp); 1: fpatan; jmp *%rax", 2),
        ("fldt 8(%rsp); fld1; fpatan; ret; nopl 999(%rax)", 0),
        ("lea 1f(%rip), %rax; call *%rdi; fld1; fpatan; .fill 8, 1, 0x90; ret; 1:", 0),
    ] {
        let function = format!(".p2align 8; .globl main; main: .cfi_startproc; {code}; .cfi_endproc; .p2align 4");
        let file = compiled(&format!("__asm__(\"{function}\");"));
        let rewritten = check_file(code, &file);
        let site =
            rewritten.patches.iter().find(|it| it.bytes() == crate::Transcendental::Fpatan.encode()).expect(code);
        let stubs = rewritten.origins.stand_ins(site.address.wrapping_sub(rewritten.stubs_at) as i32);
        assert_eq!(stubs.count(), expected, "{code}");
    }
}

#[test]
fn real_files() {
    let libc = check("/lib/x86_64-linux-gnu/libc.so.6").statistics;
    assert!(libc.system_calls > 400 && libc.system_calls_left < 20, "{libc:?}");
    let linker = check("/lib64/ld-linux-x86-64.so.2").statistics;
    assert!(linker.trapped > 0, "ld.so reads the time stamp counter: {linker:?}");
    for name in [
        "/bin/bash",
        "/usr/bin/redis-server",
        "/usr/lib/x86_64-linux-gnu/libcrypto.so.3",
        "/usr/lib/x86_64-linux-gnu/libstdc++.so.6",
    ] {
        let statistics = check(name).statistics;
        assert!(statistics.safepoints > 5 * statistics.safepoints_left, "{name}: {statistics:?}");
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
        let is_missed = |patch: &Patch| Trapped::decode(patch.bytes()).is_some() && !rewritten.patches.contains(patch);
        assert_eq!(self::rewritten(&file).patches.into_iter().find(is_missed), None, "{name}: it is not trapped");
        let outside = rewritten.patches.iter().find(|patch| functions::index_of(&real, patch.address).is_none());
        assert_eq!(outside, None, "{name}: this may be data");
        for patch in &rewritten.patches {
            let mut overwritten = patch.address + 1..patch.address + patch.bytes().len() as u64;
            assert!(!overwritten.any(|address| found.targets.direct.contains(address)), "{name}: {patch:x?}");
        }
    }
}

/// A program that the C linker has linked has no section for its table.
#[test]
fn go_program_without_a_section() {
    let file = fs::read("/usr/bin/etcd").expect("etcd is installed");
    let mut image = Image::read(&file).expect("a good file");
    let expected = functions::find(&image);
    image.go_table = None;
    assert!(functions::find(&image) == expected);
}

/// A Go program has its own table of functions.
#[test]
fn go_program() {
    let statistics = check("/usr/bin/etcd").statistics;
    assert!(statistics.functions > 10_000 && statistics.system_calls > 5, "{statistics:?}");
    assert!(statistics.unreadable_functions > 0, "its build ID looks like a function: {statistics:?}");
}

/// Since Go 1.26, the table does not say where the code starts. This gives an older program that layout.
#[test]
fn go_program_with_a_module_section() {
    let mut file = fs::read("/usr/bin/etcd").expect("etcd is installed");
    let image = Image::read(&file).expect("a good file");
    let (expected, table) = (functions::find(&image), image.go_table.expect("a table"));
    // The runtime's description of the module begins with the table's address.
    let mut words = image.segments.last().map(|data| (data.address..data.end()).step_by(8)).expect("data");
    let module = words.find(|&at| crate::elf::u64_at(image.from(at).unwrap(), 0) == Some(table));
    let table = image.from(table).expect("a table").as_ptr() as usize - file.as_ptr() as usize;
    drop(image);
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
