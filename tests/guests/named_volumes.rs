//! Tests `-v NAME:DIR` on one host: a new volume is as the image has its directory, keeps its data, grows while the
//! program runs, and gives the space of deleted files back.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use lockstep_testbed::process::Process;
use support::{eventually, lockstep_path};
use tar::{Builder, EntryType, Header};

/// A directory with the root image `root.img`, in which `/var/db` belongs to user 999.
fn files() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let mut archive = Builder::new(std::fs::File::create(directory.path().join("root.tar")).unwrap());
    archive.append_path_with_name("/bin/busybox", "bin/busybox").expect("busybox-static is installed");
    for (path, kind, mode, text) in [
        ("var/db", EntryType::Directory, 0o700, ""),
        ("var/db/sub", EntryType::Directory, 0o2750, ""),
        ("var/db/sub/seed", EntryType::Regular, 0o640, "first\n"),
        ("var/db/again", EntryType::Link, 0o640, "var/db/sub/seed"),
        ("var/db/link", EntryType::Symlink, 0o777, "sub/seed"),
        ("db", EntryType::Symlink, 0o777, "/var/db"),
    ] {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(999);
        header.set_gid(998);
        header.set_mtime(1_000_000);
        header.set_size(if kind.is_file() { text.len() as u64 } else { 0 });
        match kind {
            EntryType::Link | EntryType::Symlink => archive.append_link(&mut header, path, text).unwrap(),
            _ => archive.append_data(&mut header, path, text.as_bytes()).unwrap(),
        }
    }
    archive.finish().unwrap();
    succeeds(lockstep(directory.path(), "image make root.img root.tar"));
    directory
}

fn lockstep(directory: &Path, words: &str) -> Command {
    let mut command = Command::new(lockstep_path());
    command.args(words.split(' ')).current_dir(directory).env("XDG_DATA_HOME", directory).stdin(Stdio::null());
    command
}

fn script(directory: &Path, words: &str, script: &str) -> Command {
    let mut command = lockstep(directory, &format!("{words} --root root.img --memory 300 -- /bin/busybox sh -c"));
    command.arg(format!("b=/bin/busybox; {script}"));
    command
}

fn succeeds(mut command: Command) -> String {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let said = String::from_utf8_lossy(&stdout).into_owned();
    assert!(status.success(), "{command:?}: {said}{}", String::from_utf8_lossy(&stderr));
    said
}

