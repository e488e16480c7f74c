//! Tests the processor that Linux programs get, and that a guest takes its ticks wherever it is.

use std::path::Path;

use lockstep_guests::write_stress_image;
use lockstep_machine::log::entry::Body;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_machine::machine::{Backend, cpuid, vcpu};
use support::linux::{UNREPLAYABLE, brought_or_compiled_image, compiled_image, is_software};
use support::recording::machine::{read_log, write_log};
use support::recording::process::{lockstep, path, start, text};

fn offered() -> Cpu {
    cpuid::offered(&vcpu::host_cpuid().unwrap())
}

/// Records with these arguments and replays. Returns the program's output.
#[track_caller]
fn recorded_and_replayed(log: &Path, arguments: &[&str]) -> String {
    let record = ["record", "--overwrite", "--memory", "272", "--digest-interval", "20", "--log", path(log)];
    let (recorded, replayed) = (lockstep(&[&record, arguments].concat()), lockstep(&["replay", path(log)]));
    assert!(recorded.status.success(), "{arguments:?}: {}", text(&recorded));
    assert!(
        replayed.status.success() && text(&replayed).contains("stdout: equivalent"),
        "{arguments:?}: {}",
        text(&replayed)
    );
    String::from_utf8(recorded.stdout).unwrap()
}

/// Compiles a static C program, and returns the options that run it.
fn compiled(directory: &Path, code: &str) -> [String; 4] {
    ["--root", &compiled_image(directory, code), "--", "/program"].map(str::to_owned)
}

/// Without hardware virtualisation, its generated code uses AVX at every level.
#[test]
fn registers_survive_preemptions_and_signals_at_every_level() {
    let directory = tempfile::tempdir().unwrap();
    let (image, log) = (directory.path().join("image"), directory.path().join("log"));
    write_stress_image(&image).unwrap();
    // Only hardware virtualisation can trap `rdtsc` in generated code.
    let clock = if is_software() { &[][..] } else { &["rdtsc"] };
    for cpu in [Cpu::BASELINE, offered()].map(|cpu| cpu.to_string()) {
        let arguments = ["--cpu", &cpu, "--root", path(&image), "--", "/stress", "2"];
        let said = recorded_and_replayed(&log, &[&arguments, clock].concat());
        assert_eq!(said, "round 1.\nround 2.\n");
        assert!(text(&lockstep(&["log", "--summary", path(&log)])).contains("\npreempt "));
    }
}

#[test]
fn a_replay_finds_its_image_after_a_copy_was_used_and_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let image = compiled_image(directory.path(), "int main(void) { return 0; }");
    let (copy, log) = (directory.path().join("copy"), directory.path().join("log"));
    recorded_and_replayed(&log, &["--root", &image, "--", "/program"]);
    std::fs::copy(&image, &copy).unwrap();
    assert!(lockstep(&["replay", "--root", path(&copy), path(&log)]).status.success());
    std::fs::remove_file(copy).unwrap();
    let replayed = lockstep(&["replay", path(&log)]);
    assert!(replayed.status.success(), "{}", text(&replayed));
}

/// Spins in generated code, then writes 512 pages at random. The time between two ticks is too short for their faults.
const SCATTERING: &str = r#"
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
volatile char pages[1024][4096];
int main(void) {
    /* dec rdi; jnz back; ret */
    void (*spin)(long) = memcpy(mmap(0, 4096, 7, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), "\x48\xff\xcf\x75\xfb\xc3", 6);
    spin(1000000000);
    for (unsigned writes = 0, random = 1; writes < 100000000; writes++)
        pages[(random = random * 1664525 + 1013904223) >> 23 << 1][0]++;
    puts("done");
}"#;

#[test]
fn frequent_digests_leave_a_guest_time_to_run_after_a_preemption() {
    let directory = tempfile::tempdir().unwrap();
    let (program, log) = (compiled(directory.path(), SCATTERING), directory.path().join("log"));
    let record = ["record", "--memory", "272", "--digest-interval", "1", "--log", path(&log)];
    let recorded = lockstep(&[&record[..], &program.each_ref().map(String::as_str)].concat());
    assert_eq!(recorded.stdout, b"done\n", "{}", text(&recorded));
    assert!(text(&lockstep(&["replay", path(&log)])).contains("stdout: equivalent"));
    assert!(text(&lockstep(&["log", "--summary", path(&log)])).contains("\npreempt "));
}

