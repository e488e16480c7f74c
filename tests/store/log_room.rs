//! Tests that a guest which reads much does not fill the disk of a storage node with its log.

use std::fs::{self, File};
use std::path::PathBuf;

use lockstep_hypervisor::control::request;
use lockstep_os::task::Runtime;
use lockstep_testbed::TIMEOUT;
use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, run};
use lockstep_testbed::store::address;
use nix::sys::statvfs::statvfs;
use support::console::reports;
use support::eventually;
use support::pair::Setup;
use tempfile::TempDir;

const MIB: u64 = 1 << 20;

/// A storage node on a file system of 300 MiB. It keeps 200 MiB free, and half of that at any cost.
struct SmallNode {
    node: Process,
    disk: PathBuf,
    files: TempDir,
}

impl SmallNode {
    fn start() -> Self {
        let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let (disk, arbiter) = (files.path().join("disk"), files.path().display().to_string());
        fs::create_dir(&disk).unwrap();
        fs::write(files.path().join("image"), vec![7; 4 << 20]).unwrap();
        // The files of volumes take more than this from the start.
        let logs = disk.join("logs");
        fs::create_dir(&logs).unwrap();
        run(&format!("mount -t tmpfs -o size=300m lockstep-test {}", logs.display())).unwrap();
        let place = format!("--listen {}:7720 --arbiter {arbiter} --data {}", address(), disk.display());
        let options = words(&format!("store --id 1 --snapshot-every 0 --keep-free 200M {place}"));
        let node = Process::lockstep("storage node", None, options).unwrap();
        let node = SmallNode { node, disk: logs, files };
        support::is_listed(&node.node);
        node
    }

    fn free(&self) -> u64 {
        let space = statvfs(&self.disk).unwrap();
        space.blocks_available() * space.fragment_size()
    }

    /// Boots a guest that reads its disk for ever.
    fn reader(&self, snapshot_after: &str) -> Process {
        let (ip, files) = (address(), self.files.path().display());
        let options = format!(
            "primary --name vm --start-alone --replace --log-quorum 1/1 --snapshot-after {snapshot_after} --arbiter \
             {files} --control {ip}:7701 --channel {ip}:7700 --disk {files}/image,cache=writeback"
        );
        let guest = Setup::of("disk bench read size=131072 depth=2 operations=1000000000").boots();
        Process::lockstep("primary", None, [words(&options), guest].concat()).unwrap()
    }
}

impl Drop for SmallNode {
    fn drop(&mut self) {
        let unmounted = run(&format!("umount -l {}", self.disk.display()));
        assert!(unmounted.is_ok() || std::thread::panicking());
    }
}

#[test]
fn a_guest_that_only_reads_leaves_the_reserve_free() {
    let node = SmallNode::start();
    let reader = node.reader("1h");
    reports(&reader, "a log that is longer than the disk", |status| {
        assert!(node.free() >= 100 * MIB, "{} MiB are free after {} bytes of log", node.free() / MIB, status.log_bytes);
        (status.log_bytes > 400 * MIB).then_some(())
    });
}

#[test]
fn without_room_for_a_snapshot_the_guest_is_slowed_and_says_so() {
    let node = SmallNode::start();
    let filler = node.disk.join("filler");
    nix::fcntl::posix_fallocate(File::create(&filler).unwrap(), 0, (node.free() - 95 * MIB) as i64).unwrap();
    let reader = node.reader("100ms");
    let (control, runtime) = (reader.control().unwrap(), Runtime::single_threaded().unwrap());
    let becomes = |lacks_room: bool| {
        eventually(&format!("the snapshots fail for lack of room: {lacks_room}"), || {
            let status = runtime.block_on(request::status(&control, TIMEOUT)).ok()?.snapshots?;
            (status.lacks_room == lacks_room && status.failure.is_some() == lacks_room).then_some(())
        })
    };
    becomes(true);
    let logged = reports(&reader, "its log", |status| Some(status.log_bytes));
    reports(&reader, "that the guest still runs", |status| (status.log_bytes > logged + MIB).then_some(()));
    assert!(node.free() > 32 * MIB);
    fs::remove_file(filler).unwrap();
    becomes(false);
    reports(&reader, "that the guest is fast again", |status| (status.log_bytes > 100 * MIB).then_some(()));
}
