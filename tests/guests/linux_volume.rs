//! Tests that data which a Linux program has flushed to its volume survives the death of the host and the loss of the
//! disk's cache.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use support::lockstep_path;

/// Debian's static busybox, which contains a shell and its tools.
const BUSYBOX: &str = "/bin/busybox";

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace('\r', "")
}

/// Runs a program of this host in the directory.
fn run(directory: &Path, command: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(command);
    command.args(arguments).current_dir(directory).stdin(Stdio::null()).output().expect("the program is installed")
}

/// The same, which must succeed.
fn succeed(directory: &Path, command: &str, arguments: &[&str]) -> String {
    let output = run(directory, command, arguments);
    assert!(output.status.success(), "{arguments:?}: {}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// A directory with a root image, `root.img`, and an empty ext4 file system of this size, `disk.img`.
fn files(mebibytes: u64) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    fs::create_dir_all(at.join("root/bin")).unwrap();
    fs::copy(BUSYBOX, at.join("root/bin/busybox")).expect("busybox-static is installed");
    succeed(at, lockstep_path(), &["image", "make", "root.img", "root"]);
    disk(at, "disk.img", mebibytes);
    directory
}

/// An image of this size with an empty ext4 file system.
fn disk(directory: &Path, name: &str, mebibytes: u64) {
    fs::File::create(directory.join(name)).unwrap().set_len(mebibytes << 20).unwrap();
    succeed(directory, "/usr/sbin/mke2fs", &["-q", "-t", "ext4", name]);
}

/// The arguments that run a script with the volume at `/data`.
fn script<'a>(command: &[&'a str], disk: &'a str, script: &'a str) -> Vec<&'a str> {
    let guest = ["--root", "root.img", "--memory", "512", "--disk", disk, "--", "/bin/busybox", "sh", "-c", script];
    [command, &guest].concat()
}

/// Checks the file system with `e2fsck`, after a replay of the journal as at the next mount.
fn check(directory: &Path) {
    fs::copy(directory.join("disk.img"), directory.join("checked.img")).unwrap();
    run(directory, "/usr/sbin/e2fsck", &["-E", "journal_only", "-y", "checked.img"]);
    succeed(directory, "/usr/sbin/e2fsck", &["-f", "-n", "checked.img"]);
}

