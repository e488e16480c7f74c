//! What is refused, and what gives a warning.

use super::*;

#[test]
fn all_refusals_are_reported_together_with_their_lines() {
    let error = compose(
        "x-base: &base
  pid: host
services:
  a:
    <<: *base
    image: x
    enviroment: {}
    ports:
      - 80:80
      - http
  b:
    deploy:
      placement: {constraints: [a]}",
    );
    let expected = [
        "compose.yaml:2: services.a.pid: not supported: each VM has its own kernel; remove it, or run both programs in \
         one service",
        "compose.yaml:7: services.a.enviroment: unknown key; did you mean `environment`?",
        "compose.yaml:10: services.a.ports: expected `[[ADDRESS:]HOST_PORT:]PORT[/tcp|/udp]`, with ports from 1 to \
         65535, not `http`",
        "compose.yaml:11: services.b: a service needs `image` or `build`",
        "compose.yaml:13: services.b.deploy.placement: not supported: write `require` or `avoid` in `x-lockstep`",
    ];
    assert_eq!(error.unwrap_err(), expected.join("\n"));
}

#[test]
fn invalid_keys_of_a_service_are_refused() {
    for (keys, reason) in [
        ("volumes: [{type: bind, source: new, target: /a, bind: {create_host_path: false}}]", "new does not exist"),
        ("volumes: ['/run:/run']", "has the host's sockets"),
        ("volumes: ['./new:/app:ro']", "new does not exist"),
        ("volumes: ['./docker.sock:/s:ro'], network_mode: none", "but it has none"),
        ("devices: ['/dev/stick:/dev/ttyACM0']", "a coordinator on the network"),
        ("devices: [{source: /dev/ttyUSB0}]", "a coordinator on the network"),
        ("volumes: ['/dev/serial/by-id:/s']", "a coordinator on the network"),
        ("x-lockstep: {docker_socket: all}", "the service that mounts `docker.sock`"),
        ("volumes: ['/dev/null:/n:ro']", "shows the host's kernel and devices"),
        ("volumes: ['data/x:/x']", "write `./data/x`"),
        ("volumes: [relative]", "must be an absolute path"),
        ("volumes: ['/a/..']", "nothing can be mounted at `/`"),
        ("volumes: ['.:/a:ro,nocopy']", "the option `nocopy`"),
        ("volumes: [/a], tmpfs: /a/", "`/a` is also a target in `volumes`"),
        ("ports: ['8000-8010:80']", "equally many"),
        ("ports: ['80:80', '80:81']", "already leads to port 80"),
        ("ports: ['80/sctp']", "not `80/sctp`"),
        ("scale: 2", "a service is one VM"),
        ("deploy: {replicas: 3}", "a service is one VM"),
        ("deploy: 3", "expected a mapping"),
        ("network_mode: host, networks: [default]", "it contradicts `networks`"),
        ("x-lockstep: {address: 192.168.1.256}", "is not the IPv4 address of a machine"),
        ("x-lockstep: {address: 192.168.1.0/24}", "stands for a whole subnet"),
        ("x-lockstep: {address: 198.18.0.9}", "which lockstep needs"),
        ("x-lockstep: {address: 'dhcp,routed'}", "cannot come from DHCP"),
        ("x-lockstep: {address: dhcp}, network_mode: none", "needs a network of its own"),
        ("x-lockstep: {address: dhcp}, mac_address: '01:00:00:00:00:01'", "not a unicast MAC address"),
        ("mac_address: '02:00:00:00:00:01'", "it needs an address on the LAN"),
        ("network_mode: 'service:b'", "there is no service `b`"),
        ("volumes_from: ['container:b']", "expected `SERVICE[:ro]`"),
        ("ulimits: {files: 1}", "`files` is none of `cpu`"),
        ("ulimits: {nofile: {soft: -1, hard: 9}}", "the soft limit is above the hard one"),
        ("sysctls: [net.ipv4.ip_forward=1]", "a guest always has `net.ipv4.ip_forward=0`"),
        ("sysctls: {vm.swappiness: 1}", "a guest cannot set `vm.swappiness`, only `fs."),
        ("sysctls: {net.core.somaxconn: 65536}", "takes 0 to 65535"),
        ("volumes: [{type: volume, target: /a, volume: {subpath: ../b}}]", "without `..`"),
        ("dns: resolver", "expected an IP address"),
        ("extra_hosts: ['a b=10.0.0.1']", "expected `NAME=ADDRESS`"),
        ("network_mode: none, ports: [80]", "contradicts `ports`"),
        ("networks: {default: {ipv4_address: 10.0.0.2}}", "with `driver: macvlan`"),
        ("platform: linux/arm64", "only `linux/amd64`"),
        ("build: 'https://example.org/a.git'", "a remote context"),
        ("pull_policy: build", "has no `build`"),
        ("restart: sometimes", "not `sometimes`"),
        ("command: {a: b}", "expected a list"),
        ("user: \"a\\0\"", "NUL"),
        ("depends_on: [a]", "cycle: a -> a"),
        ("x-lockstep: {backup: 1}", "did you mean `backups`?"),
        ("x-lockstep: {x-note: 1}", "unknown key"),
        ("x-lockstep: {backups: 2}", "expected one of `0`, `1`"),
        ("x-lockstep: {log_quorum: 4/3}", "expected `W/N`"),
        ("x-lockstep: {timeout: 500}", "expected a duration"),
        ("x-lockstep: {avoid: [b]}", "there is no service `b`"),
        ("build: {x-lockstep: {}}", "it belongs at the top level"),
    ] {
        assert_refused(with_keys(keys), reason);
    }
}

