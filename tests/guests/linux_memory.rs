//! Tests the memory of Linux guests: too little of it, very much, files that are larger, and random addresses.
//! `programs/memory.c` is the program.

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};

use lockstep_testbed::eventually;
use lockstep_testbed::pair::{Host, words};
use lockstep_testbed::process::Process;
use support::lockstep_path;
use support::pair::{Pair, Setup};
use tempfile::TempDir;

/// Runs a command in the directory, and returns its standard output and its standard error.
fn run(directory: &TempDir, program: &str, arguments: &str) -> [String; 2] {
    let mut command = Command::new(program);
    let output = command.args(words(arguments)).current_dir(directory).stdin(Stdio::null()).output().unwrap();
    let said = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).replace('\r', ""));
    assert!(output.status.success(), "{program} {arguments}: {said:?}");
    said
}

/// A directory with the program in `root/` and in `root.img`.
fn files() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("root")).unwrap();
    fs::write(directory.path().join("memory.c"), include_str!("programs/memory.c")).unwrap();
    run(&directory, "gcc", "-O1 -static -o root/memory memory.c");
    run(&directory, lockstep_path(), "image make root.img root");
    directory
}

/// Records a guest with the least memory, and replays it. Returns what the recording has printed.
fn record(directory: &TempDir, guest: &str) -> [String; 2] {
    let options = "--overwrite --log log --digest-interval 500 --root root.img --memory 272";
    let said = run(directory, lockstep_path(), &format!("record {options} {guest}"));
    let [result, _] = run(directory, lockstep_path(), "replay log --root root.img");
    assert!(result.starts_with("equivalent"), "{result}");
    said
}

#[test]
fn a_lack_of_memory_kills_the_largest_process_and_refuses_new_files() {
    let [said, reported] = record(&files(), "-- /memory shortage");
    assert_eq!(said, "the largest process ended with signal 9\ncreating files ended with ENOSPC\n");
    assert!(reported.contains("out of memory: killed memory[2]"), "{reported}");
}

#[test]
fn a_program_on_a_volume_maps_a_file_that_is_larger_than_memory() {
    let directory = files();
    let large = fs::File::create(directory.path().join("root/large")).unwrap();
    large.set_len(8 << 30).unwrap();
    (0..8).for_each(|gib| large.write_all_at(format!("{gib} ").as_bytes(), gib << 30).unwrap());
    run(&directory, "/usr/sbin/mke2fs", "-q -t ext4 -d root disk 64M");
    assert_eq!(record(&directory, "--disk disk -- /data/memory volume")[0], "0 1 2 3 4 5 6 7 w 2 \n");
    assert_eq!(run(&directory, lockstep_path(), "run --root root.img --disk disk -- /memory word")[0], "w \n");
}

#[test]
fn a_fault_maps_a_page_table_of_shared_memory_but_fills_few_pages() {
    let [said, _] = record(&files(), "-- /memory shared");
    let counts: Vec<u32> = said.split_whitespace().map(|count| count.parse().unwrap()).collect();
    // It reads 16 page tables. Its own code and stack may fault too.
    assert!(matches!(counts[..], [16..24, 64]), "{said}");
}

#[test]
fn addresses_are_random_unless_a_program_asks_for_fixed_ones() {
    let directory = files();
    let [first, second] = [0, 1].map(|_| words(&record(&directory, "-- /memory addresses")[0]));
    // The stack, the heap and a mapping, before and after `personality`. Only the heap has few enough places to repeat.
    assert!(first[1] != first[4] || second[1] != second[4], "{first:?} {second:?}");
    assert!(first[0] != second[0] && first[2] != second[2], "{first:?} {second:?}");
    assert_eq!(first[3..], second[3..]);
}

/// The replays turn KVM's dirty log off and on. So does the first recording, but not the one that keeps snapshots.
#[test]
fn digests_and_preemptions_are_the_same_without_the_dirty_log() {
    let directory = files();
    for keep in ["", "--keep-last 5s --recordings kept "] {
        let record = "record --overwrite --log log --digest-interval 100 --root root.img --memory 272";
        assert_eq!(run(&directory, lockstep_path(), &format!("{record} {keep}-- /memory churn"))[0], "90 1\n");
        let [result, _] = run(&directory, lockstep_path(), "replay log --root root.img");
        assert!(result.starts_with("equivalent"), "{result}");
    }
}

fn resident_mib(process: &Process) -> u64 {
    let pages = fs::read_to_string(format!("/proc/{}/statm", process.pid())).unwrap();
    words(&pages)[1].parse::<u64>().unwrap() >> 8
}

