//! Plants a secret in every setting that takes text, and looks for it wherever lockstep shows something.

use lockstep_hypervisor::settings::Table;
use lockstep_spec::options::Options;
use serde_json::{Value, json};
use support::computers::{Computers, Layout};
use support::receiver::Receiver;
use support::registry::{Image, Registry};
use support::{eventually, web};

/// Each secret is this, and the name of its place.
const SECRET: &str = "hush-";

/// The options whose values are names, paths, addresses or numbers: see `docs/reference/security.md`.
const PUBLIC: &str = "volume tmpfs file-access workdir user stop-signal hostname health-interval health-timeout
    health-start-period health-start-interval health-retries strace compose-service kernel initrd cpus ulimit sysctl
    shm-size writable-file extra-host search-domain pod-started host-gateway docker-socket forward-dns address
    open-port kept-file sole-restart";

/// The options whose values lockstep computes. With a digest of a weak secret, one could guess that.
const DIGESTS: [&str; 3] = ["instance", "image-digest", "files-digest"];

/// A service with a VM of its own, and a pod.
const PROJECT: &str = r#"
name: shop
x-all: &all
  image: busybox:1
  mem_limit: 272m
  stop_grace_period: 0s
  entrypoint: [sh, -c, "sleep 999", hush-entrypoint]
  command: [--requirepass, "${PASSWORD}"]
  environment: {A: hush-environment}
  env_file: service.env
  labels: {a: hush-label}
  secrets: [token]
  configs: [settings]
services:
  alone:
    <<: *all
    healthcheck: {test: [CMD, "false", hush-check-word], interval: 1s, retries: 1}
  first:
    <<: *all
    x-lockstep: {vm: pod}
    healthcheck: {test: [CMD, "true", hush-check-word]}
  second:
    <<: *all
    x-lockstep: {vm: pod}
    healthcheck: {test: "true hush-check-line"}
secrets: {token: {environment: PASSWORD}}
configs: {settings: {content: hush-config}}
x-lockstep:
  backups: 0
  snapshots: {every: 6h, to: "${REPOSITORY}", env_file: restic.env}
"#;

const FILES: &str = "echo B=hush-env-file >service.env
    printf '%s\n' RESTIC_PASSWORD=hush-restic RESTIC_REST_PASSWORD=hush-rest >restic.env
    cat >compose.yaml";

const LISTINGS: [&str; 18] = [
    "vms --all",
    "vms --all --json",
    "hosts",
    "hosts --json",
    "cluster status",
    "cluster status --json",
    "cluster notify",
    "compose ls",
    "compose ps --all",
    "compose ps --all --format json",
    "compose rollback --dry-run",
    "compose up --dry-run --force-recreate",
    "snapshots list",
    "snapshots list --json",
    "network list --json",
    "volume list --json",
    "versions",
    "df",
];

/// The same for a VM.
const LISTINGS_OF_A_VM: [&str; 5] = ["status", "status --json", "events", "events --json", "logs"];

