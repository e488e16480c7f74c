//! Tests that the status, the metrics and the out-of-memory kill name the files that fill a guest's memory, and a volume
//! that is short of inodes.

use lockstep_testbed::process;
use lockstep_testbed::process::Process;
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

#[test]
fn a_volume_with_many_small_files_is_named_before_its_inodes_run_out() {
    let directory = tempfile::tempdir().unwrap();
    let image = busybox_image(directory.path(), "root", &[]);
    let options = "run --detached --name app --http 127.0.0.1:0 -m 272 -v data:/data:size=16M --root";
    let mut command = process::lockstep(options.split(' ').chain([&image, "--", "/bin/busybox", "sleep", "1000"]));
    command.env("XDG_DATA_HOME", directory.path());
    let vm = Process::start("guest", command, None).unwrap();
    let address = vm.control().unwrap();
    let status = || String::from_utf8(lockstep(&["status", &address]).stdout).unwrap();
    let exec = |script| lockstep(&["exec", &address, "--", "/bin/sh", "-c", script]);
    let filled = exec("cd /data && busybox touch $(busybox seq 7500) && busybox stat -f -c '%c %d' .");
    let said = String::from_utf8(filled.stdout).unwrap();
    let (total, free) = said.trim().split_once(' ').expect("the inodes");
    let notice = format!("its volume `data` has inodes for only {free} more files");
    eventually("the notice", || status().contains(&notice).then_some(()));

    let site = web::site(&vm);
    for (name, count) in [("inodes", total), ("free_inodes", free)] {
        let metric = format!(r#"lockstep_vm_volume_{name}{{vm="app",volume="data"}} {count}"#);
        eventually(&metric, || web::get(&site, "/metrics").contains(&metric).then_some(()));
    }

    assert!(exec("busybox rm /data/1*").status.success());
    eventually("the notice ends", || Some(status()).filter(|it| it.contains("back end") && !it.contains("notice")));
}
