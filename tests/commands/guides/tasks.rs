//! Follows the tutorial, and the guides and recipes that need no more than a cluster.

use serde_json::json;
use support::computers::{Computers, Layout};
use support::registry::{Image, Layer, Registry};

use super::{COUNT, HOSTS, Site};
use crate::manual::root;

/// Like `redis:7`, with this host's version.
fn redis() -> Image {
    let config = json!({
        "Entrypoint": ["redis-server", "--protected-mode", "no"], "Env": ["PATH=/usr/bin:/bin"],
        "WorkingDir": "/data", "Volumes": { "/data": {} },
    });
    Image::busybox(config).with(
        Layer::default().programs(&["/usr/bin/redis-server", "/usr/bin/redis-cli"]).directory("data", 0o755, 0).gzip(),
    )
}

/// Like `caddy:2`, with this host's version.
fn caddy() -> Image {
    let config = json!({
        "Cmd": ["caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"],
        "Env": ["PATH=/usr/bin:/bin", "XDG_DATA_HOME=/data"],
    });
    Image::busybox(config).with(Layer::default().programs(&["/usr/bin/caddy"]).gzip())
}

#[test]
fn the_tutorials_cluster_is_made_watched_changed_and_removed() {
    let registry = Registry::start();
    registry.push("redis:7", &redis());
    let mut computers = Computers::up(Layout::Lan, &[&HOSTS[..], &["host-d", "ntfy"]].concat());
    computers.reach_registry("host-c", &registry);
    let ntfy = root().join("target/conda/bin/ntfy");
    let _ntfy = computers.start("ntfy", &format!(": >none.yml; {} serve --config none.yml", ntfy.display()));
    let mut site = Site::of(computers);

    site.follows("guide/install");
    site.follows("guide/tutorial");
    let counted = site.lasting(COUNT).expect("the tutorial has a client").ends();
    let count = counted.lines().count();
    assert!(counted.lines().eq((1..=count).map(|number| number.to_string())), "{counted}");
    site.follows("guide/status");
    site.follows("guide/hosts");
    // Redis has saved nothing, so its memory has come through all of this.
    assert_eq!(site.computers.run("host-c", "redis-cli -h host-c get visits").trim(), count.to_string());
    site.follows("guide/troubleshooting");
    site.follows("guide/uninstalling");
}

#[test]
fn projects_are_checked_and_get_folders_and_an_address() {
    let registry = Registry::start();
    registry.push("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    registry.push("caddy:2", &caddy());
    registry.push("eclipse-mosquitto:latest", &Image::mosquitto());
    let mut computers = Computers::cluster_in(Layout::Lan, &[&HOSTS[..], &["you"]].concat(), 3);
    computers.reach_registry("host-a", &registry);
    let mut site = Site::of(computers);
    for page in ["guide/compose", "guide/volumes", "guide/lan", "guide/differences"] {
        site.follows(page);
    }
    for recipe in ["home-assistant", "vaultwarden", "wordpress"] {
        site.follows(&format!("recipes/{recipe}"));
    }
}
