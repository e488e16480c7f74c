//! Tests `lockstep compose` on a machine that is in no cluster. `commands/compose.rs` tests it in a cluster.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};
use support::eventually;
use support::registry::{Image, Layer};

use crate::containers::{User, succeeded};

const SHOP: &str = r#"
name: shop
x-small: &small {image: "busybox:1", mem_limit: 272m}
services:
  migrate:
    <<: *small
    command: echo migrated
  store:
    <<: *small
    command: [sh, -c, "trap exit TERM; echo boot >>/data/boots; httpd -f -h /data & wait"]
    volumes: ["data:/data", "./greeting:/data/index.html:ro"]
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1/"], interval: 500ms}
    depends_on: {migrate: {condition: service_completed_successfully}}
  web:
    <<: *small
    user: ${WHO:-app}
    command: [sh, -c, "trap exit TERM; wget -qO- store/; nc -ll -p 8080 -e nc store 80 & wait"]
    ports: ["127.0.0.1::8080"]
    secrets: [{source: token, uid: "1000", mode: 0400}]
    tmpfs: /run
    depends_on: {store: {condition: service_healthy}}
volumes:
  data: {x-lockstep: {size: 16M}}
secrets:
  token: {environment: TOKEN}
"#;

/// A user with a project, whose VMs and daemon end when this is dropped.
pub struct Project(pub User);

/// The arbiter with which other commands reach this user's services.
pub fn arbiter(user: &User) -> String {
    let ip = std::fs::read_to_string(user.home.path().join(".local/share/lockstep/compose/host/address")).unwrap();
    format!("zk://{ip}:27710")
}

impl Drop for Project {
    fn drop(&mut self) {
        self.0.run("compose -p shop down --timeout 0", &[]);
        let lock = std::fs::File::open(self.0.home.path().join(".local/share/lockstep/compose/host/daemon.lock"));
        if let Ok(lock) = lock
            && !std::thread::panicking()
        {
            eventually("the daemon ends", || lock.try_lock().ok());
        }
    }
}

