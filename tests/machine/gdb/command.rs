//! `lockstep debug` itself: which process it chooses, snapshots, the guest's files, signals, and what it refuses.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::sys::signal::{SIGINT, killpg};
use nix::unistd::Pid;
use support::recording::process::{lockstep, path, text};

use super::Recorded;

const SERVER: &str = r#"
#include <stdio.h>
#include <unistd.h>
int value = 1, *pointer = &value;
/* gdb would run this. */
__asm__(".pushsection \".debug_gdb_scripts\", \"MS\", @progbits, 1\n.byte 4\n.asciz \"script\\nprint('INJECTED')\\n\"\n.popsection");
void corrupt(void) { pointer = (int *) 8; }
int main(void) {
    usleep(400000);
    corrupt();
    for (int i = 0; i < 20000; i++)
        getppid();
    return *pointer;
}"#;

const FINDS_THE_CAUSE: &str = "\
return *pointer;
(gdb) watch pointer
(gdb) reverse-continue
corrupt ()
(gdb) delete
(gdb) break getppid
(gdb) continue
getppid";

#[test]
fn a_program_behind_a_script_is_debugged_also_from_a_snapshot() {
    let recorded = Recorded::compile(SERVER, "-pie");
    // The copy is not in the image, and its name is a trap.
    let script = format!("cp {} '/tmp/a b\n!x;$(y)'; '/tmp/a b\n!x;$(y)'; exit 7", path(&recorded.program));
    let (program, everywhere) = (path(&recorded.program), "set auto-load safe-path /");
    recorded.record(&["--add", program, "--add", "/usr/bin/cp", "--", "/bin/sh", "-c", &script], 7);
    let said = recorded.debug(&[], FINDS_THE_CAUSE);
    assert!(said.contains("a b?!x;$(y)[3] died of SIGSEGV"), "{said}");

    let listed = text(&lockstep(&["debug", "--processes", path(&recorded.log)]));
    assert!(listed.contains("\n2        cp ") && listed.contains("dies of SIGSEGV"), "{listed}");
    let said = recorded
        .debug(&["--process", "cp"], "(gdb) info sharedlibrary\nld-linux\n(gdb) continue\nNo more\n(gdb) frame\n_exit");
    assert!(said.contains("cp[2] is at its first instruction"), "{said}");
    let unknown = lockstep(&["debug", "--process", "9", path(&recorded.log)]);
    assert!(unknown.status.code() == Some(1) && text(&unknown).contains("no process `9`"), "{}", text(&unknown));

    // The same program, while it sleeps.
    let (snapshot, directory) = (recorded.directory.path().join("snapshot"), recorded.directory.path());
    recorded.record(&["--overwrite", "--add", program, "--", "/bin/sh", "-c", &format!("exec {program}")], 139);
    let calls = text(&lockstep(&["replay", "--strace=clock_nanosleep", path(&recorded.log)]));
    let began: f64 =
        calls.split_once("stderr: ").and_then(|(_, line)| line.split(' ').next()?.parse().ok()).expect(&calls);
    let until = format!("{}ms", (began * 1000.0) as u64 + 100);
    let saved = lockstep(&["replay", path(&recorded.log), "--until", &until, "--save", path(&snapshot)]);
    assert!(saved.status.success(), "{}", text(&saved));
    recorded.record(&["--overwrite", "--from", path(&snapshot)], 139);
    recorded.debug(&[], &format!("{FINDS_THE_CAUSE}\n(gdb) delete\n(gdb) reverse-continue\nNo more…nanosleep"));

    // A snapshot alone is a recording without a crash, whose process still runs. The user trusts all scripts.
    fs::create_dir(directory.join("gdb")).expect("a directory");
    fs::write(directory.join("gdb/gdbinit"), everywhere).expect("a file");
    let mut command =
        lockstep_testbed::process::lockstep(["debug", path(&snapshot), "--", "-batch", "-ex", "backtrace"]);
    let said = text(&command.env("XDG_CONFIG_HOME", directory).output().expect("lockstep"));
    assert!(
        said.contains("no process crashes in this recording; sum[1] is at the end") && said.contains(" main ()"),
        "{said}"
    );
    assert!(!said.contains("INJECTED"), "{said}");
}

#[test]
fn ctrl_c_interrupts_gdb_and_what_is_missing_is_named() {
    let recorded = Recorded::new(
        "void often(void) {} int main(void) { for (int i = 0; i < 9000000; i++) often(); }",
        "-static",
        0,
    );
    let log = path(&recorded.log);
    let session = "(gdb) break often if 0\n(gdb) shell echo ready >&2\n(gdb) continue\n(gdb) print 6 * 7\n(gdb) quit 5";
    let mut command = lockstep_testbed::process::lockstep(["debug", log, "--", "-nx", "-batch"]);
    command.args(super::commands(session)).process_group(0).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("lockstep");
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(child.stderr.take().expect("a pipe")));
    assert!(lines.any(|line| line.is_ok_and(|line| line == "ready")));
    // A signal before `continue` has no effect.
    while child.try_wait().expect("its status").is_none() {
        std::thread::sleep(std::time::Duration::from_millis(300));
        let _ = killpg(Pid::from_raw(child.id() as i32), SIGINT);
    }
    let output = child.wait_with_output().expect("its output");
    assert!(output.status.code() == Some(5) && text(&output).contains("$1 = 42"), "{}", text(&output));

    let refused = |command: &mut Command, reason: &str| {
        let output = command.output().expect("lockstep");
        assert!(output.status.code() == Some(1) && text(&output).contains(reason), "{}", text(&output));
    };
    refused(lockstep_testbed::process::lockstep(["debug", log]).env("PATH", "/nowhere"), "install gdb");
    let empty = recorded.directory.path().join("cache");
    refused(lockstep_testbed::process::lockstep(["debug", log]).env("XDG_CACHE_HOME", empty), "root image (--root)");
}