fn fails(mut command: Command) -> String {
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{command:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn e2fsck(directory: &Path, volume: &str, options: &str) -> Command {
    let mut command = Command::new("/usr/sbin/e2fsck");
    command.args(options.split(' ')).arg(directory.join(format!("lockstep/volumes/{volume}.img")));
    command
}

#[test]
fn a_new_volume_is_as_the_image_has_its_directory_and_is_made_only_once() {
    let directory = files();
    let at = directory.path();
    let look = "cd /var/db; $b stat -c '%n %a %u %g %h' . sub again; $b stat -c %Y link; $b cat link; $b ls -A . new
                echo second >again; echo below >new/file";
    assert_eq!(
        succeeds(script(at, "run -v inner:/db/new:size=16M -v data:/db", look)),
        ". 700 999 998 5\nsub 2750 999 998 2\nagain 640 999 998 2\n1000000\nfirst\n.:\nagain\nlink\nnew\nsub\n\nnew:\n"
    );
    let again = "$b cat /a/sub/seed /b/file; (echo >/b/file) 2>&1 | $b grep -o Read-only";
    assert_eq!(succeeds(script(at, "run -v data:/a -v inner:/b:ro", again)), "second\nbelow\nRead-only\n");
    for volume in ["data", "inner"] {
        succeeds(e2fsck(at, volume, "-f -n"));
    }

    // Other contents are no reason to make a file system.
    let (foreign, bytes) = (at.join("lockstep/volumes/foreign.img"), [vec![0; 8192], vec![7; 16 << 20]].concat());
    std::fs::write(&foreign, &bytes).unwrap();
    assert!(fails(script(at, "run -v foreign:/a", "true")).contains("no ext4 file system"));
    assert!(std::fs::read(&foreign).unwrap() == bytes);

    succeeds(lockstep(at, "volume delete --local data"));
    let listed = succeeds(lockstep(at, "volume list --local"));
    assert!(listed.contains("inner") && !listed.contains("data.img"), "{listed}");
}

#[test]
fn a_new_disk_gets_the_owner_of_its_directory_and_a_used_one_keeps_its_own() {
    let directory = files();
    let at = directory.path();
    for (disk, options) in [("new", ""), ("used", ""), ("owned", "-E root_owner=5:6"), ("fixed", "")] {
        let mut make = Command::new("/usr/sbin/mke2fs");
        make.args(format!("-q -t ext4 {options} {disk} 16M").split_whitespace()).current_dir(at);
        succeeds(make);
    }
    succeeds(script(at, "run --disk used,cache=writeback", "echo >/data/file"));
    let owner = |disk: &str, place: &str| {
        succeeds(script(at, &format!("run --disk {disk} --volume {place}"), &format!("$b stat -Lc '%a %u %g' {place}")))
    };
    assert_eq!(owner("new,cache=writeback", "/db"), "700 999 998\n");
    assert_eq!(owner("new,cache=writeback", "/elsewhere"), "700 999 998\n");
    assert_eq!(owner("used,cache=writeback", "/db"), "755 0 0\n");
    assert_eq!(owner("owned,cache=writeback", "/db"), "755 5 6\n");
    assert_eq!(owner("fixed,ro", "/db"), "755 0 0\n");
}

#[test]
fn a_scan_of_a_file_that_exceeds_the_memory_leaves_the_other_files_cached() {
    let directory = files();
    let scan = "cd /a; $b dd if=/dev/zero of=small bs=1M count=20 2>/dev/null; $b truncate -s 400M large; echo end >>large
                $b sync; $b dd if=large bs=1M 2>/dev/null | $b tail -c 4; $b awk '/^Cached/ { print $2 }' /proc/meminfo";
    let said = succeeds(script(directory.path(), "run -v data:/a", scan));
    let cached_mib = said.strip_prefix("end\n").unwrap().trim().parse::<u64>().unwrap() >> 10;
    // The small file, an eighth of the memory, and the scan's last pages.
    assert!((55..70).contains(&cached_mib), "{cached_mib} MiB are cached");
}

#[test]
fn a_volume_grows_while_its_program_runs() {
    let directory = files();
    let at = directory.path();
    let wait = "echo ready; until $b fallocate -l 200M /a/large 2>/dev/null; do $b rm /a/large; $b sleep 0.2; done
                $b sync; echo grown; $b sleep 1000";
    let mut command = script(at, "record --log x.log --digest-interval 100 -v data:/a:size=16M", wait);
    let mut host = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(host.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().as_deref(), Some("ready"));
    assert!(fails(script(at, "run -v data:/a", "true")).contains("in use"));
    assert!(fails(lockstep(at, "volume delete --local data")).contains("a VM has"));
    succeeds(lockstep(at, "volume resize --local data --size 300M"));
    assert!(fails(lockstep(at, "volume resize --local data --size 200M")).contains("only grow"));
    assert_eq!(lines.next().as_deref(), Some("grown"));
    host.kill().unwrap();
    host.wait().unwrap();

    assert_eq!(succeeds(script(at, "run -v data:/a", "$b stat -c %s /a/large")), format!("{}\n", 200 << 20));
    succeeds(e2fsck(at, "data", "-f -n"));
    let replayed = lockstep(at, "replay --show --root root.img x.log").output().unwrap();
    let said = String::from_utf8_lossy(&replayed.stdout) + String::from_utf8_lossy(&replayed.stderr);
    assert!(said.contains("equivalent") && said.contains("ready"), "{said}");
}

/// The MiB that a file takes.
fn allocated(path: &Path) -> u64 {
    path.metadata().unwrap().blocks() >> 11
}

/// The options that give a guest this host's `fstrim`, of util-linux.
fn with_fstrim() -> String {
    let mut ldd = Command::new("ldd");
    ldd.arg("/sbin/fstrim");
    let files = succeeds(ldd) + " /sbin/fstrim";
    let files = files.split_whitespace().filter(|word| word.starts_with('/'));
    Vec::from_iter(files.map(|file| format!("-v {file}:{file}:ro"))).join(" ")
}

#[test]
fn deleted_files_leave_a_volume_at_the_end_and_older_ones_by_fstrim() {
    let directory = files();
    let (at, fstrim) = (directory.path(), with_fstrim());
    let volume = at.join("lockstep/volumes/data.img");
    let tool = |words: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-ec", words]).current_dir(at);
        succeeds(shell)
    };
    let fill = "cd /a; $b cp $b kept; $b cat $b $b $b $b $b $b >old; $b cp old new";
    succeeds(script(at, "run -v data:/a:size=200M", fill));
    let (full, file) = (allocated(&volume), (6 * Path::new("/bin/busybox").metadata().unwrap().len()) >> 20);
    succeeds(script(at, "run -v data:/a", "$b rm /a/new"));
    assert!(allocated(&volume) <= full - file + 1, "{} of {full} MiB", allocated(&volume));

    tool("/usr/sbin/debugfs -w -R 'rm old' lockstep/volumes/data.img");
    tool("qemu-img convert -f raw -O qcow2 lockstep/volumes/data.img data.qcow2");
    let refusal = succeeds(script(at, &format!("run -u 999 -v data:/a {fstrim}"), "! /sbin/fstrim /a 2>&1"));
    assert!(refusal.contains("Operation not permitted"), "{refusal}");
    let trim = "/sbin/fstrim -v /data && ! /sbin/fstrim /dev/shm 2>&1 && $b cmp $b /data/kept";
    let said = succeeds(script(at, &format!("record --log x.log -v data:/data {fstrim}"), trim));
    assert!(said.contains("bytes) trimmed") && said.contains("/dev/shm: the discard operation is not"), "{said}");
    assert!(allocated(&volume) <= full - 2 * file + 1, "{} of {full} MiB", allocated(&volume));
    succeeds(e2fsck(at, "data", "-f -n"));
    assert!(succeeds(lockstep(at, "replay x.log")).starts_with("equivalent"));

    let before = allocated(&at.join("data.qcow2"));
    succeeds(script(at, &format!("run --disk data.qcow2,format=qcow2,mode=separate {fstrim}"), trim));
    assert!(allocated(&at.join("data.qcow2")) <= before + 1, "a qcow2 image does not grow");
    tool("qemu-img convert -O raw data.qcow2 data.raw; /usr/sbin/e2fsck -f -n data.raw");
    assert!(allocated(&at.join("data.raw")) <= full - 2 * file + 1);
}

#[test]
fn no_commit_waits_for_more_than_one_slow_discard() {
    let directory = files();
    let at = directory.path();
    let mut gcc = Command::new("gcc");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guests/programs/slow_discard.c");
    gcc.args(["-shared", "-fPIC", "-o", "slow_discard.so", source]).current_dir(at);
    succeeds(gcc);
    // The quick discards of small files come first.
    let fill = "cd /a; for n in $($b seq 40); do echo | $b tee old-$n kept-$n; done; $b sync
                for n in $($b seq 12); do $b cp $b old$n; $b cp $b kept$n; done";
    succeeds(script(at, "run -v data:/a:size=200M", fill));

    let commits = "cd /a; $b rm old*; while :; do echo >>kept1; $b sync; $b sleep 0.1; done";
    let mut command = script(at, "run -v data:/a", commits);
    command.env("LD_PRELOAD", at.join("slow_discard.so"));
    let host = Process::start("guest", command, None).unwrap();
    let requests = eventually("three discards", || {
        let requests = Vec::from_iter(host.said().into_iter().filter(|line| line == "discard" || line == "flush"));
        (requests.iter().filter(|line| *line == "discard").count() >= 3).then_some(requests)
    });
    assert!(!requests.windows(2).any(|pair| pair == ["discard"; 2]), "{requests:?}");
}

#[test]
fn files_of_the_host_show_inside_a_volume_and_a_tmpfs_and_stay_out_of_the_volume() {
    let files = files();
    let here = files.path();
    std::fs::create_dir(here.join("first")).unwrap();
    std::fs::write(here.join("first/page"), "page\n").unwrap();
    std::fs::write(here.join("secret"), "secret\n").unwrap();
    let run = |mounts: &str, text: &str| {
        let mut command = script(here, &format!("run -v db:/var/db:size=16M {mounts}"), text);
        command.env("XDG_CACHE_HOME", here);
        command
    };
    let mounts = "-v ./secret:/var/db/sub/seed:ro -v ./first:/var/db/new/pages:ro --tmpfs /var/db/tmp \
                  -v ./secret:/var/db/tmp/key:ro -v site:/site:size=16M -v ./first:/site:ro";
    let text = "cd /var/db; $b cat sub/seed new/pages/page tmp/key /site/page; echo more >>/site/page; : >tmp/gone; \
                for change in 'tee sub/seed' 'rm sub/seed' 'mv tmp other' 'touch new/pages/x'; do \
                $b $change 2>/dev/null && echo $change works; done; $b grep -c 'tmpfs /var/db/tmp' /proc/mounts";
    assert_eq!(succeeds(run(mounts, text)), "secret\npage\nsecret\npage\n1\n");
    let text = "cd /var/db; $b cat sub/seed /site/page; $b find tmp new";
    assert_eq!(succeeds(run("-v site:/site -v ./first:/site:ro", text)), "first\npage\nmore\ntmp\nnew\nnew/pages\n");
    assert!(fails(run("-v ./secret:/var/db/sub:ro", "")).contains("cannot mount /var/db/sub"));
    assert!(fails(run("--tmpfs /var/db", "")).contains("given twice"));
}
