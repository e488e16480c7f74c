//! Tests that a service restarts and updates inside its running VM.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use lockstep_testbed::process::Process;
use serde_json::json;
use support::registry::{Image, Layer};
use support::{TIMEOUT, eventually};

use crate::compose::{services, states};
use crate::containers::{User, failed, succeeded};
use crate::pods::{define, project, says};

/// It listens only after a while, and ends its requests before it stops. With `WORD=bad` it does not start.
const SERVER: &str = r#"#!/bin/sh
[ "$WORD" != bad ] || exit 3
sleep 0.5
httpd -f -p 80 -h /www &
trap 'kill $!; while pidof httpd >/dev/null; do sleep 0.05; done; exit 0' TERM
trap 'kill $!; while pidof httpd >/dev/null; do sleep 0.05; done; exit 1' USR1
wait
"#;
const WEB: &str = "image: 'web:${VERSION:-1}', command: /server, environment: {WORD: '${WORD:-one}'}, \
                   ports: ['127.0.0.1::80'], stop_grace_period: 1m";
/// Prints what no restart of a container changes, and every boot does.
const BOOT: &str = "cat /proc/sys/kernel/random/boot_id";
const PAUSE: Duration = Duration::from_millis(20);

fn push_versions(user: &User) {
    for version in ["1", "2"] {
        let files = Layer::default().file("server", SERVER).file("www/index.html", version).gzip();
        user.registry.push(&format!("web:{version}"), &Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(files));
    }
}

fn address(user: &User) -> String {
    let all = services(user);
    let published = all.iter().find_map(|service| service["Ports"][0].as_str()).unwrap();
    published.strip_suffix(":80/tcp").unwrap().into()
}

fn page(address: &str) -> io::Result<String> {
    let (mut connection, mut answer) = (TcpStream::connect(address)?, String::new());
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    connection.read_to_string(&mut answer)?;
    Ok(answer.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?.1.into())
}

/// Opens new connections all the time while `work` runs, and returns each change of the page. None may fail.
fn pages_during(address: &str, work: impl FnOnce()) -> Vec<String> {
    std::thread::scope(|scope| {
        let (is_working, done) = mpsc::channel::<()>();
        let client = scope.spawn(move || {
            let mut pages = vec![page(address).unwrap()];
            while done.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                pages.push(page(address).unwrap());
            }
            pages.push(page(address).unwrap());
            pages.dedup();
            pages
        });
        work();
        drop(is_working);
        client.join().unwrap()
    })
}

#[test]
fn clients_of_a_sole_service_wait_through_updates_restarts_and_a_failed_version() {
    let project = project("");
    let user = &project.0;
    push_versions(user);
    define(user, &[&format!("web: {WEB}, restart: always")]);
    user.gets("compose up -d");
    let (address, boot) = (address(user), says(user, "web", BOOT));
    eventually("the first page", || page(&address).ok());
    user.write(".env", "VERSION=2");
    let plan = user.gets("compose up --dry-run").0;
    assert!(plan.contains("    it runs on\nrestart service web\n"), "{plan}");
    let pages = pages_during(&address, || {
        user.gets("compose up -d");
        user.gets("compose restart");
        failed(user.run("compose up -d", &[("WORD", "bad")]), "so it runs its old version again");
    });
    assert_eq!(pages, ["1", "2"]);
    assert_eq!(says(user, "web", &format!("echo $WORD; {BOOT}")), format!("one {boot}"));
    assert_eq!(user.gets("compose up -d").0, "shop-web: nothing changes\n");

    user.gets("compose kill --signal USR1");
    eventually("the crash", || {
        user.gets("compose events --since 1h --until 0s").0.contains("exitCode=1").then_some(())
    });
    assert_eq!(page(&address).unwrap(), "2");
    assert_eq!(says(user, "web", BOOT), boot);

    // A policy takes effect at once.
    user.gets("update shop-web --restart no");
    assert_eq!(says(user, "web", BOOT), boot);
    user.gets("compose kill --signal USR1");
    eventually("its end", || (states(user) == ["exited"]).then_some(()));
    user.gets("compose up -d");

    define(user, &[&format!("web: {WEB}, restart: always, mem_limit: 300m")]);
    let plan = user.gets("compose up --dry-run").0;
    assert!(plan.contains("the VM boots: its memory changes"), "{plan}");
    user.gets("compose stop");
    assert!(page(&address).is_err());
}