#[test]
fn no_listing_route_log_or_notification_has_a_secret() {
    let (mut computers, registry) = (Computers::up(Layout::RoutedWithSystemd, &["a"]), Registry::start());
    registry.push("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    computers.run("a", r#"mkdir -p /etc/lockstep; echo 'http = "0.0.0.0:7780"' >/etc/lockstep/agent.toml"#);
    computers.run("a", "lockstep cluster init");
    computers.reach_registry("a", &registry);
    let receiver = Receiver::beside(&computers);
    let mut shown = Vec::new();
    // What a command says when it fails counts too.
    let mut run = |words: &str| {
        let ended = computers.start("a", &format!("exec 2>&1; cd; {words} || echo FAILED")).ends().unwrap();
        shown.push((words.to_owned(), ended.clone()));
        ended
    };

    // The receiver takes only one path, but any login.
    let server = receiver.url().replace("/secret", "").replace("http://", "");
    assert!(run(&format!("lockstep cluster notify http://me:hush-login@{server}/hush-topic")).contains("404"));
    let url = format!("http://me:hush-login@{server}/secret");
    assert!(!run(&format!("lockstep cluster notify {url} --ping {url} --interval 1s")).contains("FAILED"));

    computers.start_typing("a", &format!("cd; {FILES}"), PROJECT, true).ends().unwrap();
    let settings =
        |login: &str| format!("printf '%s\\n' PASSWORD=hush-dotenv REPOSITORY=rest:http://{login}@{server}/ >.env");
    run(&settings("me:hush-repository"));
    for command in ["compose config", "compose up -d", &format!("snapshots list -r rest:http://me:hush-r@{server}/")] {
        assert!(run(&format!("lockstep {command}")).contains("put it into restic's variables"));
    }
    run(&settings("hush-token"));
    assert!(!run("lockstep compose up -d").contains("FAILED"));

    // This VM has previous, present and next settings. The other one cannot boot.
    let options = "--backups 0 -m 272 --health-cmd 'true hush-check' --entrypoint sh busybox:1";
    assert!(!run(&format!("lockstep protect vm {options} -- -c 'sleep 999' hush-argument")).contains("FAILED"));
    assert!(!run("lockstep update vm --grace 0 -e A=hush-next").contains("FAILED"));
    assert!(!run("lockstep protect vm --entrypoint /hush-entrypoint -- hush-argument").contains("FAILED"));
    run("lockstep protect typo --backups 0 -m 272 busybox:1 -- 'server --password hush-typo'");

    let details = computers.run("a", "lockstep inspect vm shop-alone shop-pod");
    let digests = DIGESTS.map(|name| &details.split_once(&format!("{name}=")).expect(name).1[..16]);
    let unplanted = Vec::from_iter(PUBLIC.split_whitespace().chain(DIGESTS));
    for setting in Options::default().settings().into_iter().filter(|it| !unplanted.contains(&it.name)) {
        let (name, is_flag) = (setting.name, setting.field.add(None).is_ok());
        let has_secret = |line: &str| line.contains(&format!("\"--{name}=")) && line.contains(SECRET);
        let is_planted = details.lines().any(has_secret) || (name == "env" && details.contains("\"A=***\""));
        assert!(is_flag || is_planted, "plant a secret in --{name}, or list it as public");
    }

    for text in ["VM shop-alone: it is unhealthy", "project shop", "VM typo"] {
        receiver.item("finding", text);
    }
    let vms = ["vm", "typo", "shop-alone", "shop-pod"];
    let of_vms = vms.iter().flat_map(|vm| LISTINGS_OF_A_VM.map(|words| format!("{words} {vm}")));
    for words in LISTINGS.into_iter().map(String::from).chain(of_vms) {
        assert!(!run(&format!("lockstep {words}")).contains("Usage:"), "{words}");
    }
    run("cat /mnt/a.log; find /var/lib/lockstep -name '*.log' -exec cat {} +");
    run("cat /proc/[0-9]*/cmdline");

    let get = |path: &str| {
        let stranger = computers.within_router(|| web::ask("10.0.1.1:7780", &format!("GET {path}"), "")).1;
        [stranger, computers.within("a", || web::ask("127.0.0.1:7780", &format!("GET {path}"), "")).1]
    };
    let description: Value = serde_json::from_str(&get("/api/openapi.json")[0]).unwrap();
    for route in description["paths"].as_object().unwrap().keys().map(String::as_str).chain(["/"]) {
        for path in vms.map(|vm| route.replace("{vm}", vm)) {
            shown.extend(get(&path).map(|body| (path.clone(), body)));
        }
    }
    for event in ["test", "finding", "resolved", "crash"] {
        shown.extend(receiver.items(event, "").iter().map(|item| ("a notification".into(), item.to_string())));
    }
    let mut leaks = Vec::new();
    for (place, text) in &shown {
        let around = |(at, _): (usize, &str)| {
            &text[text.floor_char_boundary(at.saturating_sub(100))..text.ceil_char_boundary(at + 30)]
        };
        let found = [SECRET].into_iter().chain(digests).flat_map(|secret| text.match_indices(secret));
        leaks.extend(found.map(around).map(|it| format!("{place}: {it}")));
    }
    assert!(leaks.is_empty(), "{leaks:#?}");

    // The fields stay, and so do the values that are no secrets.
    let vm = eventually("the API has the VM", || {
        let cluster: Value = serde_json::from_str(&get("/api/cluster")[0]).ok()?;
        cluster["vms"].as_array()?.iter().find(|vm| vm["name"] == "vm").cloned()
    });
    for (field, arguments) in [("spec", 1), ("running_spec", 3), ("previous_spec", 3)] {
        let guest = &vm[field]["guest"];
        assert_eq!((&guest["root"], &guest["arguments"]), (&json!("busybox:1"), &json!(vec!["***"; arguments])));
        assert!(guest["options"].as_array().unwrap().contains(&json!("--health-cmd=***")), "{guest}");
    }
}

/// Writes each packet of the loopback device to its output, as root in a container in the host's network can.
const CAPTURE: &str = r#"python3 -uc '
import socket, sys
device = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
device.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)  # SO_RCVBUFFORCE
device.bind(("lo", 0))
print("capturing", file=sys.stderr)
while True:
    sys.stdout.buffer.write(device.recv(1 << 17))
'"#;

#[test]
fn a_cluster_shows_no_secret_on_the_loopback_device() {
    let (mut computers, registry) = (Computers::cluster(&["a"], 1), Registry::start());
    registry.push("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    computers.reach_registry("a", &registry);
    let run = |command: &str| computers.run("a", command);
    let mut capture = computers.start("a", &format!("{CAPTURE} 2>&1 >~/packets"));
    capture.line_with("capturing");

    run("lockstep protect db --backups 0 -m 272 -e A=hush-variable -v data:/data:size=16M busybox:1 sleep 999");
    let write = r#": hush-command; printf "%s-file" hush | tee /data/key; sync"#;
    assert_eq!(run(&format!("lockstep exec db sh -c '{write}'")), "hush-file");
    // This shows that the capture works, and that it has all earlier packets.
    run("bash -c 'echo hush-control >/dev/udp/127.0.0.1/9'");
    computers.prints("a", "grep -ao 'hush-control' ~/packets", "hush-control");
    assert_eq!(run("grep -aoE 'hush-(variable|command|file|control)' ~/packets | sort -u"), "hush-control\n");

    // Without keys, root is served only at a loopback address, whichever address it gives its own socket.
    let call = r#"socket.create_connection(("10.0.1.1", 7720), source_address=("127.0.0.1", 0))"#;
    let _caller = computers.start("a", &format!("python3 -c 'import socket; s = {call}; s.send(bytes(4)); s.recv(1)'"));
    computers.prints("a", "cat /mnt/a.log; find /var/lib/lockstep -name '*.log' -exec cat {} +", "needs keys");
}
