//! Tests that the status, the metrics and the out-of-memory kill name the files that fill a guest's memory.

use support::linux::busybox_image;
use support::recording::process::{lockstep, start, text};
use support::{eventually, web};

/// A log with a hard link, a deleted file that is open twice, and a name for a terminal, on another file system.
const FILL: &str = r#"
fill() { busybox fallocate -l "$1" "$2"; }
fill 180M /tmp/app.log && busybox ln /tmp/app.log /tmp/link
fill 30M /tmp/old && exec 3</tmp/old 4</tmp/old && busybox rm /tmp/old
fill 10M "$(printf '/dev/shm/"ä\n\033[2J')"
fill 2M /tmp/small
exec busybox sleep 1000"#;

#[test]
fn the_largest_files_are_named_before_and_when_memory_runs_out() {
    let directory = tempfile::tempdir().unwrap();
    let image = busybox_image(directory.path(), "root", &[("fill", FILL)]);
    let options = ["run", "--detached", "--name", "app", "--http", "127.0.0.1:0", "-m", "272", "--root", &image];
    let vm = start(&[&options[..], &["--", "/bin/sh", "/fill"]].concat());
    let address = vm.control().unwrap();
    let status = || String::from_utf8(lockstep(&["status", &address]).stdout).unwrap();
    let exec = |script| lockstep(&["exec", &address, "--", "/bin/sh", "-c", script]);
    let named = "files outside of volumes take 222 MiB: /tmp/app.log (180 MiB), /tmp/old (deleted) (30 MiB), \
                 /dev/shm/\"ä??[2J (10 MiB). Delete them, put them on a volume, or raise --memory";
    eventually("the notice", || status().contains(named).then_some(()));

    let metrics = web::get(&web::site(&vm), "/metrics");
    for metric in [
        r#"lockstep_vm_memory_available_bytes{vm="app"} "#,
        r#"lockstep_vm_memory_largest_file_bytes{vm="app",path="/dev/shm/\"ä??[2J"} 10485760"#,
    ] {
        assert!(metrics.contains(metric), "{metrics}");
    }

    let killed = exec("exec busybox dd if=/dev/zero of=/dev/null bs=60M count=1");
    assert_eq!(killed.status.code(), Some(137), "{}", text(&killed));
    vm.hears("the cause of the kill", |line| line.contains(named).then_some(())).unwrap();

    assert!(exec(": >/tmp/app.log").status.success());
    eventually("the notice ends", || Some(status()).filter(|it| it.contains("back end") && !it.contains("notice")));
}