#[test]
fn a_socket_is_refused_whatever_its_name() {
    let fixture = Fixture::new("-- compose.yaml\nservices: {a: {image: x, volumes: ['./agent:/agent:ro']}}");
    let _socket = std::os::unix::net::UnixListener::bind(fixture.directory.join("agent")).unwrap();
    assert_refused(load(&fixture.source("")).map_err(|error| error.to_string()), "is a socket of the host");
}

#[test]
fn services_that_do_not_fit_together_are_refused() {
    let two = |a, b, rest| compose(&format!("services: {{a: {{image: x, {a}}}, b: {{image: x, {b}}}}}\n{rest}"));
    let grouped =
        |a, b| compose(&format!("x-lockstep: {{vm: v}}\nservices: {{a: {{image: x, {a}}}, b: {{image: x, {b}}}}}"));
    assert_refused(
        grouped("ports: ['1:80']", "ports: ['2:80']"),
        "`b` and `a` share a VM, so only one can listen on port 80",
    );
    assert_refused(grouped("x-lockstep: {address: 10.0.0.5}", "network_mode: host"), "but it shares a VM with");
    assert_refused(grouped("x-lockstep: {avoid: [b]}", ""), "it cannot avoid `b`");
    assert_refused(grouped("x-lockstep: {backups: 0}", "x-lockstep: {backups: 1}"), "`backups` differs in `a`");
    assert_refused(grouped("sysctls: [kernel.shmmni=1]", "sysctls: [kernel.shmmni=2]"), "has another `kernel.shmmni`");
    assert_refused(two("x-lockstep: {vm: b}", "", ""), "the service `b` has the VM of that name");
    assert_refused(two("network_mode: 'service:b'", "volumes_from: [a]", ""), "cycle: a -> b -> a");
    assert_refused(two("container_name: c", "container_name: c", ""), "`a` has the name `c` too");
    assert_refused(two("depends_on: [b]", "links: [a]", ""), "cycle: a -> b -> a");
    let healthy = "depends_on: {b: {condition: service_healthy}}";
    assert_refused(two(healthy, "healthcheck: {disable: true}", ""), "cannot become healthy");
    assert_refused(two("secrets: [s]", "", "secrets: {s: {external: true}}"), "secrets.s.external: only `false`");
}

#[test]
fn in_what_is_not_used_only_unknown_keys_are_refused() {
    let file = |key| {
        format!("services: {{a: {{image: x}}, b: {{profiles: [p], {key}: host}}}}\nvolumes: {{v: {{driver: nfs}}}}")
    };
    assert_eq!(compose(&file("pid")).unwrap().warnings, [""; 0]);
    assert_refused(compose(&file("pidd")), "services.b.pidd: unknown key");
}

#[test]
fn a_proxy_that_needs_variables_is_named() {
    for (image, is_named) in [("nginxproxy/nginx-proxy:1.6", true), ("jc21/nginx-proxy-manager", false)] {
        let project = compose(&format!("services: {{a: {{image: '{image}', volumes: ['/docker.sock:/s']}}}}")).unwrap();
        assert_eq!([project.warnings[0].contains("VIRTUAL_HOST"), project.notices.is_empty()], [is_named; 2]);
    }
}

#[test]
fn what_is_not_carried_out_gives_one_warning() {
    for (keys, warning) in [
        ("init: true", "services.a.init: ignored: the guest's kernel reaps orphans itself"),
        ("platform: linux/amd64", "ignored: this value changes nothing"),
        ("volumes: ['./compose.yaml:/etc/hosts']", "mark it `:ro`"),
        ("tmpfs: '/t:size=1m'", "`size=1m` is ignored"),
        ("dns: [127.0.0.1, 10.0.0.1]", "127.0.0.1 is ignored"),
        ("volumes: ['/dev/shm:/dev/shm']", "a VM has its own /dev/shm"),
        ("volumes: ['/dev/urandom:/dev/random:ro']", "a VM has its own /dev/random"),
        ("volumes: ['/var/run/docker.sock:/var/run/docker.sock']", "the Docker socket is read-only"),
        ("extra_hosts: ['a:host-gateway']", "never its loopback"),
        ("network_mode: host", "an address of its own"),
        ("oom_score_adj: -500", "no effect"),
        ("command: a && b", "ends before `&`"),
        ("environment: {VERSION: 1.10}", "quote it to keep it"),
        ("x-lockstp: {backups: 0}", "did you mean `x-lockstep`?"),
    ] {
        let warnings = with_keys(keys).unwrap().warnings;
        assert!(matches!(&warnings[..], [line] if line.contains(warning)), "{keys}: {warnings:?}");
    }
    assert_eq!(with_keys("x-note: 1, devices: [], volumes: ['.:/c:ro']").unwrap().warnings, [""; 0]);
}

#[test]
fn a_message_stays_on_its_line() {
    let error = with_keys("\"a\\nb\\e\": 1").unwrap_err();
    assert!(error.contains("a\\nb\\u{1b}") && !error.contains(char::is_control), "{error}");
}

#[test]
fn invisible_characters_are_named() {
    for rest in [
        "image:\u{a0}x",
        "image:\u{a0}x\n    user: a",
        "image: x\n    user\u{a0}: a",
        "image: x\n    ports:\u{a0}\n    - 1",
    ] {
        assert_refused(compose(&format!("services:\n  a:\n    {rest}\n")), "no-break space");
    }
    let fixture = Fixture::new("-- compose.yaml\nservices: {a: {image: '${B:?}'}}");
    std::fs::write(fixture.directory.join(".env"), "A=1\rB=x\r").unwrap();
    assert_refused(load(&fixture.source("")).map_err(|error| error.to_string()), "CR alone");
}
