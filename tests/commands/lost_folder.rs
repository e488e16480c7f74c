//! A project outlives the computer with its folder, and then its whole cluster, and returns to Docker.

use std::fs;

use serde_json::json;
use support::computers::Computers;
use support::registry::Image;

const HOSTS: [&str; 3] = ["host-a", "host-b", "host-c"];
const FILE: &str = r#"services:
  db:
    image: postgres:17
    environment: {POSTGRES_PASSWORD: "${PASSWORD}"}
    volumes: ["data:/var/lib/postgresql/data"]
    restart: unless-stopped
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], start_period: 5m}
  app:
    build: app
    environment: [COLOUR]
    volumes: ["./motd:/etc/motd:ro", "./uploads:/uploads"]
    mem_limit: 272m
    restart: unless-stopped
    depends_on: {db: {condition: service_healthy}}
  films:
    image: busybox:1
    command: [sh, -c, "trap exit TERM; sleep 9999 & wait"]
    network_mode: none
    x-lockstep: {engine: docker}
volumes:
  data:
x-lockstep:
  snapshots: {every: 24h, to: /mnt/shared/backups, env_file: restic.env}
"#;
const DOCKERFILE: &str = r#"FROM busybox:1
CMD ["sh", "-c", "cat /proc/sys/kernel/random/uuid >/tmp/boot; trap exit TERM; sleep 9999 & wait"]
"#;
const SHOP: &str = "lockstep compose -p shop";

#[test]
fn a_project_outlives_its_folder_and_its_cluster_and_moves_to_docker() {
    let (computers, busybox) = (Computers::cluster(&HOSTS, 3), Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    let folder = computers.home("host-a").join("shop");
    for (name, text) in [
        ("compose.yaml", FILE),
        (".env", "PASSWORD=secret\nCOLOUR=green\n"),
        ("restic.env", "RESTIC_PASSWORD=horse\n"),
        ("motd", "hello\n"),
        ("uploads/first", "first\n"),
        ("app/Dockerfile", DOCKERFILE),
    ] {
        fs::create_dir_all(folder.join(name).parent().unwrap()).unwrap();
        fs::write(folder.join(name), text).unwrap();
    }
    // No registry has any of the images.
    computers.start_docker("host-a");
    computers.load_into_docker("host-a", "postgres:17", &Image::postgres());
    computers.load_into_docker("host-a", "busybox:1", &busybox);
    computers.run("host-a", "mkdir /mnt/shared/backups; cd ~/shop; lockstep compose up --wait");
    let psql = "exec -T db psql -U postgres -qAtc";
    let sql = |host: &str, sql: &str| computers.run(host, &format!("{SHOP} {psql} '{sql}'"));
    let app = |host: &str, script: &str| computers.run(host, &format!("{SHOP} exec -T app sh -c '{script}'"));
    let boots = |host: &str| sql(host, "select pg_postmaster_start_time()") + &app(host, "cat /tmp/boot");
    sql("host-a", "create table orders as select generate_series(1, 10000) id");
    let before = boots("host-a");
    computers.prints("host-a", "lockstep cluster status --check", "");

    computers.crash("host-a");
    computers.prints("host-b", "lockstep cluster status || true", "2 of 3 services are up. No answer: shop-films.");
    computers.run("host-b", &format!("{SHOP} up -d"));
    assert_eq!(boots("host-b"), before);

    computers.run("host-b", &format!("{SHOP} checkout ~/shop; sed -i s/green/blue/ ~/shop/.env"));
    let preview = computers.run("host-b", "cd ~/shop; lockstep compose up --dry-run app");
    assert!(preview.contains("COLOUR") && preview.contains(".env") && !preview.contains("blue"), "{preview}");
    assert_eq!(boots("host-b"), before);
    computers.run("host-b", "cd ~/shop; lockstep compose up --wait app");
    assert_eq!(app("host-b", "echo $COLOUR"), "blue\n");
    computers.run("host-c", &format!("{SHOP} rollback"));
    assert_eq!(app("host-c", "echo $COLOUR"), "green\n");
    computers.refuses("host-b", "cd ~/shop; lockstep compose up -d app", "this folder is behind");

    computers.run("host-b", "lockstep cluster remove host-a");
    computers.prints("host-b", "lockstep cluster status || true", "No answer: shop-films.");
    sql("host-b", "insert into orders select generate_series(10001, 12000)");
    app("host-b", "echo second >/uploads/second; sync");
    computers.run("host-b", "lockstep snapshots take shop");

    computers.crash_together(&HOSTS[1..]);
    computers
        .on_router("rm -r /mnt/host-?/disk.img /mnt/host-?/etc /mnt/host-?/root /mnt/host-a/docker /mnt/layers/host-?");
    let join = computers.start("host-a", "lockstep cluster init").line_with("lockstep cluster join");
    HOSTS[1..].iter().for_each(|host| _ = computers.run(host, &join));
    let restore = "RESTIC_PASSWORD=horse lockstep snapshots restore shop --repo /mnt/shared/backups";
    let said = computers.run("host-b", restore);
    assert!(said.contains("the backup lacks what Docker ran, with its data: `films` (on host-a)"), "{said}");
    computers.prints("host-b", "lockstep cluster status || true", "2 of 3 services are up. Down: shop-films.");
    let before = boots("host-c");
    computers.run("host-c", &format!("{SHOP} up -d"));
    assert_eq!(boots("host-c"), before);

    computers.start_docker("host-c");
    computers.run("host-c", &format!("{SHOP} checkout ~/shop; cd ~/shop; lockstep compose down --to-docker"));
    let docker = |words: &str| computers.run("host-c", &format!("cd ~/shop; docker compose {words}"));
    docker("up --wait --no-build db app");
    assert_eq!(docker(&format!("{psql} 'select count(*), sum(id) from orders'")), "12000|72006000\n");
    assert_eq!(docker("exec -T app sh -c 'echo $COLOUR $(cat /etc/motd /uploads/*)'"), "green hello first second\n");
}
