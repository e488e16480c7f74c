//! Tests `volume export`, `import` and `clone`: the copy is exact, and it is whole or absent.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::{Command, Stdio};

use lockstep_testbed::process::{lockstep, program};
use lockstep_testbed::store::Store;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use support::eventually;

use crate::nodes;

/// Runs shell commands in the store's directory, with `volume` for `lockstep volume`. The error is what they have said.
fn shell(store: &Store, commands: &str) -> Result<(), String> {
    let script = format!("volume() {{ \"$0\" volume \"$@\"; }}; {commands}");
    let mut bash = Command::new("bash");
    bash.args(["-o", "pipefail", "-ec", &script]).arg(program()).env("LOCKSTEP_ARBITER", &store.arbiter);
    let output = bash.current_dir(store.files.path()).stdin(Stdio::null()).output().expect("there is `bash`");
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into()) }
}

/// The volumes and snapshots.
fn names(store: &Store) -> Vec<String> {
    store.volume("list").unwrap().lines().skip(1).filter_map(|line| Some(line.split(' ').next()?.into())).collect()
}

#[test]
fn copies_are_exact_and_sparse_and_bad_ones_are_refused() {
    let store = nodes::start(None, "1T");
    let image = File::create(store.files.path().join("image")).unwrap();
    // So many pieces that the volume of a pipe has to grow. Most blocks of each are zeros.
    for number in 0..140_u64 {
        let data = [&number.to_be_bytes()[..], &[0; 9000], b"end"].concat();
        image.write_all_at(&data, (number << 20) + 4090).unwrap();
    }
    image.set_len(150 << 20).unwrap();
    let copies = "volume import file image; cat image | volume import pipe -
        volume snapshot pipe monday; volume clone pipe@monday old; volume clone file new
        volume export new - | cmp - image
        echo before >out; volume export old out; cmp out image
        qemu-io -f raw -c 'write 0 1M' nbd://NODE/pipe; volume export pipe@monday again; cmp again image
        volume export v empty";
    shell(&store, &copies.replace("NODE", &store.nodes[0].address)).unwrap();
    let [out, empty] = ["out", "empty"].map(|name| store.files.path().join(name).metadata().unwrap());
    assert!(out.blocks() * 512 < 4 << 20, "{out:?}");
    assert_eq!((empty.len(), empty.blocks()), (1 << 40, 0));

    shell(&store, "truncate -s 16M ext4; mke2fs -q -t ext4 ext4; qemu-img create -q -f qcow2 qcow 1M").unwrap();
    for (commands, why) in [
        ("volume import file image", "there is a volume `file` already"),
        ("volume clone old file", "there is a volume `file` already"),
        ("volume import a@b image", "cannot be the name"),
        ("volume import x image --chain 9", "there is no storage node 9"),
        ("volume import x missing", "cannot open missing"),
        ("volume import x -", "the image is empty"),
        ("volume import x qcow", "the format qcow2"),
        ("head -c 8M ext4 | volume import x -", "the image is cut off"),
        ("head -c 5000 image | volume import x -", "no whole sectors"),
        ("volume export nothing out", "there is no volume `nothing`"),
        ("volume export file@friday out", "there is no snapshot `file@friday`"),
        ("volume export file /dev/full", "No space left"),
        ("volume export file - | head -c 1", "cannot write the image"),
    ] {
        let error = shell(&store, commands).expect_err(commands);
        assert!(error.contains(why), "{commands}: {error}");
    }
    shell(&store, "cmp out image; test -z \"$(find . -name '.incomplete-*')\"; volume import q qcow --force").unwrap();
    assert_eq!(names(&store), ["file", "new", "old", "pipe", "pipe@monday", "q", "v"]);
}

#[test]
fn an_interrupted_transfer_leaves_nothing_and_the_next_one_cleans_up_after_a_killed_one() {
    let store = nodes::start(None, "64M");
    let start = |arguments: [&str; 3]| {
        let mut command = lockstep(["volume"]);
        command.args(arguments).args(["--arbiter", &store.arbiter]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    };
    shell(&store, "truncate -s 256M ext4; mke2fs -q -t ext4 -J size=4 ext4").unwrap();
    let mut image = fs::read(store.files.path().join("ext4")).unwrap();
    image.truncate(1 << 20);
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        // Both wait for their pipes. The second must not take the snapshot of the first for abandoned.
        let mut export = start(["export", "v", "-"]);
        export.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let mut import = start(["import", "half", "-"]);
        (0..130).for_each(|_| import.stdin.as_mut().unwrap().write_all(&image).unwrap());
        let during = eventually("a volume is made", || Some(names(&store)).filter(|names| names.len() == 3));
        assert!(during[0].starts_with("incomplete-") && during[2].starts_with("v@export-"), "{during:?}");
        for process in [&mut export, &mut import] {
            // The pipe stays open.
            let _input = process.stdin.take();
            kill(Pid::from_raw(process.id() as i32), signal).unwrap();
            assert!(!process.wait().unwrap().success());
        }
        if signal == Signal::SIGKILL {
            assert_eq!(names(&store), during);
            shell(&store, "volume export v out").unwrap();
        }
        assert_eq!(names(&store), ["v"]);
    }
}
