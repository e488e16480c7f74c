//! Tests that no guest gets a damaged root image, and that hosts repair theirs.

use serde_json::json;
use support::computers::{Computers, Layout};
use support::registry::{Image, Layer, Registry};

const TEXT: &str = "the right text";
const PROTECT: &str = "lockstep protect app -m 272 --primary a --backup b app:1";
const AGENTS_IMAGE: &str = "$(ls /var/lib/lockstep/cluster/agent/images/*.img)";

fn registry() -> Registry {
    let (registry, idle) =
        (Registry::start(), json!({ "Cmd": ["/bin/sh", "-c", "trap exit TERM; sleep 9999 & wait"] }));
    registry.push("app:1", &Image::busybox(idle).with(Layer::default().file("text", TEXT).gzip()));
    registry
}

/// Shell commands that find the text in an image.
fn find(image: &str) -> String {
    format!("image={image}; at=$(grep -abom 1 '{TEXT}' $image | cut -d : -f 1); [ $at ]")
}

/// Those that overwrite it in the file.
fn overwrite(image: &str) -> String {
    format!("{}; printf T | dd of=$image bs=1 seek=$at conv=notrunc status=none", find(image))
}

/// Changes the text on a host's disk, below its file system and its page cache. Returns a command that reads it there.
fn rot(computers: &Computers, host: &str) -> String {
    let block = "filefrag -e -b4096 $image | awk -F '[:.]+' -v at=$((at / 4096)) \
        '/^ *[0-9]+:/ && $2 <= at && at <= $3 { print $4 + at - $2 }'";
    let place = computers.run(host, &format!("{}; echo $(($({block}) * 4096 + at % 4096))", find(AGENTS_IMAGE)));
    let (disk, place) = (format!("/mnt/{host}/disk.img"), place.trim());
    computers.run(host, &format!("printf T | dd of={disk} bs=1 seek={place} conv=notrunc status=none"));
    format!("dd if={disk} bs=1 skip={place} count={} status=none", TEXT.len())
}

/// Two hosts with a protected VM. Only the operator has pulled its image.
fn cluster(registry: &Registry) -> Computers {
    let mut computers = Computers::cluster(&["a", "b", "you"], 2);
    computers.reach_registry("you", registry);
    computers.run("you", PROTECT);
    computers
}

fn is_intact_and_protected(computers: &Computers) {
    computers.prints("you", "lockstep exec app -- cat /text", TEXT);
    computers.prints("you", "lockstep cluster status --check", "");
}

#[test]
fn hosts_repair_their_images_from_each_other() {
    let registry = registry();
    let computers = cluster(&registry);
    // The backup has the image mapped, so its pages stay in the cache.
    let on_disk = rot(&computers, "b");
    computers.prints("b", &on_disk, TEXT);

    computers.run("a", &overwrite(AGENTS_IMAGE));
    computers.run("you", "lockstep restart app");
    is_intact_and_protected(&computers);
}

/// Stops the VM, and damages its image on these hosts so that only a read of the file shows it.
fn stop_and_rot(computers: &Computers, hosts: &[&str]) {
    computers.run("you", "lockstep stop app");
    let agents = Vec::from_iter(hosts.iter().map(|host| {
        computers.prints(host, "! pgrep -f 'lockstep (primar[y]|backu[p])' && echo none", "none");
        (host, computers.run(host, "pgrep -f 'lockstep agen[t]'"))
    }));
    // A scrub in between would repair the image from the cache, or from the other host.
    agents.iter().for_each(|(host, agent)| drop(computers.run(host, &format!("kill -STOP {agent}"))));
    for host in hosts {
        rot(computers, host);
        computers.run(host, &format!("dd if={AGENTS_IMAGE} iflag=nocache count=0 status=none"));
    }
    agents.iter().for_each(|(host, agent)| drop(computers.run(host, &format!("kill -CONT {agent}"))));
}

#[test]
fn a_boot_that_finds_damage_waits_for_the_repair_or_reports_it() {
    let registry = registry();
    let computers = cluster(&registry);
    for host in ["a", "b"] {
        stop_and_rot(&computers, &[host]);
        computers.run("you", "lockstep start app");
        is_intact_and_protected(&computers);
    }

    stop_and_rot(&computers, &["a", "b"]);
    computers.refuses("you", "lockstep start app", "is damaged");
    computers.prints("you", "lockstep cluster status", "a: its copy of the root image");
    computers.run("you", PROTECT);
    is_intact_and_protected(&computers);
}

#[test]
fn a_lone_machine_refuses_a_damaged_image_or_makes_it_again() {
    const CACHE: &str = "/root/.cache/lockstep/images";
    let (mut computers, registry) = (Computers::up(Layout::Routed, &["a"]), registry());
    computers.reach_registry("a", &registry);
    let reads_text = |command: &str| assert!(computers.run("a", command).contains(TEXT), "{command}");

    let (pulled, record) = (format!("$(ls {CACHE}/pulled/roots/*.img)"), "lockstep record --log /root/log -m 272");
    reads_text(&format!("{record} app:1 cat /text"));
    computers.run("a", &overwrite(&pulled));
    computers.refuses("a", &format!("lockstep run -m 272 --root {pulled} -- cat /text"), "it is damaged");
    computers.refuses("a", &format!("lockstep replay --root {pulled} /root/log"), "it is damaged");
    computers.refuses("a", "lockstep replay /root/log", "needs its root image");
    computers.refuses("a", "lockstep run --pull never app:1", "is damaged");
    // Another copy is its user's, whatever its name.
    let copy = format!("cp {pulled} /srv; lockstep run -m 272 --root /srv/*.img -- cat /text");
    assert!(computers.run("a", &copy).contains("The right text"));

    // This image is made of the pulled one, as one with rewritten programs is.
    let (derived, run) = (format!("$(ls {CACHE}/*.img)"), "lockstep run -m 272 -v /etc/hosts:/h:ro app:1 cat /text");
    reads_text(run);
    computers.run("a", &overwrite(&derived));
    reads_text(run);

    let project = "services: {app: {image: app:1, mem_limit: 272m, volumes: [/etc/hosts:/h:ro]}}";
    computers.run("a", &format!("cd /srv; echo '{project}' >compose.yaml; lockstep compose up -d"));
    let compose = |command: &str| format!("cd /srv; lockstep compose {command}");
    // The agent's other images have the project's files.
    let all = format!("find /root /var/lib/lockstep -path {CACHE} -prune -o -path '*/images/*.img' -print");
    let agents = format!("$({all} | xargs grep -l 'the right text')");
    computers.run("a", &format!("{}; {}; {}", compose("stop"), overwrite(&agents), compose("start")));
    reads_text(&compose("exec app cat /text"));
    computers.run("a", &format!("for file in {CACHE}/*.img; do {}; done", overwrite("$file")));
    computers.run("a", &compose("up -d --force-recreate"));
    reads_text(&compose("exec app cat /text"));
}