#[test]
fn logs_follow_a_service_that_starts_again_while_another_runs() {
    let project = project("");
    let user = &project.0;
    define(
        user,
        &[
            "app: volumes: [v:/v], command: sh -c 'echo x >>/runs; wc -l /runs >&2; exec sleep 999'",
            "db: volumes: [v:/v]",
        ],
    );
    user.gets("compose up -d");
    user.gets("compose stop app");
    let mut command = user.registry.lockstep(user.home.path(), &["compose", "logs", "--follow"]);
    command.current_dir(&user.home);
    let logs = Process::start("logs", command, None).unwrap();
    let hears = |text: &str| logs.hears(text, |line| line.ends_with(text).then_some(())).unwrap();
    hears("1 /runs");
    user.gets("compose start app");
    hears("2 /runs");
    user.gets("compose stop");
    logs.succeeds().unwrap();
}

#[test]
fn a_sole_service_ends_its_vm_when_its_policy_is_used_up() {
    let project = project("");
    let user = &project.0;
    define(user, &["job: command: sh -c 'echo run; exit 7', restart: 'on-failure:2'"]);
    user.run("compose up -d", &[]);
    eventually("its last end", || (states(user) == ["exited"]).then_some(()));
    assert!(services(user)[0]["Status"].as_str().unwrap().starts_with("the guest ended with code 7"));
    assert_eq!(user.gets("compose logs --no-log-prefix").0, "run\n".repeat(3));

    // Without a policy, the VM ends with a version that fails, and the old one boots.
    define(user, &["job: command: sh -c 'test $$WORD != bad && exec sleep 999', environment: [WORD]"]);
    succeeded(user.run("compose up -d", &[("WORD", "good")]));
    failed(user.run("compose up -d", &[("WORD", "bad")]), "so it runs its old version again");
    assert_eq!(says(user, "job", "echo $WORD"), "good");
}

#[test]
fn the_neighbours_run_on_while_a_service_is_replaced_removed_and_added() {
    const CLIENT: &str = "client: x-lockstep: {vm: both}, depends_on: [web], command: \"sh -c 'cat \
        /proc/sys/kernel/random/uuid >/dev/shm/start; until wget -qO- web; do sleep 0.1; done; while [ ! -e /dev/shm/end ]; \
        do wget -qO- web >/dev/shm/page || echo >>/dev/shm/failed; sleep 0.02; done; exec sleep 999'\"";
    const START: &str = "cat /dev/shm/start";
    let project = project("");
    let user = &project.0;
    push_versions(user);
    user.write("site.conf", "first");
    let web = format!("web: {WEB}, x-lockstep: {{vm: both}}, volumes: ['./site.conf:/etc/site.conf:ro']");
    let worker = "worker: x-lockstep: {vm: both}, volumes: ['v:/v']";
    define(user, &[&web, CLIENT, worker]);
    user.gets("compose up -d");
    let has_page = |page: &str| eventually(page, || (says(user, "client", "cat /dev/shm/page") == page).then_some(()));
    has_page("1");
    let start = says(user, "client", START);
    says(user, "worker", "echo kept >/v/file");

    user.write(".env", "VERSION=2");
    assert!(user.gets("compose up -d").0.contains("web: image: "));
    has_page("2");
    user.write("site.conf", "second");
    user.gets("compose restart web");
    assert_eq!(says(user, "web", "cat /etc/site.conf"), "second");
    assert_eq!(user.gets("compose up --dry-run").0, "shop: nothing changes\n");

    define(user, &[&web, CLIENT]);
    assert!(user.gets("compose up -d").0.contains("`worker` is removed"));
    assert_eq!(states(user), ["running"; 2]);
    assert_eq!(user.gets("compose up --dry-run").0, "shop: nothing changes\n");
    define(user, &[&web, CLIENT, &worker.replace("worker", "cron")]);
    user.gets("compose up -d");
    assert_eq!(says(user, "cron", "cat /v/file"), "kept");
    eventually("its name resolves", || says(user, "client", "wget -qO- cron").eq("2").then_some(()));
    assert_eq!(
        says(user, "client", &format!("touch /dev/shm/end; {START}; ls /dev/shm")),
        format!("{start} end page start")
    );

    define(user, &[&web, CLIENT, worker, &worker.replace("worker", "cron")]);
    assert!(user.gets("compose up --dry-run").0.contains("the VM boots: its memory changes"));
}
