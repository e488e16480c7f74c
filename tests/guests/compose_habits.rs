//! Tests that Compose's commands and keys do at run time what Docker's do.

use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use serde_json::json;
use support::eventually;
use support::registry::{Image, Layer};

use crate::compose::{services, states};
use crate::pods::{project, says};

#[test]
fn run_has_a_container_of_its_own_beside_the_service_or_in_its_vm() {
    let project = project(
        "services:
  db: {<<: *small, command: httpd -f -h /data, volumes: ['data:/data'], environment: {WORD: '${WORD:-one}'}}
  web: {<<: *small, command: httpd -f -h /etc, ports: ['127.0.0.1::80'], environment: {A: a}, depends_on: [db]}
  tool: {<<: *small, entrypoint: cat, volumes: ['data:/mnt'], profiles: [tools]}
volumes:
  data: {x-lockstep: {size: 16M}}",
    );
    let user = &project.0;
    assert_eq!(user.gets("compose run --rm db sh -c | echo $$ >/data/index.html").0, "");
    assert!(states(user).is_empty());
    // `up` does not wait until a service without a health check listens.
    let script = "echo $A $B $(id -u) $(until wget -qO- db; do :; done); exit 3";
    let ran = user.run(&format!("compose run -e B=b -u app web sh -c | {script}"), &[]);
    assert_eq!((ran.status.code(), &*String::from_utf8_lossy(&ran.stdout)), (Some(3), "a b 1000 1\n"), "{ran:?}");
    assert_eq!(states(user), ["running"]);

    // The name of a service leads to the service, also from its own `run`.
    user.gets("compose up -d");
    says(user, "web", "until wget -qO- localhost/passwd; do :; done");
    assert_eq!(user.gets("compose run --no-deps web sh -c | wget -qO- web/passwd | grep -c ^app:").0, "1\n");
    assert_eq!(user.gets("compose run --entrypoint cat db /data/index.html").0, "1\n");
    crate::containers::failed(user.run("compose run db true", &[("WORD", "two")]), "earlier settings");
    assert_eq!(user.gets("compose run tool /mnt/index.html").0, "1\n");

    // `nc` ends only when a client has reached it.
    let (until_reached, reached) = mpsc::channel::<()>();
    let client = std::thread::spawn(move || {
        let mut open = Vec::new();
        while reached.recv_timeout(Duration::from_millis(200)) == Err(RecvTimeoutError::Timeout) {
            open.extend(TcpStream::connect("127.0.0.1:8081"));
        }
        open
    });
    let named = "compose run --no-deps --name job -p 127.0.0.1:8081:81 web sh -c | hostname; nc -l -p 81 -e true";
    assert_eq!(user.gets(named).0, "job\n");
    drop(until_reached);
    client.join().unwrap();
    // Of two commands with one name, one is refused and leaves the other's VM alone.
    std::thread::scope(|scope| {
        let job =
            || user.run("compose run --no-deps --name once web sh -c | until wget -qO- db/go; do sleep 0.1; done", &[]);
        let both = [scope.spawn(job), scope.spawn(job)];
        let refused = eventually("one has ended", || both.iter().position(|job| job.is_finished()));
        let [first, second] = both;
        let (refused, running) = if refused == 0 { (first, second) } else { (second, first) };
        crate::containers::failed(refused.join().unwrap(), "`once`");
        says(user, "db", "touch /data/go");
        crate::containers::succeeded(running.join().unwrap());
    });
    for (words, why) in [
        ("--name shop-db web", "there is a VM `shop-db` already"),
        ("--name a+b web", "no valid name"),
        ("--name job db", "--name: `db` needs its VM"),
        ("-p 127.0.0.1:8081:81 db", "lockstep forward shop-db"),
        ("-d web", "--detach is not supported"),
        ("--rm -v ./dump:/dump web", "--volume is not supported"),
    ] {
        user.is_refused(&format!("compose run --no-deps {words} true"), why);
    }

    let port = services(user).into_iter().find(|it| it["Service"] == "web").unwrap()["Ports"][0].clone();
    assert_eq!(port, format!("{}:80/tcp", user.gets("compose port web 80").0.trim()));
    user.is_refused("compose port --protocol udp web 80", "does not publish 80/udp");
    assert_eq!(user.gets("compose ls --format json").0, "[{\"Name\":\"shop\",\"Status\":\"running(2)\"}]\n");
}

