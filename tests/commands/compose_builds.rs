//! Tests `build:` with a real Docker Engine that has no buildx.

use serde_json::json;
use support::computers::{Computers, Layout};
use support::docker::Engine;
use support::registry::Image;

#[test]
fn docker_builds_without_buildx_and_with_the_options_of_build() {
    let computers = Computers::up(Layout::Lan, &["a"]);
    computers.start_engine("a", Engine::Old);
    computers.load_into_docker("a", "busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    let dockerfile = "FROM busybox:1\nRUN cat /proc/sys/kernel/random/uuid >/mark";
    computers.run(
        "a",
        &format!("cd /srv; echo '{dockerfile}' >Dockerfile; echo 'services: {{app: {{build: .}}}}' >compose.yaml"),
    );
    computers.run("a", "! docker buildx version");
    let build = |options: &str| computers.run("a", &format!("cd /srv; lockstep compose build {options} 2>/mnt/said"));
    let first = build("");
    assert!(first.starts_with("app: srv-app:latest sha256:"), "{first}");
    assert_eq!(build(""), first);
    assert_ne!(build("--no-cache"), first);
    // The engine reaches no registry.
    computers.refuses("a", "cd /srv; lockstep compose build --pull", "registry-1.docker.io");
}
