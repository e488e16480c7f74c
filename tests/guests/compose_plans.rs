//! Tests the plans of `lockstep compose`: what `--dry-run` prints, and that a refusal comes before any change.

use serde_json::{Value, json};
use support::registry::Image;

use crate::compose::{Project, states};
use crate::containers::User;

const SHOP: &str = r#"
name: shop
x-small: &small
  image: "busybox:1"
  mem_limit: 272m
  stop_grace_period: 0s
  command: [sh, -c, "cat /proc/sys/kernel/random/uuid >/tmp/start; sleep 999"]
services:
  app:
    <<: *small
    environment: [PASSWORD]
    volumes: ["./data:/data"]
    x-lockstep: {vm: site}
  cache: {<<: *small, x-lockstep: {vm: site}}
  proxy:
    <<: *small
    volumes: ["logs:/logs"]
    depends_on: {app: {condition: service_started, restart: true}}
volumes: {logs: {}}
"#;

fn shop() -> Project {
    let project = Project(User::with("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] }))));
    project.0.write("compose.yaml", SHOP);
    project.0.write(".env", "PASSWORD=hush-one\n");
    project.0.write("data/table", "rows\n");
    project
}

/// The steps of a command's plan, each as its first line.
fn steps(user: &User, command: &str) -> Vec<String> {
    let plan: Value =
        serde_json::from_str(&user.gets(&format!("compose {command} --dry-run --format json")).0).unwrap();
    assert_eq!(plan["Project"], "shop");
    let line = |step: &Value| ["Action", "Type", "Name"].map(|field| step[field].as_str().unwrap()).join(" ");
    plan["Steps"].as_array().unwrap().iter().map(line).collect()
}

/// For each service, what tells its start from any other.
fn starts(user: &User) -> [String; 3] {
    let read = "sh -c | until cat /tmp/start 2>/dev/null | grep .; do sleep 0.1; done";
    ["app", "cache", "proxy"].map(|service| user.gets(&format!("compose exec {service} {read}")).0)
}

#[test]
fn a_dry_run_says_what_will_happen_and_changes_nothing() {
    let project = shop();
    let user = &project.0;
    let first = user.gets("compose up --dry-run").0;
    for text in ["store files shop\n", "    from ./data (5 B)\n", "create volume shop_logs\n", "start service proxy\n"]
    {
        assert!(first.contains(text), "{first}");
    }
    assert!(states(user).is_empty() && !user.gets("volume list").0.contains("shop"));
    user.gets("compose up -d");
    assert_eq!(user.gets("compose --dry-run up -d").0, "shop: nothing changes\n");

    let before = starts(user);
    user.write(".env", "PASSWORD=hush-two\n");
    let (printed, said) = user.gets("compose up --dry-run");
    let expected = "store files shop
    ./.env (changed)
snapshot project shop
    `rollback` returns to it
update VM shop-site
    variable app/PASSWORD: changed
    it runs on
restart service app
    its new clients wait meanwhile
restart service proxy
    its `depends_on` restarts it with `app`
";
    assert_eq!(printed, expected);
    assert!(!said.contains("hush"), "{said}");
    assert_eq!(steps(user, "stop app"), ["stop service app"]);
    assert_eq!(steps(user, "restart app"), ["restart service app", "restart service proxy"]);
    assert!(steps(user, "start").is_empty());
    assert!(steps(user, "down --volumes").contains(&"delete volume shop_logs".into()));
    user.is_refused("compose --dry-run kill", "--dry-run");
    user.is_refused("compose stop --format json", "--format needs --dry-run");
    assert_eq!(starts(user), before);

    user.gets("compose up -d");
    assert_eq!(
        Vec::from_iter(starts(user).iter().zip(&before).map(|(now, before)| now != before)),
        [true, false, true]
    );
    assert!(steps(user, "up").is_empty());
}

#[test]
fn an_orphan_stays_if_its_successor_cannot_have_a_port_or_a_host() {
    let project = shop();
    let user = &project.0;
    let write = |name: &str, more: &str| {
        let service = format!("{{image: 'busybox:1', command: sleep 999, stop_grace_period: 0s, {more}}}");
        user.write("compose.yaml", format!("name: shop\nservices: {{{name}: {service}}}\n"));
    };
    write("other", "mem_limit: 272m, ports: ['127.0.0.1::80']");
    user.gets("compose -p elsewhere up -d");
    let port = user.gets("compose -p elsewhere port other 80").0;
    user.gets("compose -p elsewhere stop");
    write("old", "mem_limit: 272m");
    user.gets("compose up -d");

    write("new", &format!("mem_limit: 272m, ports: ['{}:80']", port.trim()));
    user.is_refused("compose up -d --remove-orphans", "`elsewhere-other` has this port");
    write("new", "mem_limit: 64g");
    user.is_refused("compose up -d --remove-orphans", "no host can run `shop-new`");
    assert_eq!(user.gets("compose ps --services").0, "old\n");
    write("old", "mem_limit: 272m");
    user.gets("compose -p elsewhere down --remove-orphans");
}
