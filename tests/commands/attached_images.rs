//! Tests that whoever replays a guest has the images that it has got since its boot, and that old ones are released.

use std::fs;

use lockstep_machine::machine::Backend;
use serde_json::{Value, json};
use support::computers::Computers;
use support::registry::{Image, Layer, Registry};
use support::{eventually, readme};

const HOSTS: [&str; 3] = ["a", "b", "c"];
const VM: &str = "shop-site";
const FILE: &str = r#"services:
  app: {image: "app:${VERSION}", mem_limit: 150m, x-lockstep: {vm: site}}
  db: {image: "app:1", mem_limit: 150m, x-lockstep: {vm: site}}
"#;
const PROGRAM: &str = "cat /proc/sys/kernel/random/uuid >/dev/shm/start; trap exit TERM; sleep 9999 & wait";
const IMAGES: &str = "/var/lib/lockstep/cluster/agent/images";

/// A project whose two services share a VM.
struct Shop {
    computers: Computers,
    _registry: Registry,
}

impl Shop {
    /// `settings`: the project's `x-lockstep`.
    fn up(settings: &str) -> Self {
        Self::with_base(settings, Layer::default())
    }

    /// `base`: more files of all versions.
    fn with_base(settings: &str, base: Layer) -> Self {
        let base = base.tar();
        let (registry, mut computers) = (Registry::start(), Computers::cluster(&["a", "b", "c", "you"], 3));
        for version in 1..=7 {
            let image = Image::busybox(json!({ "Cmd": ["/bin/sh", "-c", PROGRAM] })).with(base.clone());
            let text = format!("edition {version}.");
            registry.push(&format!("app:{version}"), &image.with(Layer::default().file("version", &text).gzip()));
        }
        computers.reach_registry("you", &registry);
        fs::create_dir(computers.home("you").join("shop")).unwrap();
        fs::write(computers.home("you").join("shop/compose.yaml"), format!("{FILE}x-lockstep: {settings}\n")).unwrap();
        let shop = Shop { computers, _registry: registry };
        shop.update(1);
        shop
    }

    fn update(&self, version: u32) {
        self.computers.run("you", &format!("cd ~/shop; echo VERSION={version} >.env; lockstep compose up --wait"));
    }

    /// What tells this start of `db` from any other.
    fn start_of_db(&self) -> String {
        let read = "cd ~/shop; lockstep compose exec -T db cat /dev/shm/start";
        eventually("`db` answers", || self.computers.start("you", read).ends().ok()).lines().last().unwrap().into()
    }

    #[track_caller]
    fn runs(&self, version: u32, start_of_db: &str) {
        let read = "cd ~/shop; lockstep compose exec -T app cat /version";
        self.computers.prints("you", read, &format!("edition {version}."));
        assert_eq!(self.start_of_db(), start_of_db, "`db` has started again");
    }

    /// The hosts of the primary and the standby, once the VM is protected without the host that is `down`.
    fn pair(&self, down: &str) -> [&'static str; 2] {
        eventually("the VM is protected", || {
            let vm = readme::database(&self.computers).filter(|vm| vm["condition"] == "protected")?;
            let host = |name: &Value| HOSTS.into_iter().find(|host| name == host && *host != down);
            Some([host(&vm["runs_on"])?, host(&vm["backups"][0])?])
        })
    }
}

#[test]
fn a_new_standby_and_a_restore_have_the_images_of_updates() {
    let shop = Shop::up("{log_quorum: 2/3}");
    let (computers, start) = (&shop.computers, shop.start_of_db());
    (2..=3).for_each(|version| shop.update(version));
    shop.runs(3, &start);
    computers.refuses("you", &format!("lockstep reset {VM}"), "use `lockstep restart`");

    let [primary, standby] = shop.pair("");
    computers.crash(standby);
    shop.pair(standby);
    computers.run(standby, "true");
    computers.prints("you", "lockstep cluster status --check", "");
    computers.crash(primary);
    shop.runs(3, &start);

    shop.pair(primary);
    computers.run(primary, "true");
    shop.update(4);
    computers.crash_together(&HOSTS);
    HOSTS.map(|host| computers.start(host, "true")).into_iter().for_each(|booting| drop(booting.ends().unwrap()));
    shop.runs(4, &start);
    // The restored primary names the image of the boot to its standby.
    shop.pair("");
    shop.update(5);
    computers.run("you", &format!("lockstep switch {VM}"));
    shop.runs(5, &start);
}

