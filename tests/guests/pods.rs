//! Tests Compose's services that share a VM, and the keys that the guest's kernel carries out.

use serde_json::json;
use support::eventually;
use support::registry::{Image, Layer};

use crate::compose::{Project, services, states};
use crate::containers::{User, failed};

const SMALL: &str = "name: shop\nx-small: &small {image: 'busybox:1', mem_limit: 272m, stop_grace_period: 0s}\n";

const SHOP: &str = r#"
services:
  migrate:
    <<: *small
    command: sh -c 'echo migrated >>/v/runs; printf done'
    volumes: ["site:/v"]
  php:
    <<: *small
    image: php:8
    command: sh -c 'trap "echo bye; exit" USR1; test $$WORD != bad || exit 3; echo php $$$$ >&2; httpd -p 9000 -h /www; sleep 999 & wait'
    environment: {WORD: "${WORD:-one}"}
    user: app
    restart: on-failure
    stop_signal: USR1
    stop_grace_period: 1m
    volumes: ["site:/www"]
    healthcheck: {test: "wget -qO- localhost:9000/runs", interval: 200ms, retries: 999}
    depends_on: {migrate: {condition: service_completed_successfully}}
  web:
    <<: *small
    command: sh -c 'seq 3; wget -qO- php:9000/; exec sleep 999'
    ports: ["127.0.0.1::80"]
    volumes: ["site:/srv:ro"]
    depends_on: {php: {condition: service_healthy}}
volumes:
  site: {x-lockstep: {size: 16M}}
"#;