/// Without tripwires, each of the program's 100 signals needs a preemption.
#[test]
fn generated_code_that_writes_much_is_rarely_preempted() {
    let directory = tempfile::tempdir().unwrap();
    let image = brought_or_compiled_image(directory.path(), "tripwires", include_str!("programs/tripwires.c"));
    let log = directory.path().join("log");
    for pattern in ["sweep", "scatter"] {
        let record = ["record", "--overwrite", "--memory", "272", "--digest-interval", "200", "--log", path(&log)];
        let recorded = lockstep(&[&record[..], &["--root", &image, "--", "/program", pattern, "4"]].concat());
        assert_eq!(recorded.stdout, b"all counted\n", "{pattern}: {}", text(&recorded));
        let replayed = text(&lockstep(&["replay", path(&log)]));
        assert!(replayed.contains("stdout: equivalent"), "{pattern}: {replayed}");
        let (_, entries) = read_log(&log);
        let states = entries.iter().filter(|it| matches!(&it.body, Body::Preemption(part) if part.is_last)).count();
        println!("{pattern}: {states} preemptions");
        assert!(states < 33);
    }
}

/// Its function has no unwind table, and data before it that looks like `rdtsc`. Only a pointer leads to it.
const UNLISTED: &str = r#"
#include <stdio.h>
__asm__(".text; .p2align 4; data: .byte 0x0f, 0x31, 0x06; .p2align 4; now: rdtsc; ret");
extern const volatile unsigned short data;
unsigned now(void), (*volatile timer)(void) = now;
int main(void) { printf("%x %u", data, timer()); }"#;

#[test]
fn code_without_an_unwind_table_replays_and_its_data_stays() {
    let directory = tempfile::tempdir().unwrap();
    let (program, log) = (compiled(directory.path(), UNLISTED), directory.path().join("log"));
    let said = recorded_and_replayed(&log, &program.each_ref().map(String::as_str));
    assert!(said.starts_with("310f "), "{said}");
}

#[test]
fn the_counter_needs_no_trap_and_replays_also_in_code_that_becomes_writable() {
    let directory = tempfile::tempdir().unwrap();
    let (program, log) = (compiled(directory.path(), include_str!("programs/counter.c")), directory.path().join("log"));
    for how in [&[][..], &["writable"]] {
        let said = recorded_and_replayed(&log, &[&program.each_ref().map(String::as_str), how].concat());
        assert_eq!(said, "backwards: 0\nahead of the clock: 0\ntraps: 0 1\nbackwards: 0\n", "{how:?}");
    }
}

#[test]
fn generated_code_that_reads_the_clock_is_named_and_replays() {
    let directory = tempfile::tempdir().unwrap();
    let (program, log) = (compiled(directory.path(), UNREPLAYABLE), directory.path().join("log"));
    let record = |how| {
        let options = ["record", "--overwrite", "--memory", "272", "--digest-interval", "20", "--log", path(&log)];
        let said = text(&lockstep(&[&options[..], &program.each_ref().map(String::as_str), &[how, "5"]].concat()));
        assert!(text(&lockstep(&["replay", path(&log)])).contains("stdout: equivalent"), "{how}: {said}");
        said.contains("program[1] has `rdtsc` in generated code")
    };
    assert_eq!(record("at-once"), is_software());
    assert!(!record("never"), "the same bytes in a constant cost nothing");
}

/// The tests of divergence rely on this.
#[test]
fn a_program_that_reads_what_only_the_host_may_know_diverges() {
    let directory = tempfile::tempdir().unwrap();
    let (program, log) = (compiled(directory.path(), UNREPLAYABLE), directory.path().join("log"));
    let options = ["record", "--memory", "272", "--log", path(&log)];
    let recorded = lockstep(&[&options[..], &program.each_ref().map(String::as_str), &["later", "5"]].concat());
    assert!(recorded.status.success(), "{}", text(&recorded));
    let replayed = lockstep(&["replay", path(&log)]);
    assert_eq!(replayed.status.code(), Some(3), "{}", text(&replayed));
}

