//! Tests an application with Celery and RabbitMQ in the README's cluster. Its web server and its worker share a volume,
//! and so a VM. The images are made of Debian's packages and the files beside this one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use support::computers::Computers;
use support::readme::HOSTS;
use support::registry::{Image, Layer, Registry, digest};
use support::{eventually, scratch};

use crate::visitors::{Visitor, listens, while_host_is_lost};

fn own(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/commands/celery").join(name)
}

fn push_images(registry: &Registry) {
    let read = |name| fs::read(own(name)).unwrap();
    let layers = scratch().join(digest(&read("layers")).replace("sha256:", "celery-"));
    if !layers.exists() {
        assert!(Command::new(own("layers")).arg(&layers).status().unwrap().success());
    }
    let image = |name: &str, own: Layer| {
        let config = json!({ "Cmd": ["start"], "Env": ["PATH=/usr/bin:/bin"], "WorkingDir": "/srv" });
        Image::busybox(config).with(fs::read(layers.join(format!("{name}.tar.gz"))).unwrap()).with(own.gzip())
    };
    let app = Layer::default().file("srv/tasks.py", read("tasks.py")).directory("media", 0o755, 1000);
    registry.push("tasks:1", &image("app", app));
    registry.push("rabbitmq:3", &image("broker", Layer::default().file("usr/bin/start", read("broker.sh"))));
}

fn upload(visitor: &mut Visitor, name: &str) -> String {
    let name = format!("{name}{}", visitor.requests);
    assert_eq!(visitor.asks("/", &format!("name={name}"), 200), name.to_uppercase());
    name
}

#[test]
#[ignore = "downloads Debian's packages: scripts/campaign celery"]
fn no_task_fails_while_each_host_is_lost_in_turn() {
    let registry = Registry::start();
    push_images(&registry);
    let mut computers = Computers::cluster(&["a", "b", "c", "you"], 3);
    computers.reach_registry("you", &registry);
    let project = fs::read_to_string(own("compose.yaml")).unwrap();
    computers.start_typing("you", "cat >compose.yaml", &project, true).ends().unwrap();
    computers.run("you", "lockstep compose up -d || { lockstep compose logs; false; }");
    computers.run("you", "setsid --fork lockstep forward tasks-web 8080:80 </dev/null >/mnt/forward.log 2>&1");
    eventually("Gunicorn listens", || listens(&computers));
    eventually("the worker is ready", || computers.run("you", "lockstep compose logs worker").find(" ready."));
    let mut visitors = ["ann", "bob"].map(|name| (name, Visitor::new(&computers).unwrap()));

    // Those of the health check end before their handshake, which RabbitMQ does not count.
    let ends =
        |computers: &Computers| computers.run("you", "lockstep compose logs broker").matches("closing AMQP").count();
    let (mut uploads, ends_before) = (Vec::new(), ends(&computers));
    for host in HOSTS {
        uploads.extend(while_host_is_lost(&computers, host, &mut visitors, upload));
        computers.run(host, "true");
    }
    let converted = computers.run("you", "lockstep compose exec -T worker sh -c 'ls /media/*.out'");
    assert_eq!(converted.lines().count(), uploads.len());
    let logs = computers.run("you", "lockstep compose logs");
    assert_eq!((logs.matches("] received").count(), ends(&computers)), (uploads.len(), ends_before), "{logs}");
    assert!(logs.contains("accepting AMQP connection"), "{logs}");
    println!("{} tasks through three lost hosts: each ran once, and no connection broke", uploads.len());
}