#[test]
fn versions_of_a_large_image_share_their_blocks_and_are_whole_for_all_who_read_them() {
    const LARGE_MIB: u64 = 40;
    let large = Vec::from_iter((0..LARGE_MIB << 17).flat_map(u64::to_le_bytes));
    let digest = support::registry::digest(&large).split_off("sha256:".len());
    let shop = Shop::with_base("{log_quorum: 2/3}", Layer::default().file("large", large));
    let (computers, start) = (&shop.computers, shop.start_of_db());
    (2..=4).for_each(|version| shop.update(version));
    let moment = computers.run("you", "sleep 1; date -u +%FT%T; sleep 1");
    // An answer makes the log durable beyond that moment.
    shop.runs(4, &start);
    // Without KVM, each version is whole, and has the file once for each service.
    let most_mib = if Backend::current() == Backend::Kvm { 2 * LARGE_MIB } else { 8 * LARGE_MIB };
    for host in HOSTS {
        let taken: u64 = computers.run(host, &format!("du -sm {IMAGES} | cut -f 1")).trim().parse().unwrap();
        assert!(taken < most_mib, "{taken} MiB on {host}");
    }

    // This computer must get every image from the hosts, some of them in the middle of the replay.
    let copy = format!("XDG_CACHE_HOME=/root/other lockstep restore {VM} --at {} --as copy --net user", moment.trim());
    computers.run("you", &format!("setsid --fork env {copy} </dev/null >/mnt/copy.log 2>&1"));
    computers.prints("you", "lockstep exec copy -- cat /version", "edition 4.");
    computers.prints("you", "lockstep exec copy -- sha256sum /large", &digest);
    computers.run("you", "lockstep stop copy");

    // One write damages all versions on that host.
    let damage = format!("dd if=/dev/zero of=$(du {IMAGES}/*.img | sort -n | tail -n 1 | cut -f 2)");
    computers.run(shop.pair("")[0], &format!("{damage} bs=1M seek=20 count=1 conv=notrunc,fsync status=none"));
    computers.crash_together(&HOSTS);
    HOSTS.map(|host| computers.start(host, "true")).into_iter().for_each(|booting| drop(booting.ends().unwrap()));
    shop.runs(4, &start);
    computers.prints("you", "cd ~/shop; lockstep compose exec -T app sha256sum /large", &digest);
    computers.prints("you", "lockstep cluster status --check", "");
}

#[test]
fn a_recording_has_the_images_of_updates() {
    let shop = Shop::up("{log_quorum: none}");
    let computers = &shop.computers;
    computers.run("you", &format!("lockstep protect {VM} --keep-last 600s && lockstep restart {VM}"));
    let start = shop.start_of_db();
    (2..=4).for_each(|version| shop.update(version));
    shop.runs(4, &start);
    computers.run("you", &format!("lockstep save {VM}"));
    // This computer must get every image from the hosts.
    computers.run("you", &format!("export XDG_CACHE_HOME=/root/other; lockstep debug {VM} --save /root/saved.log"));
    computers.prints("you", "XDG_CACHE_HOME=/root/other lockstep log /root/saved.log --text --only control", "attach ");
    computers.crash_together(&HOSTS);
    let replayed = computers.run("you", "XDG_CACHE_HOME=/root/other lockstep replay /root/saved.log");
    assert!(replayed.contains("equivalent"), "{replayed}");
}

#[test]
fn old_images_are_closed_and_deleted() {
    let shop = Shop::up("{log_quorum: none}");
    let (computers, start) = (&shop.computers, shop.start_of_db());
    (2..=7).for_each(|version| shop.update(version));
    shop.runs(7, &start);
    for host in shop.pair("") {
        let replica = "$(pgrep -f 'lockstep (primar[y]|backu[p])')";
        let open = format!("(cat /proc/{replica}/maps; ls -l /proc/{replica}/fd) | grep -o '{IMAGES}/.*img' | sort -u");
        // Those of the boot and of the last update.
        computers.prints(host, &format!("echo open $({open} | wc -l)."), "open 2.");
    }
    for host in HOSTS {
        // An image that has just arrived would stay for two minutes.
        let kept = format!("grep -aho 'edition [0-9]\\.' {IMAGES}/*.img | sort -u | tr -dc 0-9");
        // The snapshots before the last three updates have theirs.
        computers.prints(host, &format!("touch -cd '1 hour ago' {IMAGES}/*.img; echo kept $({kept})."), "kept 14567.");
    }
}
