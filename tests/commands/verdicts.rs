//! Tests `lockstep compose check`, and the warnings of `config`. `src/service/compatibility/tests.rs` has the rules.

use lockstep_testbed::process::lockstep;
use serde_json::{Value, json};
use support::computers::{Computers, Layout};
use support::registry::Image;

/// The exit status, the standard output and the standard error of `compose` with this file.
fn compose(file: &str, words: &str) -> (i32, String, String) {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("compose.yaml"), format!("name: lab\n{file}")).unwrap();
    let mut command = lockstep(["compose", "--local"].into_iter().chain(words.split(' ')));
    let output = command.current_dir(&home).env("HOME", home.path()).output().unwrap();
    assert_eq!(home.path().read_dir().unwrap().count(), 1, "it has left files");
    let [printed, said] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    (output.status.code().unwrap(), printed, said)
}

#[test]
fn each_service_gets_a_line_although_one_is_refused() {
    let file = "services:\n  films: {image: x, devices: [/dev/dri]}\n  vault: {image: x, mem_limit: 512m}";
    let (status, printed, _) = compose(file, "check");
    let expected = "films: cannot be protected, because it needs a GPU, and a VM has none. To leave it in Docker, give it \
                    `x-lockstep: {engine: docker}`. It would reserve 1.00 GiB on each of two hosts\n\
                    vault: protected. It reserves 512.00 MiB on each of two hosts\n";
    assert_eq!((status, printed.as_str()), (1, expected));

    let (status, printed, _) = compose(file, "check --format json");
    let all: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let (films, gpu) = (&all[0], &all[0]["Findings"][0]);
    assert_eq!((status, &films["Verdict"]), (1, &json!("cannot-be-protected")));
    assert_eq!(
        [&gpu["Kind"], &gpu["Guess"], &gpu["Line"]],
        [&json!("gpu"), &json!(false), &json!("x-lockstep: {engine: docker}")]
    );
    let vault = json!({
        "Service": "vault", "Verdict": "protected", "Findings": [], "ReservedBytes": 512 << 20, "Hosts": 2,
        "DockerBytes": null,
    });
    assert_eq!(all[1], vault);

    assert_eq!(compose(&file.replace("devices", "x-lockstep: {engine: docker}, devices"), "check").0, 0);
    assert_eq!(compose("services: {a: {image: x, network_mode: host}}", "check").0, 0);
    for (file, why) in [
        ("services: {a: {image: x}}\nmodels: {m: {}}", "the project is refused"),
        ("services: {a: {image: x, profiles: [p]}}", "no service that is enabled"),
        ("services: [", "compose.yaml:"),
    ] {
        let (status, _, said) = compose(file, "check");
        assert!(status == 1 && said.contains(why), "{status}: {said}");
    }
}

#[test]
fn check_has_the_warnings_of_config_that_ask_for_an_action() {
    let file = "services: {a: {image: x, x-Lockstep: {engine: docker}, user: $UNSET_USER, cap_drop: [ALL]}}";
    let [of_check, of_config] = ["check", "config --quiet"].map(|words| compose(file, words).2);
    for (warning, is_shown) in [("did you mean `x-lockstep`?", true), ("UNSET_USER", true), ("cap_drop", false)] {
        assert_eq!(
            [of_check.contains(warning), of_config.contains(warning)],
            [is_shown, true],
            "{of_check}{of_config}"
        );
    }
}

#[test]
fn config_warns_of_services_that_cannot_do_their_jobs() {
    let file = "services:
  guard: {image: x, volumes: ['/var/log:/logs:ro']}
  tunnel: {image: x, cap_add: [NET_ADMIN], ports: ['51820:51820/udp']}
  vault: {image: x, volumes: ['./data:/data']}";
    let (status, _, said) = compose(file, "config --quiet");
    let warned = said.lines().filter_map(|line| line.split_once(" cannot do its job")?.0.split('`').nth(1));
    assert_eq!((status, Vec::from_iter(warned)), (0, vec!["guard", "tunnel"]), "{said}");
}

const BESIDE_OTHERS: &str = r#"
name: lab
x-idle: &idle {image: "busybox:1", command: [sleep, "900"], stop_grace_period: 0s}
services:
  large: {<<: *idle, shm_size: 400m, mem_limit: "${LIMIT:-1g}"}
  nas: {<<: *idle, profiles: [later], volumes: ["share:/a"]}
  own: {<<: *idle, volumes: ["./own:/data", "private:/more"]}
  path: {<<: *idle, volumes: ["./a:/data"]}
  proxied: {<<: *idle, networks: [proxy]}
  remote: {<<: *idle, volumes: ["/srv/remote/x:/config"]}
  volume: {<<: *idle, volumes: ["common:/data"]}
networks: {proxy: {external: true}}
volumes: {common: {}, private: {}, share: {external: true}}
"#;

#[test]
fn docker_tells_who_shares_what_and_how_much_memory_is_used() {
    let computers = Computers::up(Layout::Routed, &["a"]);
    computers.start_docker("a");
    computers.load_into_docker("a", "busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    computers.start_typing("a", "cat >compose.yaml", BESIDE_OTHERS, true).ends().unwrap();
    computers.run(
        "a",
        "docker network create proxy
        docker volume create -o type=nfs -o o=addr=10.0.1.1 -o device=:/x share
        echo 'nas:/x /srv/remote nfs noauto' >>/etc/fstab
        docker compose up -d
        docker compose exec -T large dd if=/dev/zero of=/dev/shm/x bs=1M count=300
        docker tag busybox:1 caddy
        docker run -d --name other --network proxy -v $PWD/a:/a -v lab_common:/b:ro caddy sleep 900",
    );
    let said = computers.start("a", "LIMIT=272m lockstep compose --profile later check").ends().unwrap_err();
    for (service, part) in [
        ("large: cannot", "uses more memory in Docker than the 272.00 MiB that it would get. Add `mem_limit: 512m`"),
        ("nas: cannot", "its volume `share` is a network share"),
        ("own: protected. ", " in Docker now"),
        ("path: cannot", "Docker's container `other` writes ./a too, and it would get only a copy. "),
        ("proxied: protected, but", "its clients come through `other`, which stays in Docker"),
        ("remote: cannot", "the network share nas:/x"),
        ("volume: cannot", "Docker's container `other` uses the volume `lab_common` too"),
    ] {
        assert!(said.lines().any(|line| line.starts_with(service) && line.contains(part)), "{service}\n{said}");
    }
    for service in ["nas", "remote"] {
        let said = computers.start("a", &format!("lockstep compose up -d {service}")).ends().unwrap_err();
        assert!(said.contains("First leave the services") && !said.contains("--from-docker"), "{said}");
    }
}
