//! Tests the project of `docs/recipes/wordpress.md`: WordPress on Apache, with MariaDB and Redis, in the README's cluster.
//! Its images are made of Debian's packages and the files beside this one.

use std::fs;
use std::process::Command;

use serde_json::json;
use support::computers::Computers;
use support::readme::HOSTS;
use support::registry::{Image, Layer, Registry, digest};
use support::{eventually, scratch};

use crate::visitors::{Visitor, listens, while_host_is_lost};

const RECIPE: &str = include_str!("../../../docs/recipes/wordpress.md");

fn push_images(registry: &Registry) {
    let layers = scratch().join(digest(include_bytes!("layers")).replace("sha256:", "wordpress-"));
    if !layers.exists() {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/commands/wordpress/layers");
        assert!(Command::new(script).arg(&layers).status().unwrap().success());
    }
    let image = |service: &str, command: &[&str], own: Layer| {
        let config = json!({ "Cmd": command, "Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin"] });
        Image::busybox(config).with(fs::read(layers.join(format!("{service}.tar.gz"))).unwrap()).with(own.gzip())
    };
    let web = Layer::default()
        .file("usr/local/bin/start", include_str!("web.sh"))
        .file("usr/share/wordpress/wp-config.php", include_str!("wp-config.php"))
        .file("usr/share/plugins/plugin.php", include_str!("plugin.php"));
    let db = Layer::default()
        .file("usr/local/bin/start", include_str!("db.sh"))
        .file("usr/local/bin/healthcheck.sh", "#!/bin/sh\nexec mariadb-admin ping\n");
    let cache = Layer::default().directory("data", 0o755, 0);
    registry.push("wordpress:6", &image("web", &["start"], web));
    registry.push("mariadb:11", &image("db", &["start"], db));
    registry.push("redis:7", &image("cache", &["redis-server", "--dir", "/data", "--protected-mode", "no"], cache));
}

/// Leaves a comment, and finds it in the feed.
fn comment(visitor: &mut Visitor, name: &str) -> String {
    let text = format!("{name}-{}", visitor.requests);
    let form = format!("comment_post_ID=1&author={name}&email={name}%40example.org&comment={text}");
    visitor.asks("/wp-comments-post.php", &form, 302);
    assert!(visitor.asks("/?feed=comments-rss2", "", 200).contains(&format!("[{text}]")), "{text} is missing");
    text
}

#[test]
#[ignore = "downloads Debian's packages: scripts/campaign wordpress"]
fn no_request_fails_while_each_host_is_lost_in_turn() {
    let registry = Registry::start();
    push_images(&registry);
    let mut computers = Computers::cluster(&["a", "b", "c", "you"], 3);
    computers.reach_registry("you", &registry);
    let project = RECIPE.split("```yaml\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    computers.start_typing("you", "cat >compose.yaml; echo PASSWORD=secret >.env", project, true).ends().unwrap();
    computers.run("you", "lockstep compose up -d");
    computers.run("you", "setsid --fork lockstep forward blog-web 8080:80 </dev/null >/mnt/forward.log 2>&1");
    eventually("Apache listens", || listens(&computers));
    let mut visitors = ["ann", "bob"].map(|name| (name, Visitor::new(&computers).unwrap()));
    let form = "weblog_title=Lockstep&user_name=admin&admin_password=p&admin_password2=p&admin_email=a%40example.org";
    assert!(visitors[0].1.asks("/wp-admin/install.php?step=2", form, 200).contains("Success!"));
    println!("WordPress is installed");

    let mut comments = Vec::new();
    for host in HOSTS {
        comments.extend(while_host_is_lost(&computers, host, &mut visitors, comment));
        computers.run(host, "true");
    }

    assert!(visitors[1].1.asks("/?p=1", "", 200).contains(comments.last().unwrap()));
    let query = |sql: &str| computers.run("you", &format!("lockstep compose exec -T db mariadb -N blog -e \"{sql}\""));
    let stored = query("SELECT comment_content FROM wp_comments WHERE comment_ID > 1");
    let mut stored: Vec<&str> = stored.lines().collect();
    comments.sort_unstable();
    stored.sort_unstable();
    assert_eq!(stored, comments);
    let aborted = query("SHOW GLOBAL STATUS WHERE Variable_name IN ('Aborted_clients', 'Aborted_connects')");
    assert_eq!(aborted, "Aborted_clients\t0\nAborted_connects\t0\n");
    let requests: u64 = visitors.iter().map(|(_, visitor)| visitor.requests).sum();
    let counted = computers.run("you", r"lockstep compose exec -T cache sh -c 'echo GET requests | nc 127.0.0.1 6379'");
    assert_eq!(counted.lines().last(), Some(&*requests.to_string()));
    println!("{requests} requests through three lost hosts: none failed, and no connection broke");
}