#[test]
fn anonymous_volumes_go_only_when_a_command_says_so() {
    let project = project(
        r#"services:
  web:
    <<: *small
    command: [sh, -c, "trap 'echo hup' HUP; echo boot | tee -a /named/boots >>/own/boots; sync; while :; do sleep 999 & wait; done"]
    restart: always
    volumes: [/own, "named:/named"]
volumes:
  named: {x-lockstep: {size: 16M}}"#,
    );
    let user = &project.0;
    let boots = |expected: &str| {
        eventually(expected, || (says(user, "web", "wc -l </own/boots; wc -l </named/boots") == expected).then_some(()))
    };
    user.gets("compose up -d");
    boots("1 1");
    user.gets("compose kill -s HUP");
    eventually("the signal arrives", || user.gets("compose logs").0.contains("hup").then_some(()));
    assert!(user.gets("compose rm --force").1.contains("no service is stopped"));
    user.gets("compose kill web");
    assert_eq!(states(user), ["exited"]);
    assert_eq!(user.gets("compose ls -q").0, "");
    user.is_refused("compose rm", "nothing was removed");
    assert_eq!(user.gets("compose rm -f").0, "shop-web: removed\n");
    user.gets("compose up -d");
    boots("2 2");
    user.gets("compose up -d -V");
    boots("1 3");
    assert_eq!(user.gets("compose rm -fsv").0.matches(": deleted").count(), 1);
}

#[test]
fn a_service_waits_only_for_its_own_dependencies_and_failures_are_explained() {
    let project = project(
        r#"services:
  slow: {<<: *small, command: sleep 999, healthcheck: {test: "false", interval: 1h}}
  late: {<<: *small, command: "true", depends_on: {slow: {condition: service_healthy}}}
  first: {<<: *small, command: cat}
  second: {<<: *small, command: cat, stdin_open: true, depends_on: [first]}
  third:
    <<: *small
    command: sleep 999
    healthcheck: {test: "echo reason $$((6 * 7)); exit 4", interval: 100ms, retries: 2}
    ports: ["127.0.0.1:8080:80"]
    depends_on: [second]"#,
    );
    let user = &project.0;
    let other_program = TcpListener::bind("127.0.0.1:8080").unwrap();
    user.is_refused("compose up -d", "`third` cannot publish 127.0.0.1:8080:80/tcp");
    assert!(states(user).is_empty());
    drop(other_program);

    user.is_refused("compose up --wait --wait-timeout 1", "`slow` is not ready after 1s");
    // By name. `first` has read the end of its input.
    eventually("`first` ends", || {
        (states(user) == ["exited", "created", "running", "running", "running"]).then_some(())
    });
    user.is_refused("compose up --wait --no-deps third", "is unhealthy (lockstep compose logs)");
    let logs =
        eventually("the reason", || Some(user.gets("compose logs third").1).filter(|it| it.contains("reason 42")));
    assert!(logs.contains("failed with status 4"), "{logs}");
}