/// What the program keeps, and what it writes while it is preempted, lies above the root image.
#[test]
fn a_pair_with_16_gib_gives_memory_back_and_survives_joins_snapshots_and_resets() {
    let directory = files();
    let [image, snapshot] = ["root.img", "snapshot"].map(|name| directory.path().join(name).display().to_string());
    let mut setup = Setup::program(image, words("/memory large"));
    (setup.memory_mib, setup.relay, setup.options) = (16 << 10, false, words("--digest-interval 100"));
    let mut pair = Pair::new(["alpha", "beta"].map(Host::loopback), &setup);
    // Only a kill may cause a failover, however slow the processor is.
    pair.vm.boots[1] = "60000".into();
    pair.boots(0, true);
    pair.joins(1);
    pair.protected(0);
    let console = pair.console();
    let step = |count: usize, text: &str| {
        console.type_bytes(b"\n");
        console.sees(text, |seen| (seen.text().matches(text).count() == count).then_some(()));
    };
    console.shows("16 GiB");
    step(1, "freed");
    pair.says(1, "has replayed it", |status| (status.execution_lag_entries? < 10).then_some(()));
    for side in pair.sides() {
        eventually("a host has got its memory back", || (resident_mib(side) < 150).then_some(())).unwrap();
    }
    step(1, "checked");
    pair.agrees(0);
    assert!(pair.status(0).unwrap().to_string().contains("\npreemptions "));
    pair.kill(0);
    pair.waits_for(1, "unprotected");
    pair.joins(0);
    pair.protected(1);
    assert!(pair.lockstep(1, &["snapshot", &pair.consoles[1], &snapshot]).status.success());
    assert!(fs::metadata(&snapshot).unwrap().len() < 50 << 20);
    step(2, "checked");
    pair.operates("reset");
    console.sees("a second boot", |seen| (seen.text().matches("16 GiB").count() == 2).then_some(()));
    pair.agrees(1);
    pair.nothing_is_wrong();
}

#[test]
fn a_program_with_fixed_addresses_has_all_of_the_small_code_model() {
    let run_with = |mib: u32| {
        let code = format!(
            "#include <sys/wait.h>
             #include <unistd.h>
             volatile char large[{mib}ul << 20];
             int main(void) {{
                 for (long at = 0; at < sizeof large; at += 1 << 20) large[at] = at >> 20;
                 if (fork()) return wait(&(int){{0}}) > 0 && large[300 << 20] == (char)300 ? 0 : 1;
             }}"
        );
        let directory = tempfile::tempdir().unwrap();
        let image = support::linux::compiled_image(directory.path(), &code);
        Command::new(lockstep_path())
            .args(["run", "--root", &image, "--", "/program"])
            .stdin(Stdio::null())
            .output()
            .unwrap()
    };
    let (fits, collides) = (run_with(2020), run_with(2035));
    assert!(fits.status.success(), "{fits:?}");
    assert!(String::from_utf8_lossy(&collides.stderr).contains("some belong to the kernel"), "{collides:?}");
}

#[test]
fn one_function_that_is_too_large_to_rewrite_runs_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    // je; inc eax
    support::linux::compiled_image(
        directory.path(),
        r#"int main(int n) { if (!n) asm(".fill 9 << 20, 4, 0xc0ff0074"); }"#,
    );
    let [_, reported] = run(&directory, lockstep_path(), "run --root image --memory 272 -- /program");
    assert!(reported.contains("runs unchanged: too little memory to rewrite it"), "{reported}");
}

#[test]
fn a_program_is_rewritten_in_eight_times_its_size() {
    let directory = tempfile::tempdir().unwrap();
    // 34 MiB, with a `je` in every 16 bytes.
    let code = r#"asm(".rept 8704; .cfi_startproc; .rept 256; .octa 0x01c6834800000001c081480774ff8548; .endr; ret;"
        ".cfi_endproc; .endr"); int main(void) { return !__builtin_ia32_rdtsc(); }"#;
    support::linux::compiled_image(directory.path(), code);
    let [_, reported] = run(&directory, lockstep_path(), "run --root image --memory 272 -- /program");
    assert!(!reported.contains("rewrit"), "{reported}");
}

#[test]
fn an_image_brings_its_rewritten_programs() {
    let directory = tempfile::tempdir().unwrap();
    // Each of 2,048 pages gets a patch.
    let code = r#"#include <stdio.h>
        #include <sys/sysinfo.h>
        asm(".rept 2048; .cfi_startproc; 1: add $1000, %eax; jne 1b; ret; .cfi_endproc; .balign 4096, 0xcc; .endr");
        extern unsigned char _init[], etext[];
        int main(void) {
            struct sysinfo info;
            unsigned long hash = !__builtin_ia32_rdtsc();
            for (unsigned char *at = _init; at < etext; at++) hash = 31 * hash + *at;
            sysinfo(&info);
            printf("%lu %lu", hash, info.freeram * info.mem_unit >> 20);
        }"#;
    support::linux::compiled_image(directory.path(), code);
    run(&directory, lockstep_path(), "image make --rewrite rewritten root");
    let [plain, rewritten] = ["image", "rewritten"].map(|image| {
        let [said, _] =
            run(&directory, lockstep_path(), &format!("record --log {image}.log --root {image} -- /program"));
        Vec::from_iter(said.split(' ').map(|number| number.trim().parse::<u64>().unwrap()))
    });
    assert_eq!(plain[0], rewritten[0], "the same patches");
    assert!(rewritten[1] >= plain[1] + 7, "the patched pages take no memory: {plain:?} {rewritten:?}");
    std::fs::remove_file(directory.path().join("image")).unwrap();
    for log in ["image", "rewritten"] {
        run(&directory, lockstep_path(), &format!("replay {log}.log --root rewritten"));
    }
}