const ENVIRONMENT: &str = r#"
#include <stdio.h>
static unsigned char env[28], all[512] __attribute__((aligned(16)));
__attribute__((noinline)) void save(void *env, void *all) {
    __asm__ volatile("fld1; fsqrt; fnstenv (%0); fldenv (%0); nop; fxsave64 (%1); nop; nop; fstp %%st" :: "r"(env), "r"(all) : "memory");
}
int main(void) {
    int pointers = 0;
    save(env, all);
    for (int at = 12; at < 26; at++) pointers |= env[at];
    for (int at = 6; at < 24; at++) pointers |= all[at];
    printf("%x %x %d", *(unsigned short *)env, *(unsigned short *)all, pointers);
}"#;

/// AMD's processors lose them whenever the host switches threads.
#[test]
fn the_x87_pointers_are_stored_as_zeros() {
    let directory = tempfile::tempdir().unwrap();
    let (program, log) = (compiled(directory.path(), ENVIRONMENT), directory.path().join("log"));
    assert_eq!(recorded_and_replayed(&log, &program.each_ref().map(String::as_str)), "37f 37f 0");
}

const FEATURES: &str = r#"
#include <stdio.h>
int main(void) {
    const char *level = __builtin_cpu_supports("x86-64-v3") ? "-v3" : __builtin_cpu_supports("x86-64-v2") ? "-v2" : "";
    printf("x86-64%s%s", level, __builtin_cpu_supports("aes") ? "+aes" : "");
    printf("%s%s", __builtin_cpu_supports("pclmul") ? "+pclmul" : "", __builtin_cpu_supports("sha") ? "+sha" : "");
}"#;

#[test]
fn programs_see_the_processor_that_was_asked_for() {
    let directory = tempfile::tempdir().unwrap();
    let (program, log) = (compiled(directory.path(), FEATURES), directory.path().join("log"));
    let program = program.each_ref().map(String::as_str);
    assert_eq!(recorded_and_replayed(&log, &program), offered().to_string());
    if Backend::current() == Backend::Kvm {
        assert_eq!(recorded_and_replayed(&log, &[&["--previous-machine"][..], &program].concat()), "x86-64");
    }
    for cpu in ["x86-64", "x86-64-v2", "x86-64-v2+aes", "x86-64-v3+pclmul+sha"] {
        let arguments = [&["--cpu", cpu][..], &program].concat();
        if offered().covers(cpu.parse().unwrap()) {
            assert_eq!(recorded_and_replayed(&log, &arguments), cpu);
        } else {
            assert!(text(&lockstep(&[&["run"][..], &arguments].concat())).contains("this host has only"));
        }
    }
}

