//! Tests that the commands in Compose's messages work, and its smaller subcommands.

use serde_json::{Value, json};
use support::eventually;
use support::registry::{Image, Layer};

use crate::compose::states;
use crate::containers::User;
use crate::pods::{define, project, says};

/// Runs a command that fails, and then those that end the lines of its error. Returns their number.
#[track_caller]
fn follows_advice(user: &User, words: &str) -> usize {
    let output = user.run(words, &[]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{said}");
    let commands = said.lines().filter_map(|line| Some(line.rsplit_once(": lockstep ")?.1));
    commands.inspect(|command| drop(user.gets(command))).count()
}

#[test]
fn printed_commands_work_as_printed() {
    let project = project("");
    let user = &project.0;
    user.write(
        "elsewhere/app.yaml",
        "services:
  app:
    {image: 'busybox:1', mem_limit: 272m, stop_grace_period: 0s, command: sleep 999, networks: [proxy],
     volumes: ['media:/media', 'old:/old']}
volumes: {media: {external: true}, old: {external: true}}
networks: {proxy: {external: true}}",
    );
    user.gets("run -v old:/old:size=16M busybox:1 touch /old/file");
    let compose = |words: &str| format!("compose -f elsewhere/app.yaml -p shop {words}");
    assert_eq!(follows_advice(user, &compose("up -d")), 3);
    assert_eq!(follows_advice(user, &compose("exec app true")), 1);
    assert_eq!(user.gets(&compose("exec app ls /media /old")).0, "/media:\n\n/old:\nfile\n");

    assert!(user.gets("network list").0.contains("shop-app"));
    user.is_refused("network remove proxy", "in use by `shop-app`");
    user.gets(&compose("down --volumes"));
    user.gets("volume resize media");
    assert!(user.gets("volume list").0.contains("20G"));
    user.gets("network remove proxy");
    user.is_refused(&compose("up -d"), "there is no external network `proxy`");
    user.write("compose.yaml", "services: {app: {image: x}}");
}

#[test]
fn top_images_and_exec_show_what_runs_alone_and_in_a_pod() {
    let project = project("");
    let user = &project.0;
    define(user, &["alone: user: app", "one: volumes: [v:/v, ./file:/new/place:ro]", "two: volumes: [v:/v]"]);
    user.write("file", "");
    let version = user.gets("compose version --short").0;
    assert_eq!(user.gets("compose version -f json").0, format!("{}\n", json!({ "version": version.trim() })));
    assert_eq!(user.gets("compose pull -q"), Default::default());
    assert_eq!(user.gets("compose top").0, "");
    assert!(user.gets("compose build --pull --no-cache").1.contains("no services to build"));
    user.gets("compose up -d");

    for service in ["alone", "two"] {
        assert_eq!(
            user.gets(&format!("compose exec -d {service} sh -c | echo lost; cat; touch /tmp/ran; exec sleep 7d")).0,
            ""
        );
        eventually("it runs on", || (says(user, service, "ls /tmp/ran") == "/tmp/ran").then_some(()));
    }
    let missing = user.run("compose exec -d alone missing", &[]);
    assert!(
        missing.status.code() == Some(1) && String::from_utf8_lossy(&missing.stderr).contains("cannot run missing")
    );
    user.gets("compose stop one");
    let top = user.gets("compose top").0;
    let rows = Vec::from_iter(top.lines().map(|line| Vec::from_iter(line.split_whitespace())));
    assert_eq!(rows[0].join(" "), "SERVICE # UID PID PPID C STIME TTY TIME CMD");
    let shown = Vec::from_iter(rows[1..].iter().map(|row| [row[0], row[2], row[7], row[10]].join(" ")));
    assert_eq!(shown, ["alone app ? 999", "alone app ? 7d", "two root ? 999", "two root ? 7d"], "{top}");
    assert_eq!([rows[1][3], rows[3][3]], ["1", "1"]);

    // The services keep their image when its tag moves.
    let digest = user.gets("compose pull alone").0.split_whitespace().last().unwrap().to_owned();
    let newer = Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(Layer::default().file("added", "").gzip());
    user.registry.push("busybox:1", &newer);
    user.gets("compose pull");
    assert_eq!(user.gets("compose images -q").0.trim(), digest.strip_prefix("sha256:").unwrap());
    let images: Vec<Value> = serde_json::from_str(&user.gets("compose images --format json").0).unwrap();
    let shown =
        Vec::from_iter(images.iter().map(|it| json!([it["ContainerName"], it["Repository"], it["Tag"], it["ID"]])));
    assert_eq!(shown, ["shop-alone", "shop-one", "shop-two"].map(|name| json!([name, "busybox", "1", digest])));
    assert!(user.gets("compose images two").0.starts_with("CONTAINER  REPOSITORY  TAG  PLATFORM     IMAGE ID"));
}

fn objects(user: &User, words: &str) -> Vec<Value> {
    user.gets(words).0.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn ps_and_port_give_each_service_its_own_ports_without_the_files() {
    let project = project("");
    let user = &project.0;
    let services = ["db: volumes: [v:/v], expose: [80]", "web: volumes: [v:/v], ports: ['127.0.0.1::80']"];
    define(user, &services);
    user.gets("compose up -d");
    let address = user.gets("compose port web 80").0;
    let has_own_ports = || {
        let ports =
            Vec::from_iter(objects(user, "compose -p shop ps --format json").iter().map(|it| it["Ports"].clone()));
        assert_eq!(ports, [json!([]), json!([format!("{}:80/tcp", address.trim())])]);
        assert_eq!(user.gets("compose -p shop port web 80").0, address);
        user.is_refused("compose -p shop port db 80", "`db` does not publish 80/tcp");
    };
    // An edit counts only after `up`.
    define(user, &["db: volumes: [v:/v], ports: [80]", "web: volumes: [v:/v]"]);
    has_own_ports();
    std::fs::remove_file(user.home.path().join("compose.yaml")).unwrap();
    has_own_ports();
    define(user, &services);
}

#[test]
fn stats_has_each_service_of_a_shared_vm() {
    let project = project("");
    let user = &project.0;
    // Processes that have ended count too.
    let busy = "busy: volumes: [v:/v], command: sh -c 'while :; do md5sum /bin/sh >/dev/null; done'";
    let large = "large: volumes: [v:/v], command: sh -c 'dd if=/dev/zero bs=64M count=1 | sleep 999'";
    define(user, &["alone: user: app", busy, "job: volumes: [v:/v], command: 'true'", large]);
    user.gets("compose up -d");
    user.gets("compose exec large dd if=/dev/zero of=/v/file bs=1000 count=2000");
    let number = |row: &Value, field: &str, unit: &str| {
        row[field].as_str().unwrap().split_once(unit).and_then(|(number, _)| number.parse::<f64>().ok())
    };
    let rows = eventually("all have their figures", || {
        let rows = objects(user, "compose stats --no-stream --format json");
        println!("{rows:?}");
        let is_ready =
            number(&rows[2], "MemUsage", "MiB") >= Some(64.0) && number(&rows[1], "CPUPerc", "%") > Some(10.0);
        is_ready.then_some(rows)
    });
    let [alone, busy, large] = &rows[..] else { panic!("{rows:?}") };
    assert_eq!([&alone["Service"], &busy["Service"], &large["Service"]], ["alone", "busy", "large"]);
    assert_eq!([number(alone, "CPUPerc", "%"), number(large, "CPUPerc", "%")], [Some(0.0); 2]);
    assert_eq!([&alone["PIDs"], &large["PIDs"], &large["NetIO"]], ["1", "3", "-- / --"]);
    assert!(number(busy, "MemPerc", "%").unwrap() < 10.0 && number(alone, "MemPerc", "%").is_some());
    let text = |row: &Value, field: &str| row[field].as_str().unwrap().to_owned();
    assert!(text(large, "MemUsage").ends_with(" / 272.00MiB") && !text(alone, "NetIO").contains("--"));
    assert!(text(large, "BlockIO").ends_with("MB") && text(busy, "BlockIO").ends_with(" / 0B"));

    user.gets("compose stop alone");
    let table = user.gets("compose stats --no-stream --all job alone").0;
    let lines = Vec::from_iter(table.lines().map(|line| Vec::from_iter(line.split_whitespace().skip(1)).join(" ")));
    assert_eq!(lines[1..], ["alone", "job"].map(|name| format!("{name} -- -- / -- -- -- / -- -- / -- --")), "{table}");
    user.is_refused("compose stats missing", "no service");
}

#[test]
fn logs_end_at_a_time_and_events_tell_each_start_and_end() {
    let project = project("");
    let user = &project.0;
    let ticks = "command: sh -c 'for n in $$(seq 9999); do echo $$n; sleep 0.2; done'";
    let job = "job: command: sh -c 'sleep 1; exit 0', volumes: [v:/v]";
    define(user, &[&format!("alone: {ticks}"), job, &format!("shared: {ticks}, volumes: [v:/v]")]);
    user.gets("compose up -d");
    for (command, service) in [("logs", "shop-alone"), ("compose logs --no-log-prefix", "shared")] {
        let third = eventually("three lines", || {
            Some(user.gets(&format!("{command} -t {service}")).0.lines().nth(2)?.to_owned())
        });
        let time = third.split(' ').next().unwrap();
        for follow in ["", " -f"] {
            assert_eq!(user.gets(&format!("{command}{follow} --until {time} {service}")).0, "1\n2\n3\n");
        }
        // The command ends although the service does not.
        assert_ne!(user.gets(&format!("{command} -f --tail 1 --until=-2s {service}")).0, "");
    }

    user.gets("compose kill alone");
    user.gets("compose start alone");
    let actions = |service: &str| {
        let events = objects(user, &format!("compose events --json --since 1h --until 0s {service}"));
        assert!(
            events.iter().all(|it| it["service"] == service && it["attributes"]["image"] == "busybox:1"),
            "{events:?}"
        );
        Vec::from_iter(events.iter().map(|it| json!([it["action"], it["attributes"]["exitCode"]])))
    };
    assert_eq!(actions("alone"), [json!(["start", null]), json!(["die", "137"]), json!(["start", null])]);
    assert_eq!(actions("job"), [json!(["start", null]), json!(["die", "0"])]);
    assert_eq!(actions("shared"), [json!(["start", null])]);
    assert_eq!(user.gets("compose events --until=-1s").0, "");
}

#[test]
fn up_exits_with_the_status_of_a_service() {
    let project = project("");
    let user = &project.0;
    let up = |services: &[&str], words: &str| {
        define(user, services);
        let output = user.run(&format!("compose up {words}"), &[]);
        let ended = (output.status.code().unwrap(), states(user).join(" "));
        println!("{words}: {output:?}");
        user.gets("compose down");
        (ended, String::from_utf8(output.stdout).unwrap())
    };
    let test =
        "test: command: sh -c 'echo failed; exit 7', depends_on: {job: {condition: service_completed_successfully}}";
    let (ended, printed) = up(&["db: user: app", "job: command: 'true'", test], "--exit-code-from test");
    assert!(ended == (7, "exited exited exited".into()) && printed.contains("test | failed"), "{ended:?}");

    let traps = "command: [sh, -c, 'trap \"exit 9\" TERM; touch /v/up; sleep 999 & wait'], stop_grace_period: 1m, volumes: [v:/v]";
    let waits =
        "test: command: sh -c 'until test -e /v/up; do sleep 1; done; exit 5', restart: always, volumes: [v:/v]";
    assert_eq!(up(&[&format!("db: {traps}"), waits], "--exit-code-from db").0, (9, "exited exited".into()));
    let named = ["db: user: app", "test: command: sh -c 'sleep 3; exit 5', depends_on: [db]"];
    assert_eq!(up(&named, "--abort-on-container-exit test").0, (5, "running exited".into()));
    assert_eq!(up(&named, "--exit-code-from db").0, (137, "exited exited".into()));
    for words in ["-d --exit-code-from db", "--exit-code-from missing"] {
        assert_eq!(up(&named, words).0, (1, String::new()));
    }
}