pub fn services(user: &User) -> Vec<Value> {
    user.gets("compose ps --all --format json").0.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

pub fn states(user: &User) -> Vec<String> {
    services(user).iter().map(|service| service["State"].as_str().unwrap().to_owned()).collect()
}

/// A page of `store`, through the port of `web`.
fn page(user: &User, path: &str) -> String {
    let port = services(user)[2]["Ports"][0].as_str().unwrap().strip_suffix(":8080/tcp").unwrap().to_owned();
    eventually("a page", || {
        let (mut connection, mut answer) = (TcpStream::connect(&port).ok()?, String::new());
        connection.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
        connection.read_to_string(&mut answer).ok()?;
        Some(answer.split_once("\r\n\r\n")?.1.to_owned())
    })
}

#[test]
fn a_project_runs_on_a_lone_machine_and_changes_only_what_differs() {
    let project = Project(User::with("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] }))));
    let user = &project.0;
    user.write("compose.yaml", SHOP);
    user.write(".env", "TOKEN='top secret' # for web\r\n");
    user.write("greeting", "hello\n");
    assert!(user.gets("compose up -d").1.contains("the services are unprotected"));
    assert_eq!(states(user), ["exited", "running", "running"]);
    assert_eq!(page(user, "/"), "hello\n");
    let secret = user.gets("compose exec web sh -c | cd /run/secrets; stat -c '%u %a' token; cat token").0;
    assert_eq!(secret, "1000 400\ntop secret");
    let logs = user.gets("compose logs --timestamps --since 1h migrate web").0;
    let words: Vec<Vec<&str>> = logs.lines().map(|line| line.split_whitespace().collect()).collect();
    assert!(words.iter().all(|line| humantime::parse_rfc3339(line[2]).is_ok()), "{logs}");
    assert_eq!(
        Vec::from_iter(words.iter().map(|line| [line[0], line[3]])),
        [["migrate", "migrated"], ["web", "hello"]]
    );
    assert_eq!(user.gets(&format!("compose logs --no-log-prefix --since {} migrate web", words[1][2])).0, "hello\n");

    let again = user.gets("compose up -d --no-deps store web").0;
    assert_eq!(again, "shop-store: nothing changes\nshop-web: nothing changes\n");
    let broken = user.run("compose up -d --no-deps web", &[("WHO", "nobody-there")]);
    crate::containers::failed(broken, "runs its old version again");
    assert_eq!(page(user, "/boots"), "boot\n");
    eventually("the output of both boots", || user.gets("compose logs web").0.matches("hello").nth(1).map(drop));
    user.write("greeting", "changed\n");
    assert!(user.gets("compose up --wait --no-deps store web").0.contains("shop-web: nothing changes"));
    assert_eq!([page(user, "/"), page(user, "/boots")], ["changed\n", "boot\nboot\n"]);

    user.gets("compose stop web");
    assert_eq!(states(user), ["exited", "running", "exited"]);
    user.gets("compose down");
    assert!(states(user).is_empty());
    user.gets("compose up --wait --no-deps store");
    user.gets("compose restart");
    assert_eq!(
        user.gets("compose exec store sh -c | until pidof httpd >/dev/null; do :; done; wc -l </data/boots").0,
        "4\n"
    );
    assert!(user.gets("compose down --volumes").0.ends_with("volume shop_data: deleted\n"));
}

#[test]
fn the_volumes_of_an_image_keep_their_data_and_adding_them_boots_nothing() {
    let config = json!({ "Env": ["PATH=/bin"], "Volumes": { "/data": {}, "/data/logs/old": {} } });
    let image = Image::busybox(config).with(Layer::default().file("data/table", "image\n").gzip());
    let project = Project(User::with("store:1", &image));
    let user = &project.0;
    let write = |level: u32| {
        let service = format!(
            "{{image: 'store:1', mem_limit: 272m, stop_grace_period: 0s, command: sleep 999, \
             environment: {{LEVEL: {level}}}, volumes: ['logs:/data/logs', './setting:/data/setting:ro']}}"
        );
        user.write("compose.yaml", format!("name: shop\nservices:\n  db: {service}\nvolumes: {{logs: {{}}}}\n"));
    };
    let append = |line: &str| {
        let script = format!("cd /data; echo {line} | tee -a logs/all >>table; sync; cat table logs/all setting");
        user.gets(&format!("compose exec db sh -c | {script}")).0.replace('\n', " ")
    };
    write(1);
    user.write("setting", "on");
    assert!(!user.gets("compose up -d").1.contains("VOLUME"));
    append("1");
    user.gets("compose restart");
    append("2");
    write(2);
    user.gets("compose up -d");
    assert_eq!(append("3"), "image 1 2 3 1 2 3 on");

    // As release 0.4 has started it.
    let ip = std::fs::read_to_string(user.home.path().join(".local/share/lockstep/compose/host/address")).unwrap();
    let mounts = "--unset volume -v shop_logs:/data/logs:rw -v";
    let setting = user.home.path().canonicalize().unwrap().join("setting");
    let setting = setting.display();
    user.gets(&format!(
        "update shop-db --arbiter zk://{ip}:27710 --grace 0 {mounts} {setting}:/data/setting:ro store:1 sleep 999"
    ));
    assert_eq!(append("4"), "image 4 1 2 3 4 on");
    for _ in 0..2 {
        let (printed, said) = user.gets("compose up -d");
        assert_eq!(printed, "shop-db: nothing changes\n");
        assert!(said.contains("`db` has its image's VOLUME /data in memory"), "{said}");
    }
    assert_eq!(append("5"), "image 4 5 1 2 3 4 5 on");
    user.gets("compose restart");
    assert_eq!(append("6"), "image 1 2 3 6 1 2 3 4 5 6 on");

    user.gets("compose down");
    assert_eq!(user.gets("compose down --volumes").0.matches(": deleted").count(), 2);
}

#[test]
fn a_port_moves_to_a_new_service_and_nobody_waits_for_one_that_keeps_crashing() {
    let project = Project(User::with("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] }))));
    let user = &project.0;
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let write = |old: &str, new: &str| {
        let all = "image: 'busybox:1', mem_limit: 272m";
        user.write("compose.yaml", format!("name: shop\nservices:\n  old: {{{all}, {old}}}\n  new: {{{all}, {new}}}"));
    };
    let ports = format!("command: 'true', ports: ['{port}:80']");
    write(&ports, "command: 'true'");
    user.gets("compose up --no-start old");
    write("command: 'true'", &ports);
    user.is_refused("compose up --no-start --no-recreate", "`shop-old` has this port");
    user.gets("compose up --no-start");
    assert_eq!(Vec::from_iter(services(user).iter().map(|it| it["Ports"].as_array().unwrap().len())), [1, 0]);
    assert_eq!(states(user), ["created", "created"]);

    let crashes = "command: 'false', restart: always, healthcheck: {test: 'false'}";
    write(crashes, "command: 'true', depends_on: {old: {condition: service_healthy}}");
    user.is_refused("compose up -d", "`new` does not start: `shop-old` keeps ending");
}

#[test]
fn messages_name_the_service_once_and_advise_what_works() {
    let project = Project(User::with("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] }))));
    let (user, all) = (&project.0, "image: 'busybox:1', mem_limit: 272m");
    let after_job =
        format!("{{{all}, command: sleep 999, depends_on: {{job: {{condition: service_completed_successfully}}}}}}");
    user.write(
        "compose.yaml",
        format!(
            "name: shop\nservices: {{job: {{{all}, command: sleep 6}}, a: {after_job}, b: {after_job}, \
             idle: {{{all}, command: sleep 999}}}}"
        ),
    );
    user.gets("compose up --no-start");
    // The arbiter of a lone machine runs only while a service does.
    user.gets("compose start idle");

    let ip = std::fs::read_to_string(user.home.path().join(".local/share/lockstep/compose/host/address")).unwrap();
    let (vms, said) = user.gets(&format!("vms --arbiter zk://{ip}:27710"));
    let (vms, start) = (vms + &said, "compose -p shop start");
    assert!(vms.contains(&format!("created, and never started; to start it: lockstep {start} a\n")), "{vms}");

    // The job outlasts the time after which a wait is reported, unless this machine is very slow.
    let (_, said) = user.gets(&format!("{start} a b"));
    assert!(said.matches("waiting for `shop-job` to end").count() <= 1, "{said}");
    assert_eq!(states(user), ["running", "running", "running", "exited"]);

    let (printed, _) = user.gets("compose stop --timeout 1 a");
    assert!(printed.starts_with("shop-a: stopping\n"), "{printed}");
}

#[test]
fn mistakes_are_named_before_anything_starts() {
    let user = User::with("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"], "Cmd": ["sh"] })));
    user.is_refused("compose up", "compose.yaml");
    for (service, why) in [
        ("pid: host", "compose.yaml:3"),
        ("command: missing", "missing"),
        ("stop_signal: SIGNONE", "no signal"),
        ("ports: ['80:81']", "and so does `a`"),
        ("depends_on: {a: {condition: service_healthy}}", "has no healthcheck"),
        ("x-lockstep: {cpu: z80}", "cpu"),
        ("x-lockstep: {avoid: [a]}, command: missing", "x-lockstep.avoid of `b` is ignored"),
    ] {
        let file = format!(
            "services:\n  a: {{image: 'busybox:1', ports: ['80:80']}}\n  b: {{image: 'busybox:1', {service}}}\n"
        );
        user.write("compose.yaml", file);
        user.is_refused("compose -p shop up -d", why);
    }
    user.write("compose.override.yaml", "services: {a: {imagee: x}}");
    user.is_refused("compose -p shop down", "imagee");
    user.write("compose.override.yaml", "services: {a: {}}");
    assert!(!user.home.path().join(".local/share/lockstep/compose").exists());
    assert_eq!(user.gets("compose -p shop config --images").0, "busybox:1\nbusybox:1\n");
}

#[test]
fn buildah_builds_an_image_and_without_an_engine_the_user_is_told_what_to_run() {
    let user = User::with("busybox:1", &Image::busybox(json!({})));
    user.write("compose.yaml", "name: shop\nservices:\n  app:\n    build: {context: app, args: {FILE: the page}}\n");
    user.write("app/Dockerfile", "FROM scratch\nARG FILE\nCOPY [\"$FILE\", \"/page\"]\nCMD [\"/page\", \"now\"]\n");
    user.write("app/the page", "text");
    crate::containers::failed(user.run("compose build", &[("PATH", "/nowhere")]), "'--build-arg=FILE=the page'");

    assert!(user.gets("compose pull").1.contains("`app` is left out: use lockstep compose build app"));

    // Only Buildah is found, and it keeps its images in the user's home.
    let home = user.home.path().display();
    user.write(
        "storage.conf",
        format!("[storage]\ndriver = 'vfs'\ngraphroot = '{home}/graph'\nrunroot = '{home}/run'\n"),
    );
    user.write("bin/none", "");
    std::os::unix::fs::symlink("/usr/bin/buildah", user.home.path().join("bin/buildah")).unwrap();
    let variables = [("PATH", format!("{home}/bin")), ("CONTAINERS_STORAGE_CONF", format!("{home}/storage.conf"))];
    succeeded(user.run("compose build", &variables.each_ref().map(|(name, value)| (*name, value.as_str()))));
    let shown = user.gets("image show --files shop-app").0 + &user.gets("image show shop-app").0;
    assert!(shown.contains("4 /page\n") && shown.contains("/page now"), "{shown}");
}