/// Two generated functions ask for leaf 1, wherever a page ends in them. The bytes of `cpuid` follow them as data.
const PROBES: &str = r#"
#include <cpuid.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
/* push rbx; mov eax, 1; cpuid; xor eax, ebx; pop rbx; ret */
#define PROBE "\x53\xb8\1\0\0\0\x0f\xa2\x31\xd8\x5b\xc3"
int main(void) {
    unsigned a, b, c, d, others = 0, changed = 0;
    __cpuid(1, a, b, c, d);
    /* Java runs another function of the same page, both before and after it writes its probe. */
    char *own = memcpy(mmap(0, 4096, 7, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), "\xc3", 1);
    ((void (*)(void))own)();
    memcpy(own + 512, PROBE, 12);
    ((void (*)(void))own)();
    others += ((unsigned (*)(void))(own + 512))() != (a ^ b);
    for (int before = 0; before < 30; before++) {
        char *pages = mmap(0, 8192, 3, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        char *code = memcpy(pages + 4096 - before, PROBE PROBE "\x0f\xa2", 26);
        mprotect(pages, 8192, PROT_READ | PROT_EXEC);
        for (int at = 0; at < 24; at += 12) others += ((unsigned (*)(void))(code + at))() != (a ^ b);
        changed += code[24] != 0x0f;
    }
    printf("%u %u", changed, others);
}"#;

#[test]
fn generated_code_sees_the_guests_processor() {
    let directory = tempfile::tempdir().unwrap();
    let (program, log) = (compiled(directory.path(), PROBES), directory.path().join("log"));
    let said = recorded_and_replayed(&log, &program.each_ref().map(String::as_str));
    assert_eq!(said, "0 0");
}

/// The kernel patches nothing in shared memory. This prints the APIC ID that such code sees, whenever that changes.
const UNPATCHED_PROBE: &str = r#"
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>
int main(void) {
    /* push rbx; mov eax, 1; cpuid; mov eax, ebx; pop rbx; ret */
    void *code = memcpy(mmap(0, 4096, 3, MAP_SHARED | MAP_ANONYMOUS, -1, 0), "\x53\xb8\1\0\0\0\x0f\xa2\x89\xd8\x5b\xc3", 12);
    for (int round = 0, last = -1; round < 300; round++, usleep(500)) {
        mprotect(code, 4096, PROT_READ | PROT_EXEC);
        int id = ((unsigned (*)(void))code)() >> 24;
        if (id != last) printf("%d\n", last = id);
    }
}"#;

#[test]
fn a_cpuid_that_is_not_patched_always_shows_the_first_processor() {
    let directory = tempfile::tempdir().unwrap();
    let (program, log) = (compiled(directory.path(), UNPATCHED_PROBE), directory.path().join("log"));
    let said = recorded_and_replayed(&log, &program.each_ref().map(String::as_str));
    let first = std::thread::spawn(|| {
        lockstep_machine::machine::processors::stay_on_first(true);
        std::arch::x86_64::__cpuid(1).ebx >> 24
    });
    assert_eq!(said, format!("{}\n", if is_software() { first.join().unwrap() } else { 0 }));
}

const SPINS: &str = r#"
#include <signal.h>
#include <unistd.h>
static void ends(int signal) { _exit(7); }
int main(void) { signal(SIGTERM, ends); write(1, "spinning\n", 9); for (;;); }"#;

#[test]
fn a_program_in_an_empty_loop_gets_sigterm() {
    let directory = tempfile::tempdir().unwrap();
    let program = compiled(directory.path(), SPINS);
    let guest = start(&[&["run", "--detached"][..], &program.each_ref().map(String::as_str)].concat());
    support::console::Console::attach(&[guest.control().unwrap()], None).shows("spinning");
    guest.signal(nix::sys::signal::Signal::SIGTERM);
    let output = guest.output().unwrap();
    assert_eq!(output.status.code(), Some(7), "{}", text(&output));
}

/// A primary may die between two parts of a state. Its backup goes on from the point before them, and is preempted anew.
#[test]
fn a_state_without_its_last_part_is_dropped() {
    let directory = tempfile::tempdir().unwrap();
    let (image, log) = (directory.path().join("image"), directory.path().join("log"));
    write_stress_image(&image).unwrap();
    recorded_and_replayed(&log, &["--root", path(&image), "--", "/stress", "1"]);
    let (boot, entries) = read_log(&log);
    let mut with_abandoned = Vec::new();
    for entry in entries {
        if let Body::Preemption(part) = &entry.body
            && part.index == 0
        {
            let mut abandoned = (entry.clone(), part.clone());
            (abandoned.1.is_last, abandoned.1.bytes) = (false, b"never unpacked".into());
            abandoned.0.body = Body::Preemption(abandoned.1);
            with_abandoned.push(abandoned.0);
        }
        with_abandoned.push(entry);
    }
    write_log(&log, &boot, &with_abandoned);
    assert!(text(&lockstep(&["replay", path(&log)])).contains("stdout: equivalent"));
}

#[test]
fn a_recording_replays_on_another_model_which_a_divergence_names() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("log");
    assert!(lockstep(&["record", "--log", path(&log), "--guest", "compute", "--", "1"]).status.success());
    let (mut boot, entries) = read_log(&log);
    boot.cpuid.iter_mut().find(|leaf| leaf.leaf == 1).unwrap().registers[0] ^= 0x10;
    write_log(&log, &boot, &entries);
    assert!(text(&lockstep(&["replay", path(&log)])).contains("stdout: equivalent"));
    let output = entries.iter().position(|entry| matches!(entry.body, Body::Output { .. })).unwrap().to_string();
    let said = text(&lockstep(&["replay", "--tamper", &output, path(&log)]));
    assert!(said.contains("a possible cause: the guest booted on ") && said.contains(" model "), "{said}");
}
