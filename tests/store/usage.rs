//! Runs the commands that the manual shows for one machine.

use std::process::{Command, Stdio};

use lockstep_testbed::process::{lockstep, program};

#[test]
fn the_first_steps_work() {
    let output = commands_work("first-steps", "# Record and replay");
    let lines: Vec<&str> = output.lines().map(str::trim).collect();
    assert!(lines.contains(&"7919"), "the 1000th prime: {output}");
    assert!(lines.iter().any(|line| line.starts_with("equivalent, ")), "the replay's verdict: {output}");
    let session = ["lockstep> host", "alpha", "lockstep> host", "beta", "lockstep> exit"];
    assert!(lines.ends_with(&session), "one session on both hosts: {output}");
}

#[test]
fn the_commands_for_volumes_work() {
    commands_work("storage", "## Volumes");
}

#[test]
fn the_commands_for_logs_work() {
    commands_work("storage", "## Machine logs");
}

/// Runs the first `bash` block after a heading of a guide, and returns its standard output.
#[track_caller]
fn commands_work(guide: &str, heading: &str) -> String {
    let path = format!("{}/docs/advanced/{guide}.md", env!("CARGO_MANIFEST_DIR"));
    let document = std::fs::read_to_string(path).expect("a document");
    let (_, section) = document.split_once(heading).expect("the heading");
    let (_, rest) = section.split_once("```bash\n").expect("commands");
    let (commands, _) = rest.split_once("```").expect("their end");
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    let path =
        format!("{}:{}", program().parent().expect("a directory").display(), std::env::var("PATH").expect("PATH"));
    // The addresses must be free, so the commands have a network of their own.
    let script = format!("ip link set lo up\ntrap 'kill $(jobs -p) || true' EXIT\n{commands}");
    let output = Command::new("unshare")
        .args(["--net", "timeout", "120", "bash", "-ec", &script])
        .current_dir(directory.path())
        .env("PATH", path)
        .stdin(Stdio::null())
        .output()
        .expect("there is `unshare`");
    let said = String::from_utf8_lossy(&output.stderr);
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{printed}\n{said}");
    printed
}

#[test]
fn errors_are_named() {
    let directory = tempfile::tempdir().expect("a directory");
    let arbiter = directory.path().to_str().expect("a path");
    let says = |arguments: &[&str], with_arbiter: bool, what: &str| {
        let mut command = lockstep(arguments);
        command.env_remove("LOCKSTEP_ARBITER").stdin(Stdio::null());
        if with_arbiter {
            command.env("LOCKSTEP_ARBITER", arbiter);
        }
        let output = command.output().expect("the program starts");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(what) && said.lines().count() == 1, "{arguments:?}: {said}");
    };
    says(&["volume", "status", "absent"], false, "--arbiter");
    says(&["volume", "status", "v"], true, "no volume `v`");
    says(&["volume", "snapshot", "v", "monday"], true, "no volume `v`");
    says(&["volume", "delete", "v@monday"], true, "no volume `v`");
    says(&["volume", "create", "v", "--size", "5G", "--chain", "1"], true, "no storage node 1");
    says(&["volume", "create", "v", "--size", "5000", "--chain", "1"], true, "multiple of 4096");
    says(&["volume", "create", "a/b", "--size", "5G", "--chain", "1"], true, "a/b");
    says(&["volume", "create", "v", "--size", "5GX"], true, "512M");
    says(&["volume", "create", "v", "--size", "5G"], true, "--chain");
    says(&["run", "--detached", "--disk", "chain://v"], false, "LOCKSTEP_ARBITER");
    says(&["run", "--detached", "--disk", "chain://v"], true, "no volume `v`");
    says(&["store", "--id", "1", "--listen", "nowhere"], true, "HOST:PORT");
}
