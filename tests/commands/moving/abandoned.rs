//! Loses Docker's host in the middle of a move, and follows the advice on another host.

use serde_json::json;
use support::computers::Computers;
use support::registry::Image;

use super::IDLE;

const ABANDON: &str = "lockstep compose abandon-move";
/// Kills the move when it stops the containers, after the first pass.
const DOCKER: &str = "#!/bin/sh\n[ \"$1\" != stop ] || kill -KILL $PPID\nexec /root/bin/docker \"$@\"\n";

#[test]
fn only_the_copies_of_the_move_are_deleted() {
    let computers = Computers::cluster(&["a", "b", "c"], 3);
    let there = |command: &str| format!("cd /srv/shop; {command}");
    let write = |computer, path: &str, text: &str| {
        let command = format!("mkdir -p /srv/shop /srv/bin; cat >{path}; chmod +x {path}");
        computers.start_typing(computer, &command, text, true).ends().unwrap();
    };
    let file = |engine| {
        format!(
            "services:
  db: {{{IDLE}, volumes: ['data:/data']}}
  wiki: {{{IDLE}, volumes: ['pages:/data'], x-lockstep: {{engine: {engine}}}}}
volumes: {{data: , pages: }}"
        )
    };
    computers.start_docker("a");
    computers.load_into_docker("a", "app:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    write("a", "/srv/shop/compose.yaml", &file("docker"));
    computers.run("a", &there("lockstep compose up -d; lockstep compose exec -T db sh -c 'echo 1000 >/data/orders'"));
    computers.run("a", "lockstep place shop-db --primary b --backup c");
    computers.refuses("a", &there(ABANDON), "no move of `shop` waits");

    ["a", "b"].into_iter().for_each(|computer| write(computer, "/srv/shop/compose.yaml", &file("lockstep")));
    write("a", "/srv/bin/docker", DOCKER);
    computers.refuses("a", &there("PATH=/srv/bin:$PATH lockstep compose up -d"), "copying Docker's volume");
    computers.refuses("a", &there(ABANDON), "Docker on `a` answers");
    computers.crash("a");

    // The advice is the same with and without another engine.
    computers.refuses("b", &there("lockstep compose start"), ABANDON);
    computers.start_docker("b");
    computers.refuses("b", &there("lockstep compose down --to-docker"), ABANDON);
    let said = computers.run("b", &there(ABANDON));
    assert_eq!(
        Vec::from_iter(said.lines().filter(|it| it.ends_with("deleted"))),
        ["volume shop_pages.moving: deleted"]
    );
    computers.run("b", &there("lockstep compose start db"));
    assert_eq!(computers.run("b", &there("lockstep compose exec -T db cat /data/orders")), "1000\n");
}
