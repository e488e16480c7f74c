//! A storage node whose disk is small and slow, and a test that the records which wait for it still fit.

use std::path::Path;

use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, lockstep, run};
use lockstep_testbed::store::{Node, Store, address};
use support::eventually;

/// A file system in memory, until this is dropped.
pub struct SmallDisk(String);

impl SmallDisk {
    pub fn at(directory: &Path) -> Self {
        std::fs::create_dir(directory).unwrap();
        run(&format!("mount -t tmpfs -o size=1200m lockstep-test {}", directory.display())).unwrap();
        SmallDisk(directory.display().to_string())
    }

    /// Starts a node on it, which writes more slowly than a client sends.
    pub fn node(&self, id: usize, arbiter: &str) -> Node {
        let (library, data, address) = (format!("{}/slow_write.so", self.0), format!("{}/node", self.0), address());
        run(&format!("gcc -shared -fPIC -o {library} {}/tests/store/slow_write.c", env!("CARGO_MANIFEST_DIR")))
            .unwrap();
        let mut command =
            lockstep(words(&format!("store --id {id} --listen {address}:7720 --arbiter {arbiter} --data {data}")));
        command.env("LD_PRELOAD", library).env("LOCKSTEP_LOG", "lockstep=info");
        let process = Process::start("storage node", command, None).unwrap();
        Node { process, data: data.into(), address }
    }

    /// Leaves the node only the slots that it has.
    pub fn fill(&self) {
        let space = nix::sys::statvfs::statvfs(Path::new(&self.0)).unwrap();
        let bytes = space.blocks_available() * space.fragment_size() - (32 << 20);
        run(&format!("fallocate -l {bytes} {}/filler", self.0)).unwrap();
    }

    /// The same at once, and for good. Filling can take longer than a promise of room holds.
    pub fn shrink(&self) {
        let space = nix::sys::statvfs::statvfs(Path::new(&self.0)).unwrap();
        let bytes = (space.blocks() - space.blocks_free()) * space.fragment_size() + (32 << 20);
        run(&format!("mount -o remount,size={bytes} {}", self.0)).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = run(&format!("umount --lazy {}", self.0));
    }
}

#[test]
fn a_slow_tail_that_fills_up_leaves_its_chain_and_returns() {
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = SmallDisk::at(&files.path().join("disk"));
    let arbiter = files.path().display().to_string();
    let nodes = vec![Node::start(1, files.path().join("head"), &arbiter).unwrap(), disk.node(2, &arbiter)];
    let mut store = Store { nodes, arbiter, files };
    // Their clients together have more under way than the headroom holds.
    let volumes = ["a", "b", "c", "d", "e", "v"];
    for name in volumes {
        eventually("the volume is created", || store.volume(&format!("create {name} --size 64M --chain 1,2")).ok());
        eventually("two copies", || store.volume(&format!("status {name}")).ok()?.find("2 of 2 copies"));
    }
    disk.fill();
    std::thread::scope(|scope| {
        for name in volumes {
            let image = format!("nbd://{}/{name}", store.nodes[0].address);
            scope.spawn(move || {
                run(&format!("qemu-img bench -w -f raw --pattern 7 -s 1M -d 16 -c 64 {image}")).unwrap()
            });
        }
    });
    store.has_copies(1).unwrap();
    std::fs::remove_file(format!("{}/filler", disk.0)).unwrap();
    store.has_copies(2).unwrap();
    assert_eq!(store.nodes[1].process.ended(), None);
    drop(store.nodes);
    drop(disk);
}