pub fn project(file: &str) -> Project {
    let project = Project(User::with("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] }))));
    project.0.write("compose.yaml", [SMALL, file].concat());
    project
}

/// Replaces the project's file. Each service is `NAME: KEYS`, and idles unless it has a command.
pub fn define(user: &User, services: &[&str]) {
    let head = "x-idle: &idle {<<: *small, command: sleep 999}\nvolumes: {v: {x-lockstep: {size: 16M}}}\nservices:\n";
    let services = services.iter().map(|service| format!("  {}}}\n", service.replacen(':', ": {<<: *idle,", 1)));
    user.write("compose.yaml", [SMALL, head, &String::from_iter(services)].concat());
}

/// The output of a script in a service, on one line.
pub fn says(user: &User, service: &str, script: &str) -> String {
    let printed = user.gets(&format!("compose exec {service} sh -c | exec 2>&1; {script}; true")).0;
    Vec::from_iter(printed.split_whitespace()).join(" ")
}

#[test]
fn services_that_share_a_volume_keep_their_own_lives() {
    let project = project(SHOP);
    let user = &project.0;
    let site = Layer::default().directory("www", 0o755, 1000).file("www/index.html", "page\n");
    user.registry.push("php:8", &Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(site.gzip()));
    let said = user.gets("compose up --wait").1;
    assert!(
        said.contains("`web`, `migrate` and `php` share the VM `shop-web`, because of the volume `shop_site`"),
        "{said}"
    );
    assert_eq!(states(user), ["exited", "running", "running"]);
    let listed = services(user);
    assert_eq!([&listed[1]["Health"], &listed[2]["Health"]], [&json!("healthy"), &json!(null)]);
    assert_eq!(Vec::from_iter(listed.iter().map(|it| it["Ports"].as_array().unwrap().len())), [0, 0, 1]);

    let who = "echo $(id -un) $(hostname) $WORD; head -c 2 /proc/1/cmdline; echo; pidof httpd >/dev/null && echo httpd; ls -d /www";
    assert_eq!(says(user, "php", who), "app shop-php one sh httpd /www");
    assert_eq!(says(user, "web", who), "root shop-web sl ls: /www: No such file or directory");
    assert_eq!(says(user, "web", "touch /srv/new"), "touch: /srv/new: Read-only file system");
    // A file and a directory that `web` has open get other names in `php`.
    says(user, "php", "cd /www; mkdir old; echo 1 >old/file");
    says(user, "web", "cd /srv/old; sleep 999 <file >/dev/null 2>&1 & echo $! >/tmp/holder");
    says(user, "php", "cd /www; echo 2 >next; mv next old/file; mv old new");
    let seen = says(user, "web", "readlink /proc/$(cat /tmp/holder)/cwd; cat /srv/*/file; ls /srv");
    assert_eq!(seen, "/srv/new 2 index.html new runs");

    assert_eq!(user.gets("compose logs --follow migrate").0, "migrate | done\n");
    eventually("the page", || (user.gets("compose logs --no-log-prefix --tail 2 web").0 == "3\npage\n").then_some(()));
    assert_eq!(user.gets("compose logs php"), (String::new(), "php | php 1\n".into()));
    user.is_refused("compose exec migrate true", "`migrate` does not run");

    // Its policy starts it again, and its port is free by then.
    user.run("compose exec php sh -c | kill -9 1", &[]);
    let has_started = |times| (user.gets("compose logs php").1.lines().count() == times).then_some(());
    eventually("the restart", || has_started(2));
    user.gets("compose restart php");
    eventually("its trap is set", || has_started(3));
    user.gets("compose stop php");
    assert_eq!(states(user), ["exited", "exited", "running"]);
    assert_eq!(user.gets("compose logs --follow php").0, "php | bye\nphp | bye\n");
    assert!(user.gets("compose up --wait --no-deps php web").0.starts_with("shop-web: nothing changes\n"));
    assert_eq!(says(user, "web", "wget -qO- shop-php:9000/runs; ls /tmp"), "migrated holder");

    let (printed, said) = crate::containers::succeeded(user.run("compose up -d --no-deps php", &[("WORD", "two")]));
    assert!(!said.contains("boots"), "{said}");
    assert!(printed.contains("variable php/WORD: changed"), "{printed}");
    assert_eq!(says(user, "web", "cat /srv/runs; ls /tmp"), "migrated holder");
    user.write("compose.override.yaml", "services: {php: {restart: 'no'}}");
    failed(user.run("compose up -d --no-deps php", &[("WORD", "bad")]), "going back to the old version");
    assert_eq!([says(user, "php", "echo $WORD"), says(user, "web", "cat /srv/runs")], ["two", "migrated"]);

    assert!(user.gets("compose down --volumes web").1.contains("stays with its volumes"));
    user.gets("compose stop");
    user.gets("compose start migrate");
    eventually("the job's end", || (states(user)[0] == "exited").then_some(()));
    assert_eq!(states(user), ["exited", "created", "created"]);
    assert!(user.gets("compose down --volumes").0.ends_with("volume shop_site: deleted\n"));
}

#[test]
fn a_vm_that_boots_without_compose_starts_what_was_started_in_order() {
    let service = |name: &str, script: &str, more: &str| {
        format!("  {name}: {{<<: *small, command: sh -c '{script}', volumes: ['log:/v'], {more}}}\n")
    };
    let after = |other: &str, condition: &str| format!("depends_on: {{{other}: {{condition: service_{condition}}}}}");
    let check = "healthcheck: {test: test -e /dev/shm/ready, interval: 200ms, retries: 999}, ";
    let all = [
        service("job", "sleep 0.5; echo job >>/v/log", ""),
        service(
            "db",
            "echo db >>/v/log; sleep 0.5; echo ready | tee /dev/shm/ready >>/v/log; sleep 999",
            &(check.to_owned() + &after("job", "completed_successfully")),
        ),
        service("app", "echo app >>/v/log; sync; sleep 999", &after("db", "healthy")),
        service("extra", "sleep 999", ""),
    ];
    let project = project(&format!("x-lockstep: {{vm: all}}\nvolumes: {{log: }}\nservices:\n{}", all.concat()));
    let user = &project.0;
    user.gets("compose up -d");
    user.gets("compose stop extra");
    let ip = std::fs::read_to_string(user.home.path().join(".local/share/lockstep/compose/host/address")).unwrap();
    let arbiter = format!("--arbiter zk://{ip}:27710");
    user.is_refused(&format!("update shop-all {arbiter} --user app"), "the VM has several services");
    user.gets(&format!("restart shop-all {arbiter}"));
    eventually("the start", || (states(user) == ["running", "running", "created", "exited"]).then_some(()));
    let log = says(user, "app", "until test $(wc -l </v/log) = 8; do :; done; cat /v/log");
    assert_eq!(log, "job db ready app job db ready app");
}

#[test]
fn what_ran_before_an_operator_has_booted_its_vm_runs_afterwards() {
    let project = project("");
    let user = &project.0;
    define(
        user,
        &[
            "db: volumes: [v:/v], restart: always, healthcheck: {test: 'true', interval: 2s}",
            "job: volumes: [v:/v], command: 'true'",
            "web: volumes: [v:/v], depends_on: {db: {condition: service_healthy}}",
            "worker: restart: always",
        ],
    );
    user.gets("compose up -d");
    eventually("the job's end", || (states(user)[1] == "exited").then_some(()));
    let ip = std::fs::read_to_string(user.home.path().join(".local/share/lockstep/compose/host/address")).unwrap();
    for command in ["restart", "update --memory 900"] {
        user.gets(&format!("{command} shop-db --grace 0 --arbiter zk://{ip}:27710"));
        assert_eq!(services(user)[0]["Health"], "healthy", "{command}");
        assert_eq!(states(user)[..3], ["running", "created", "running"], "{command}");
    }
    // Another VM keeps this machine's cluster up.
    for stop in ["compose stop -t 0 db job web".into(), format!("stop shop-db --grace 0 --arbiter zk://{ip}:27710")] {
        user.gets("compose start job");
        eventually("the job's end", || (states(user)[1] == "exited").then_some(()));
        user.gets(&stop);
        user.gets(&format!("start shop-db --arbiter zk://{ip}:27710"));
        assert_eq!(states(user)[..3], ["running", "created", "running"], "{stop}");
    }
}

#[test]
fn services_join_and_leave_a_vm_with_their_data() {
    let store = "  store: {<<: *small, command: httpd -f -h /data, volumes: ['./data:/data', './note:/note:ro'],
    extra_hosts: ['given:192.0.2.1'], dns_search: corp.test}\n";
    let project = project(&format!("services:\n{store}"));
    let user = &project.0;
    user.write("data/public/index.html", "page\n");
    user.write("note", "note\n");
    user.gets("compose up -d");
    says(user, "store", "echo kept >/data/public/new; sync");

    let others = "  dump: {<<: *small, command: sleep 999, volumes_from: ['store:ro'], network_mode: 'service:store'}
  rival: {<<: *small, command: httpd -f, volumes: ['./data/public:/srv:ro'], depends_on: [dump]}";
    user.write("compose.yaml", format!("{SMALL}services:\n{store}{others}"));
    user.gets("compose up -d dump");
    eventually("`store` listens", || says(user, "dump", "cat /proc/net/tcp*").contains(":0050 ").then_some(()));
    assert_eq!(
        says(user, "dump", "cat /note; wget -qO- dump/public/new; touch /data/x"),
        "note kept touch: /data/x: Read-only file system"
    );
    let names = "hostname; grep given /etc/hosts; grep search /etc/resolv.conf";
    assert_eq!(says(user, "dump", names), "shop-store 192.0.2.1 given search corp.test");
    user.is_refused("compose up -d", "`rival` and `store` share a VM, and both want port 80");
    user.gets("compose stop store");
    user.gets("compose up -d --no-deps rival");
    assert_eq!(says(user, "rival", "cat /srv/*"), "page kept");

    user.write("compose.yaml", format!("{SMALL}services:\n{store}"));
    user.gets("compose up -d");
    assert_eq!((states(user), says(user, "store", "cat /data/public/new")), (vec!["running".into()], "kept".into()));
}

#[test]
fn down_leaves_a_stopped_service_its_vm_and_its_volume() {
    let project = project("");
    let user = &project.0;
    define(user, &["a: volumes: [v:/v]", "b: volumes: [v:/v], profiles: [tools]"]);
    user.gets("compose up -d");
    user.is_refused("compose down -v b", "`shop-a` has the volume `shop_v`");
    user.gets("compose stop");
    assert!(user.gets("compose down -v b").1.contains("`shop_v` stays, because `shop-a` has it"));
    user.gets("compose up --no-start b");
    assert_eq!(user.gets("compose down -v a").0, "");
    assert_eq!(states(user).len(), 2);
}

#[test]
fn a_service_that_ran_still_runs_after_its_group_has_changed() {
    let project = project("");
    let (user, a) = (&project.0, "a: volumes: [v:/v]");
    define(user, &[a]);
    user.gets("compose up -d");
    // The port renames the VM.
    for b in ["b: volumes: [v:/v]", "b: volumes: [v:/v], ports: ['127.0.0.1::80']"] {
        define(user, &[a, b]);
        user.is_refused("compose up -d --no-recreate", "join or leave the VM `shop-a`");
        user.is_refused("compose up --no-start", "join or leave the VM `shop-a`");
        user.gets("compose up -d b");
        assert_eq!(states(user), ["running", "running"]);
    }
    user.is_refused("compose port a 80", "does not publish");
    define(user, &[a]);
    assert!(user.gets("compose up -d").1.contains("`b` is removed from `shop-b`"));
}

#[test]
fn a_neighbour_neither_deploys_a_new_image_nor_takes_it_back() {
    let project = project("");
    let (user, db) = (&project.0, "db: x-lockstep: {vm: all}");
    let web = "web: image: 'web:1', x-lockstep: {vm: all}, depends_on: [db]";
    let release = |version: &str| {
        let layer = Layer::default().file("version", version).gzip();
        user.registry.push("web:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(layer));
        user.gets("compose pull web");
    };
    define(user, &[db, web]);
    release("1");
    user.gets("compose up -d");
    release("2");
    assert_eq!(user.gets("compose run web cat /version").0, "2");
    define(user, &[db, web, "tool: x-lockstep: {vm: all}, depends_on: [db]"]);
    user.is_refused("compose run tool true", "would start `web` with a new image");
    assert_eq!(says(user, "web", "cat /version"), "1");

    // Without its user, it fails before the order to start is answered.
    define(user, &[db, web, "job: user: missing, x-lockstep: {vm: all}, depends_on: [web]"]);
    user.is_refused("compose up -d", "because `web` has started with a new image");
    assert_eq!(says(user, "web", "cat /version"), "2");
}

#[test]
fn a_run_outlives_the_services_of_its_pod_and_each_has_its_own_status() {
    let project = project("");
    let user = &project.0;
    define(
        user,
        &["a: volumes: [v:/v]", "b: volumes: [v:/v], healthcheck: {test: 'false', interval: 200ms, retries: 1}"],
    );
    user.is_refused("compose up --wait", "`b` is unhealthy");
    eventually("the host knows", || (services(user)[0]["Status"] == "running").then_some(()));
    std::thread::scope(|scope| {
        let run = scope.spawn(|| user.gets("compose run a sh -c | mkfifo /v/pipe; cat /v/pipe").0);
        eventually("the command runs", || says(user, "a", "ls /v").contains("pipe").then_some(()));
        user.gets("compose stop a");
        assert!(user.gets("compose stop b").1.contains("stays up for a `run`"));
        user.gets("compose run a sh -c | echo done >/v/pipe");
        assert_eq!(run.join().unwrap(), "done\n");
    });
    user.gets("compose stop --timeout 60");
    assert_eq!(services(user)[0]["Status"], "its VM is stopped");
}

#[test]
fn the_kernel_carries_keys_out_unless_release_0_4_has_created_the_service() {
    let file = |files: u32| {
        format!(
            "services:
  app:
    <<: *small
    command: sh -c 'ulimit -n >/dev/shm/limit; exec sleep 999'
    # With these, its record has nothing else that release 0.4 lacks.
    container_name: shop-app
    stdin_open: true
    read_only: true
    shm_size: 1m
    ulimits: {{nofile: {{soft: {files}, hard: -1}}}}
    volumes: ['./setting:/etc/setting']"
        )
    };
    let project = project(&file(5000));
    let user = &project.0;
    user.write("setting", "old\n");
    let probe = || {
        let script = "ulimit -n; cat /dev/shm/limit; touch /new || echo ro; chown 7 /etc/setting && echo new >>/etc/setting; \
                      cat /etc/setting; head -c 2000000 /dev/zero >/dev/shm/big; wc -c </dev/shm/big";
        says(user, "app", &format!("until test -s /dev/shm/limit; do :; done; ({script}) 2>/dev/null"))
    };
    user.gets("compose up -d");
    assert_eq!(probe(), "5000 5000 ro old new 1044480");

    // As release 0.4 has created it.
    user.write(
        "compose.yaml",
        [SMALL, file(5000).split("    read_only").next().unwrap(), "    volumes: ['./setting:/etc/setting:ro']"]
            .concat(),
    );
    user.gets("compose up -d");
    std::fs::remove_file(user.home.path().join(".local/share/lockstep/compose/files/shop/app.keys")).unwrap();
    user.write("compose.yaml", [SMALL, &file(5000)].concat());
    for _ in 0..2 {
        let (printed, said) = user.gets("compose up -d");
        assert_eq!(printed, "shop-app: nothing changes\n");
        assert!(said.contains("`app` still runs without `ulimits`, `shm_size`, `read_only`, writable files"), "{said}");
    }
    assert_eq!(probe(), "1024 1024 old 2000000");
    user.write("compose.yaml", [SMALL, &file(6000)].concat());
    user.gets("compose up -d");
    assert_eq!(probe(), "6000 6000 ro old new new 1044480");
}

#[test]
fn the_guest_has_every_sysctl_that_is_accepted() {
    let user = User::with("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    let refusal = |text: &str| text.parse::<lockstep_spec::program::Sysctl>().unwrap_err();
    let names = refusal("a=1");
    for end in [0, 2] {
        let (mut options, mut files, mut expected) = (String::new(), String::new(), Vec::new());
        for name in names.split('`').skip(3).step_by(2) {
            let ranges = refusal(&format!("{name}="));
            let ranges = ranges.split_once(" takes ").unwrap().1.split(", then ");
            let numbers = Vec::from_iter(ranges.map(|range| range.split([' ', ',']).nth(end).unwrap().to_owned()));
            options += &format!(" --sysctl {name}={}", numbers.join("\t"));
            files += &format!(" /proc/sys/{}", name.replace('.', "/"));
            expected.extend(numbers);
        }
        let printed = user.gets(&format!("run --memory 272{options} busybox:1 cat{files}")).0;
        assert_eq!(Vec::from_iter(printed.split_whitespace()), expected);
    }
}

#[test]
fn each_container_has_the_files_that_engines_add() {
    let project = project("");
    let user = &project.0;
    define(user, &["a: volumes: [v:/v]", "b: volumes: [v:/v], read_only: true", "alone: read_only: true"]);
    user.gets("compose up -d");
    let look =
        "ls /.dockerenv /etc/hostname /etc/hosts /etc/resolv.conf | wc -l; ls /sys/class/net; head -n 1 /etc/mtab";
    for (service, access) in [("a", "rw"), ("b", "ro"), ("alone", "ro")] {
        assert_eq!(says(user, service, look), format!("4 eth0 lo overlay / tmpfs {access},noatime 0 0"), "{service}");
    }
}
