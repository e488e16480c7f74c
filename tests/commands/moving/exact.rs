//! Tests that a move takes and gives the very images, keeps host names, and fills no disk.

use serde_json::json;
use support::computers::{Computers, Layout};
use support::docker::Engine;
use support::registry::{Image, Layer, Registry};

use super::{IDLE, IN, OUT, Shop};

/// `b` has neither the first computer's cache nor a registry, and its Docker has a newer image under the tag.
#[test]
fn a_restored_project_leaves_with_its_images_and_its_host_names() {
    let file = |broker: &str| {
        format!(
            "services:
  broker: {{{IDLE}, {broker} volumes: ['queues:/queues', './key:/etc/group:ro', './key:/queues/key:ro']}}
  app: {{{}, x-lockstep: {{vm: app}}, volumes: ['./key:/etc/passwd:ro']}}
  job: {{{}, x-lockstep: {{vm: app}}, volumes: ['./key:/run/secrets/key:ro']}}
volumes: {{queues: }}
x-lockstep: {{snapshots: {{every: 6h, to: /mnt/shared/backups, env_file: restic.env}}}}",
            IDLE.replace("app:1", "pod:1"),
            IDLE.replace("app:1", "pod:1"),
        )
    };
    let shop = Shop::on(Computers::up(Layout::Routed, &["a", "b"]), Engine::Recent, json!({}), &file(""));
    let queue = "/queues/mnesia/rabbit@$(hostname)";
    shop.run("mkdir /mnt/shared/backups; echo RESTIC_PASSWORD=secret >restic.env");
    shop.run("echo 'root:x:0:0:very-secret' >key; docker tag app:1 pod:1; docker compose up -d");
    let name = shop
        .run(&format!("docker compose exec -T broker sh -ec 'mkdir -p {queue}; echo 1000 >{queue}/orders; hostname'"));
    shop.run(IN);
    shop.run("lockstep snapshots take shop; cp -a . /mnt/shared/shop");
    shop.0.crash("a");

    let there = |command: &str| format!("cd /mnt/shared/shop; {command}");
    let run = |command: &str| shop.0.run("b", &there(command));
    shop.0.start_engine("b", Engine::Recent);
    let newer = Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(Layer::default().file("newer", "").gzip());
    shop.0.load_into_docker("b", "app:1", &newer);
    run("docker tag app:1 pod:1; lockstep snapshots restore shop --repo /mnt/shared/backups --env-file restic.env");
    let orders = format!("compose exec -T broker sh -ec 'cat {queue}/orders'");
    assert_eq!(run(&format!("lockstep {orders}")), "1000\n");

    let remedy = format!("hostname: \"{}\"", name.trim());
    shop.0.refuses("b", &there(OUT), &format!("a new container would start without them. First give it `{remedy}`"));
    run("docker run --rm app:1 test -e /newer; test -z $(docker volume ls --quiet)");
    shop.0.start_typing("b", &there("cat >compose.yaml"), &file(&format!("{remedy},")), true).ends().unwrap();
    run(OUT);
    run("docker compose up -d; for name in broker app job; do docker compose exec -T $name test ! -e /newer; done");
    assert_eq!(run(&format!("docker {orders}")), "1000\n");
    // The images have what the mounts have covered, and no file of the host.
    run("docker run --rm app:1 grep -q staff /etc/group; docker run --rm pod:1 grep -q postgres /etc/passwd");
    let secrets = "sh -c 'find / -xdev -type f | xargs grep -l very-secre[t] || true'";
    assert_eq!(run(&format!("docker run --rm app:1 {secrets}; docker run --rm pod:1 {secrets}")), "");
}

#[test]
fn services_that_ran_two_images_under_one_tag_lose_neither() {
    let shop = Shop::with(json!({}), &format!("services: {{app: {{{IDLE}}}, late: {{{IDLE}}}}}"));
    shop.run("docker compose up -d app; docker tag app:newer app:1; docker compose up -d late");
    shop.run(&format!("{IN}; docker compose down; docker image prune --all --force"));
    let said = shop.run(OUT);
    assert!(said.contains("To give `late` the image that it ran, write `image: app:shop-late`"), "{said}");
    shop.run("docker run --rm app:1 test ! -e /newer; docker run --rm app:shop-late test -e /newer");
}

