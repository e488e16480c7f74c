//! Tests that a volume without a size grows by itself, and that one with a size does not. `fallocate` takes space faster
//! than any writer, and none of the disk's.

use std::process::Command;

use serde_json::json;
use support::registry::Image;
use support::tmpfs::Tmpfs;

use crate::containers::User;
use crate::pods::{project, says};

/// The GiB that `df` shows for /data.
const SIZE: &str = "df -k /data | awk 'NR == 2 {print int($2 / 1048576)}'";

fn disk_of(user: &User, size: &str) -> Tmpfs {
    Tmpfs::at(&user.home.path().join(".local/share/lockstep"), size)
}

fn e2fsprogs(user: &User, words: &str) {
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", words])
        .env("PATH", "/usr/sbin:/usr/bin")
        .current_dir(user.home.path().join(".local/share/lockstep"));
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{words}: {output:?}");
}

#[test]
fn a_file_grows_for_space_and_inodes_until_its_disk_has_only_the_reserve() {
    let user = User::with("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    let disk = disk_of(&user, "100g");
    let run = |words: &str, script: &str| user.gets(&format!("{words} -m 300 -w /data busybox:1 sh -c | {script}")).0;

    let script = format!("{SIZE}; fallocate -l 40G a && echo kept >b && ! fallocate -l 200G c && rm c && cat b");
    assert_eq!(run("record --log log -v grows:/data", &script), "99\nkept\n");
    assert!(user.gets("replay log").0.starts_with("equivalent"));
    e2fsprogs(&user, "e2fsck -fn volumes/grows.img");

    user.gets("volume create created --size 10G");
    for mount in ["mounted:/data:size=10G", "mounted:/data", "created:/data"] {
        assert_eq!(run(&format!("run -v {mount}"), &format!("{SIZE}; ! fallocate -l 11G a")), "9\n", "{mount}");
    }

    // It has 16 inodes in each of its 80 groups.
    e2fsprogs(&user, "mke2fs -q -t ext4 -b 4096 -N 1280 -J size=4 -O meta_bg,^resize_inode volumes/small.img 10G");
    assert_eq!(run("run -v small:/data", "seq 4000 | xargs touch && ls | wc -l"), "4000\n");
    e2fsprogs(&user, "e2fsck -fn volumes/small.img; rm volumes/*");

    // A quarter of it is the reserve.
    disk.resize("600m");
    let script =
        "fallocate -l 10000M a; yes | dd of=b bs=1M iflag=fullblock 2>&1 | grep -o 'No space'; sync b; du -m b";
    let said = run("run -v fills:/data", script);
    let mib: u64 = said.strip_prefix("No space\n").expect(&said).split_whitespace().next().unwrap().parse().unwrap();
    assert!(mib > 250 && disk.free() > 64 << 20, "{mib} MiB are written, and {} bytes free", disk.free());

    // This one fills its disk before it is full itself.
    e2fsprogs(&user, "rm volumes/*");
    disk.resize("60m");
    run("run -v early:/data", "yes | dd of=a bs=1M iflag=fullblock conv=fsync 2>&1 | grep 'No space'; ! mkdir b");
    assert_eq!(run("run -v early:/data", "ls; rm a && sync . && fstrim . && mkdir c && sync . && ls"), "a\nc\n");
    e2fsprogs(&user, "e2fsck -fn volumes/early.img");
}

#[test]
fn a_service_s_volume_grows_unless_it_has_a_size_and_is_restored_as_large() {
    let file = |size: &str| {
        format!(
            "name: shop
services:
  app: {{image: 'busybox:1', mem_limit: 272m, stop_grace_period: 0s, command: sleep 999, volumes: [a:/data, b:/b, c:/c]}}
volumes: {{a: , b: {{x-lockstep: {{size: 10G}}}}, c: {size}}}"
        )
    };
    // The project ends before its disk.
    let _disk;
    let project = project("");
    let user = &project.0;
    _disk = disk_of(user, "100g");
    user.write("compose.yaml", file("{x-lockstep: {size: 16M}}"));
    user.gets("compose up -d");
    assert_eq!(says(user, "app", &format!("test $({SIZE}) -ge 98 && echo large")), "large");
    let takes = |place: &str| says(user, "app", &format!("fallocate -l 12G {place}/large || rm {place}/large; sync"));
    assert_eq!(takes("/data"), "");
    assert!(takes("/b").contains("No space") && takes("/c").contains("No space"));
    says(user, "app", "echo late | dd of=/data/large bs=1M seek=12000 conv=notrunc,fsync");

    user.gets("compose backup saved");
    user.gets("compose down");
    user.gets("compose restore --replace saved");
    user.write("compose.yaml", file("{}"));
    user.gets("compose up -d");
    assert_eq!(says(user, "app", "dd if=/data/large bs=5 skip=$((12000 * 1048576 / 5)) count=1 2>/dev/null"), "late");
    assert_eq!(says(user, "app", "fallocate -l 30G /data/more"), "");
    assert!(takes("/b").contains("No space") && takes("/c").is_empty());
    user.gets("compose down --volumes");
}