#[test]
fn what_was_synced_survives_the_host_and_the_cache_of_its_disk() {
    /// Prints the largest number that it finds, and then each number that it has flushed.
    const COUNT: &str = r#"
        PATH=; b=/bin/busybox; i=$($b cat /data/n* 2>/dev/null | $b sort -n | $b tail -1); i=${i:-0}; echo $i
        while :; do
            i=$((i + 1))
            echo $i | $b dd of=/data/new conv=fsync 2>/dev/null &&
                $b mv /data/new /data/n$((i % 5)) && $b sync && echo $i
        done"#;
    let directory = files(64);
    let mut durable = 0;
    for seed in 1..=4 {
        // Unflushed data is lost when the process is killed.
        let disk = format!("disk.img,faults=seed:{seed}+volatile");
        let mut host = Command::new(lockstep_path())
            .args(script(&["run"], &disk, COUNT))
            .current_dir(&directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut numbers = BufReader::new(host.stdout.take().unwrap()).lines().map(|line| line.unwrap());
        let mut next = || numbers.next().and_then(|line| line.trim().parse::<u64>().ok()).expect("a number");
        // One more number may be on the disk than was printed.
        let found = next();
        assert!(found == durable || found == durable + 1, "{durable} was durable, {found} is there");
        durable = found;
        for _ in 0..8 {
            durable += 1;
            assert_eq!(next(), durable);
        }
        host.kill().unwrap();
        host.wait().unwrap();
        // The script may have continued before it was killed.
        durable = numbers.filter_map(|line| line.trim().parse().ok()).last().unwrap_or(durable);
        check(directory.path());
    }
}

#[test]
fn a_replaced_or_rewritten_file_is_not_empty_after_a_power_failure() {
    // The flush of another file commits the rename and the truncation.
    const EDIT: &str = "b=/bin/busybox; cd /data; echo old >renamed; echo old >truncated; $b sync
        $b sed -i s/old/new/ renamed; echo new >truncated; echo row >table; $b sync table; echo done; $b sleep 999";
    let directory = files(16);
    let mut host = Command::new(lockstep_path());
    host.args(script(&["run"], "disk.img,faults=seed:1+volatile", EDIT)).current_dir(&directory);
    let mut host = host.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let said = BufReader::new(host.stdout.as_mut().unwrap()).lines().next();
    host.kill().unwrap();
    host.wait().unwrap();
    assert_eq!(said.unwrap().unwrap(), "done");
    let read = script(&["run"], "disk.img", "/bin/busybox cat /data/renamed /data/truncated");
    assert_eq!(succeed(directory.path(), lockstep_path(), &read), "new\nnew\n");
}

#[test]
fn fsync_fails_if_and_only_if_data_or_journal_were_not_written() {
    // Most requests are for the data of these files, so most errors hit those.
    const WRITE: &str = r#"
        PATH=; b=/bin/busybox; $b seq 500000 >/tmp/numbers
        for i in 1 2 3 4 5 6; do $b dd if=/tmp/numbers of=/data/$i bs=1M conv=fsync 2>/dev/null && echo synced $i; done"#;
    let numbers: String = (1..=500_000).map(|number| format!("{number}\n")).collect();
    let directory = files(64);
    let at = directory.path();
    let (mut synced, mut failed_alone) = (0, 0);
    for seed in 1..=4 {
        disk(at, &format!("{seed}.img"), 64);
        let faulty = format!("{seed}.img,cache=writeback,faults=seed:{seed}+full:0.03");
        let said = text(&run(at, lockstep_path(), &script(&["run"], &faulty, WRITE)).stdout);
        run(at, "/usr/sbin/e2fsck", &["-E", "journal_only", "-y", &format!("{seed}.img")]);
        let files: Vec<&str> = said.lines().filter_map(|line| line.strip_prefix("synced ")).collect();
        for file in &files {
            let found = succeed(at, "/usr/sbin/debugfs", &["-R", &format!("cat /{file}"), &format!("{seed}.img")]);
            assert!(found == numbers, "file {file} with seed {seed} differs: {said}");
        }
        synced += files.len();
        failed_alone += files.last().map_or(0, |last| last.parse::<usize>().unwrap() - files.len());
    }
    assert!(
        synced > 0 && failed_alone > 0,
        "{synced} files were synced; {failed_alone} failed, and later ones did not"
    );
}

#[test]
fn a_full_volume_refuses_writes_keeps_what_it_has_and_replays() {
    const FILL: &str = r#"
        PATH=; b=/bin/busybox; cd /data
        echo kept > kept; $b ln -s kept link; $b mkdir d; $b mv kept d/kept; $b ln d/kept kept
        $b dd if=/dev/zero of=big bs=64k 2>&1 | $b grep -o 'No space.*'
        echo more 2>/dev/null > more || echo refused
        $b rm big; $b cat link; $b dd if=/dev/zero of=small bs=64k count=9 2>/dev/null && $b wc -c small
        $b sed -i s/kept/changed/ d/kept; $b cat d/kept kept"#;
    let directory = files(16);
    let at = directory.path();
    let record = ["record", "--digest-interval", "20", "--log", "x.log"];
    let said = succeed(at, lockstep_path(), &script(&record, "disk.img", FILL));
    assert_eq!(said, "No space left on device\nrefused\nkept\n589824 small\nchanged\nkept\n");
    // The guest has ended normally, so no recovery is needed.
    succeed(at, "/usr/sbin/e2fsck", &["-f", "-n", "disk.img"]);
    assert_eq!(succeed(at, "/usr/sbin/debugfs", &["-R", "cat /d/kept", "disk.img"]), "changed\n");

    let result = succeed(at, lockstep_path(), &["replay", "--root", "root.img", "x.log"]);
    assert!(result.starts_with("equivalent") && !result.contains(" 0 digests"), "{result}");
}

#[test]
fn each_image_of_a_disk_is_a_volume_of_its_own() {
    const SCRIPT: &str = r#"
        PATH=; b=/bin/busybox
        echo one > /data/file; echo two > /logs/file; echo three > /data3/file
        $b ln /data/file /logs/other 2>&1 | $b grep -o 'Invalid cross-device link'
        $b mv /data/file /data3/moved; $b cat /data3/moved; $b sync
        $b df | while read kind blocks rest; do echo $kind ${rest##* }; done; $b df /logs | $b wc -l"#;
    let directory = files(16);
    let at = directory.path();
    disk(at, "second.img", 20);
    disk(at, "third.img", 12);
    let images = "disk.img,also=second.img,also=third.img";
    let command = ["run", "--volume", "/data", "--volume", "/logs"];
    let said = succeed(at, lockstep_path(), &script(&command, images, SCRIPT));
    let (files, mounted) = said.split_once("Filesystem on\n").expect("df has a heading");
    assert_eq!(files, "Invalid cross-device link\none\n");
    assert_eq!(mounted, "overlay /\ntmpfs /dev\n/dev/vda /data\n/dev/vdb /logs\n/dev/vdc /data3\n2\n");
    for (image, file, contents) in
        [("second.img", "file", "two\n"), ("third.img", "file", "three\n"), ("third.img", "moved", "one\n")]
    {
        succeed(at, "/usr/sbin/e2fsck", &["-f", "-n", image]);
        assert_eq!(succeed(at, "/usr/sbin/debugfs", &["-R", &format!("cat /{file}"), image]), contents);
    }
    let one_too_many = [&command[..], &["--volume", "/more"]].concat();
    let refused = run(at, lockstep_path(), &script(&one_too_many, "disk.img,also=second.img", "echo started"));
    assert!(!refused.status.success() && text(&refused.stderr).contains("--volume /more"), "{refused:?}");
}

#[test]
fn a_disk_without_a_file_system_is_refused_by_name() {
    let directory = files(16);
    fs::write(directory.path().join("disk.img"), vec![0; 1 << 20]).unwrap();
    let output = run(directory.path(), lockstep_path(), &script(&["run"], "disk.img", "echo started"));
    assert_eq!(output.status.code(), Some(126), "{}", text(&output.stderr));
    assert!(text(&output.stderr).contains("mke2fs"), "{}", text(&output.stderr));
}
