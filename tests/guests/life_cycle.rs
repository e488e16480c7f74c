//! Runs the same tests on services with VMs of their own, and on services that share one.

use serde_json::Value;
use support::eventually;

use crate::compose::{Project, services, states};
use crate::containers::{User, failed};
use crate::pods::{define, project, says};

macro_rules! on_both_kinds {
    ($($test:ident)*) => {$(
        mod $test {
            #[test]
            fn alone() {
                super::$test("{}");
            }

            #[test]
            fn in_a_shared_vm() {
                super::$test("{vm: all}");
            }
        }
    )*};
}

on_both_kinds!(commands_reach_only_the_named_service conditions_and_policies_hold);

fn project_of(kind: &str, services: &[&str]) -> Project {
    let (project, services) =
        (project(""), Vec::from_iter(services.iter().map(|it| format!("{it}, x-lockstep: {kind}"))));
    define(&project.0, &Vec::from_iter(services.iter().map(String::as_str)));
    project
}

fn field(user: &User, service: &str, name: &str) -> Value {
    services(user).into_iter().find(|it| it["Service"] == service).unwrap()[name].clone()
}

fn commands_reach_only_the_named_service(kind: &str) {
    let app = r#"app: command: [sh, -c, 'trap "echo hup >>/v/log" HUP; trap "echo term >>/v/log; exit" TERM;
      echo start >>/v/log; echo from app; while :; do sleep 99 & wait; done'],
      volumes: ['v:/v'], stop_grace_period: 1m, restart: always, ports: ['127.0.0.1::80']"#;
    let project = project_of(kind, &[app, "other: command: sh -c 'echo from other; sleep 999'"]);
    let user = &project.0;
    let has_logged = |lines: &str| eventually(lines, || (says(user, "app", "cat /v/log") == lines).then_some(()));
    user.gets("compose up --wait");
    has_logged("start");
    says(user, "other", "echo same >/tmp/run");
    assert_eq!(user.gets("compose logs --no-log-prefix other").0, "from other\n");
    assert!(user.gets("compose port app 80").0.starts_with("127.0.0.1:"));
    failed(user.run("compose port other 80", &[]), "does not publish 80/tcp");

    user.gets("compose kill -s HUP app");
    has_logged("start hup");
    user.gets("compose restart app");
    has_logged("start hup term start");
    for (end, logged) in [("stop", "term start"), ("kill", "start")] {
        says(user, "app", "echo unsynced >/v/log");
        user.gets(&format!("compose {end} app"));
        assert_eq!(states(user), ["exited", "running"], "after {end}");
        assert!(!user.run("compose exec app true", &[]).status.success());
        user.gets("compose start app");
        has_logged(&format!("unsynced {logged}"));
    }
    user.gets("compose up -d");
    assert_eq!([says(user, "app", "cat /v/log"), says(user, "other", "cat /tmp/run")], ["unsynced start", "same"]);
    // After a crash, its policy could have started it before `kill` was done.
    let (vm, arbiter) = (field(user, "app", "Name"), crate::compose::arbiter(user));
    let events = user.gets(&format!("events {} --arbiter {arbiter}", vm.as_str().unwrap())).0;
    assert!(!events.contains("crashed"), "{events}");
}

fn conditions_and_policies_hold(kind: &str) {
    let project = project_of(
        kind,
        &[
            "job: command: 'true'",
            "db: command: sh -c 'touch /tmp/well; sleep 999', depends_on: {job: {condition: service_completed_successfully}},
      healthcheck: {test: 'test -e /tmp/well', interval: 200ms, retries: 2, start_period: 1m, start_interval: 200ms}",
            "web: command: sh -c 'echo run >>/v/runs; test $$(wc -l </v/runs) = 2 && sleep 999', volumes: ['v:/v'],
      restart: on-failure, depends_on: {db: {condition: service_healthy}}",
        ],
    );
    let user = &project.0;
    user.gets("compose up -d");
    eventually("its policy restarts `web`", || {
        (user.run("compose exec web cat /v/runs", &[]).stdout == b"run\nrun\n").then_some(())
    });
    assert_eq!(states(user), ["running", "exited", "running"]);
    assert_eq!([field(user, "db", "Health"), field(user, "web", "Health")], ["healthy".into(), Value::Null]);
    assert_eq!(user.gets("compose logs --follow job").0, "");

    says(user, "db", "rm /tmp/well");
    eventually("`db` is unhealthy", || (field(user, "db", "Health") == "unhealthy").then_some(()));
    assert!(!field(user, "web", "Status").as_str().unwrap().contains("unhealthy"));
    failed(user.run("compose up --wait --no-deps db", &[]), "db` is unhealthy");
    user.gets("compose down");
    assert!(states(user).is_empty());
}