#[test]
fn internal_networks_name_servers_and_extra_hosts_decide_what_a_service_reaches() {
    let project = project(
        "services:
  front:
    <<: *small
    command: sleep 999
    networks: [outer, inner]
    dns: 192.0.2.1
    dns_search: example.test
    extra_hosts: ['given:192.0.2.1']
  back: {<<: *small, command: httpd -f -h /etc, networks: [inner], extra_hosts: {given: 192.0.2.1}}
networks:
  outer:
  inner: {internal: true}",
    );
    let user = &project.0;
    process::run("ip address add 192.0.2.1/32 dev lo").unwrap();
    user.write("outside/index.html", "outside");
    let names = "/usr/sbin/dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ \
                 --bind-interfaces --listen-address=192.0.2.1 --host-record=server.example.test,192.0.2.1";
    let _servers = ["busybox httpd -f -p 192.0.2.1:80", names].map(|words| {
        let (program, arguments) = words.split_once(' ').unwrap();
        let mut command = Command::new(program);
        command.args(arguments.split(' ')).current_dir(user.home.path().join("outside"));
        Process::start(words, command, None).unwrap()
    });
    user.gets("compose up -d");
    says(user, "back", "until wget -qO- localhost/hosts; do :; done");
    eventually("the servers answer", || (says(user, "front", "wget -qO- server") == "outside").then_some(()));
    assert_eq!(says(user, "front", "wget -qO- given"), "outside");
    assert_eq!(says(user, "front", "wget -qO- shop-back-1/hosts | grep given"), "192.0.2.1 given");
    assert!(says(user, "back", "wget -qO- given").contains("refused"));
    assert!(says(user, "front", "ping -c1 given").contains("1 packets received"));
    assert!(says(user, "back", "ping -c1 -W1 given").contains("0 packets received"));
    assert!(says(user, "back", "wget -qO- server.example.test").contains("bad address"));

    // This keeps both from agents of release 0.4.
    let vms = user.gets(&format!("vms --json --arbiter {}", crate::compose::arbiter(user))).0;
    assert_eq!(vms.matches(r#""require":{"lockstep-gateway":"0.5"}"#).count(), 2, "{vms}");
}

#[test]
fn a_name_server_in_a_shared_vm_sees_its_clients_and_pings_them() {
    let project = project(
        "services:
  names:
    <<: *small
    image: dnsmasq:2
    command: /usr/sbin/dnsmasq -d -q -8 - -R -h -u root -g root --host-record=server.test,192.0.2.1
    ports: ['192.0.2.7:53:53/udp']
    volumes: ['zones:/zones']
  editor: {<<: *small, command: sleep 999, volumes: ['zones:/zones']}
volumes:
  zones: {x-lockstep: {size: 16M}}",
    );
    let user = &project.0;
    process::run("ip address add 192.0.2.7/32 dev lo").unwrap();
    let program = Layer::default().programs(&["/usr/sbin/dnsmasq"]);
    user.registry.push("dnsmasq:2", &Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(program.tar()));
    assert!(user.gets("compose up -d").1.contains("share the VM"));
    eventually("an answer", || process::run("busybox nslookup -type=a server.test 192.0.2.7").ok());
    let logs = || Some(<[String; 2]>::from(user.gets("compose logs names")).concat());
    let logs = eventually("the query is logged", || logs().filter(|logs| logs.contains("query[A]")));
    assert!(logs.contains("query[A] server.test from 192.0.2.7"), "{logs}");
    assert!(says(user, "editor", "ping -c1 192.0.2.7").contains("1 packets received"));
}

#[test]
fn config_refuses_what_up_would_refuse_with_any_image() {
    let project = project("");
    let user = &project.0;
    for (keys, why) in [
        ("stop_signal: SIGNONE", "no signal"),
        ("hostname: a b", "hostname"),
        ("ports: ['127.0.0.1:80:81']", "and so does `a`"),
        ("x-lockstep: {cpu: z80}", "cpu"),
        ("x-lockstep: {timeout: 1ms}", "the timeout must be"),
        ("mem_limit: 65g", "64 GiB"),
        ("volumes: ['./compose.yaml:/proc/version:ro']", "cannot be replaced"),
        ("volumes: [{type: volume, target: '/a:b'}]", "cannot have a `:`"),
        ("volumes: ['tiny:/a']", "16M or more"),
        ("networks: [host]", "cannot be the name of a network"),
        ("image: 'x:'", "x:"),
        (&format!("environment: {{A: {}}}", "a".repeat(64 << 10)), "64 KiB"),
    ] {
        let rest = "volumes: {tiny: {x-lockstep: {size: 1M}}}\nnetworks: {host: {external: true}}";
        let services = format!("services:\n  a: {{image: x, ports: ['80:80']}}\n  b: {{<<: {{image: x}}, {keys}}}");
        user.write("compose.yaml", format!("name: shop\n{services}\n{rest}"));
        user.is_refused("compose config", why);
        user.is_refused("compose up", why);
    }
    user.write("compose.yaml", "name: shop\nservices: {a: {build: ./missing}}");
    assert!(user.gets("compose config").1.contains("missing is no directory"));
    user.is_refused("compose up", "missing is no directory");
}