#[test]
fn images_move_that_the_containerd_image_store_has_dropped_or_cannot_save() {
    let built = IDLE.replace(r#"image: "app:1""#, "build: .");
    let pulled = "image: '127.0.0.1:5000/pulled:1', mem_limit: 272m, stop_grace_period: 1s";
    let mut shop = Shop::with(json!({}), &format!("services: {{app: {{{built}}}, pulled: {{{pulled}}}}}"));
    let registry = Registry::start();
    let image = Image::busybox(json!({ "Env": ["PATH=/bin", "OF=image"], "Cmd": ["sleep", "9999"] }));
    let archive = image.with(Layer::default().file("pulled", "layer").gzip()).docker_archive("pulled:1");
    std::fs::write(shop.0.home("a").join("pulled.tar"), archive).unwrap();
    shop.0.reach_registry("a", &registry);
    // skopeo compresses the base layer anew, which the engine has unpacked already.
    shop.run(
        "mkdir -p /etc/docker/certs.d/127.0.0.1:5000
         echo 'server = \"http://127.0.0.1:5000\"' >/etc/docker/certs.d/127.0.0.1:5000/hosts.toml
         skopeo --insecure-policy copy --dest-tls-verify=false docker-archive:/root/pulled.tar \
         docker://127.0.0.1:5000/pulled:1",
    );
    shop.run("echo 'FROM app:1\nCOPY version /' >Dockerfile; echo 1 >version; docker compose up -d --build");
    shop.run("echo 2 >version; docker compose build");
    shop.refuses(IN, "docker compose up -d --force-recreate app");
    // The second build changes only an attestation, so the container stays.
    shop.run("docker compose up -d --force-recreate app; docker compose up -d --build");
    shop.refuses("docker image inspect $(docker inspect --format '{{.Image}}' shop-app-1)", "No such image");
    let save = "docker save --output ~/saved.tar 127.0.0.1:5000/pulled:1";
    shop.refuses(&format!("{save}; lockstep image make ~/root.img ~/saved.tar"), "incomplete");

    shop.run(IN);
    assert_eq!(shop.exec("lockstep", "cat /version"), "2\n");
    assert_eq!(shop.run("lockstep compose exec -T pulled sh -c 'echo $OF $(cat /pulled)'"), "image layer\n");
    assert_eq!(shop.run("docker ps --all --quiet --filter label=lockstep.export"), "");
}

#[test]
fn room_is_checked_on_each_disk_that_a_move_out_writes() {
    let shop =
        Shop::with(json!({}), &format!("services: {{app: {{{IDLE}, volumes: ['/srv/system/photos:/photos']}}}}"));
    shop.run(
        "disk() { mkdir $1; mount -t tmpfs -o size=$2 disk $1; }
         disk /srv/system 4m; disk /srv/system/photos 1g; disk /srv/system/photos/new 4m
         head -c 8M /dev/urandom >/srv/system/photos/old; docker compose up -d",
    );
    shop.run(IN);
    shop.exec("lockstep", "head -c 8388608 /dev/urandom >/photos/new/one");
    shop.run("mount -o remount,size=20m /srv/system/photos/new");
    shop.refuses(OUT, "has 4.00 MiB. It is to get a copy of the older data of /srv/system/photos");
    shop.run("mount -o remount,size=20m /srv/system; mount -o remount,size=4m /srv/system/photos/new");
    shop.refuses(OUT, "has 4.00 MiB. It is to get the current data of /srv/system/photos");
    shop.exec("lockstep", "true");
    shop.run(&format!("mount -o remount,size=20m /srv/system/photos/new; {OUT}; test -s /srv/system/photos/new/one"));
}

#[test]
fn what_podman_cannot_do_is_refused_while_its_containers_run() {
    let shop = Shop(Computers::up(Layout::Routed, &["a"]));
    let group = shop.0.start_podman("a");
    shop.0.load_into_docker("a", "docker.io/library/app:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    shop.0.run("a", "mkdir /srv/shop");
    let app = format!("{IDLE}, cgroup_parent: {group}, network_mode: none, volumes: ['data:/data']");
    shop.write(&format!("services: {{app: {{{app}}}}}\nvolumes: {{data: }}"));
    shop.run("docker compose up -d");
    shop.exec("docker", "echo podman >/data/rows");
    shop.refuses(IN, "the engine is Podman");
    shop.exec("docker", "true");

    shop.run(&format!("docker compose down; {IN}"));
    shop.exec("lockstep", "echo lockstep >>/data/rows");
    shop.refuses("lockstep network link podman", "Podman");
    shop.run(&format!("docker rmi app:1; {OUT}; docker compose up -d"));
    assert_eq!(shop.exec("docker", "cat /data/rows"), "podman\nlockstep\n");

    let beside = format!("services: {{app: {{{IDLE}}}, other: {{{IDLE}, x-lockstep: {{engine: docker}}}}}}");
    shop.write(&beside);
    shop.refuses("lockstep compose up -d --fresh", "the engine is Podman, and links need");
    shop.exec("docker", "true");
}
