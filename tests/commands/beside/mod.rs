//! Tests projects whose services are partly in a real Docker Engine, and the links between their networks.

mod links;
mod story;

use serde_json::json;
use support::computers::{Computers, Layout};
use support::docker::Engine;
use support::registry::Image;

/// Serves /data, and ends when it is asked to.
const SERVER: &str = r#"image: "app:1", mem_limit: 272m, command: [sh, -c, "trap exit TERM; mkdir -p /data; httpd -h /data; sleep 9999 & wait"]"#;
const IN_DOCKER: &str = "x-lockstep: {engine: docker}";
const UP: &str = "lockstep compose up -d";

/// Computers of which `a` has Docker, the image `app:1`, and a project in `/srv/shop`.
struct Shop(Computers);

impl Shop {
    fn on(computers: Computers, file: &str) -> Self {
        Self::with_engine(computers, Engine::Recent, file)
    }

    fn with_engine(computers: Computers, engine: Engine, file: &str) -> Self {
        computers.start_engine("a", engine);
        computers.load_into_docker("a", "app:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
        computers.run("a", "mkdir /srv/shop");
        let shop = Shop(computers);
        shop.write(file);
        shop
    }

    fn alone(file: &str) -> Self {
        Self::on(Computers::up(Layout::Routed, &["a"]), file)
    }

    fn write(&self, file: &str) {
        self.0.start_typing("a", "cat >/srv/shop/compose.yaml", file, true).ends().unwrap();
    }

    #[track_caller]
    fn run(&self, command: &str) -> String {
        let printed = self.0.run("a", &format!("cd /srv/shop; {command}"));
        println!("{printed}");
        printed
    }

    #[track_caller]
    fn says(&self, command: &str, text: &str) {
        assert!(self.run(command).contains(text), "`{command}` does not say `{text}`");
    }

    #[track_caller]
    fn refuses(&self, command: &str, why: &str) {
        self.0.refuses("a", &format!("cd /srv/shop; {command}"), why);
    }

    #[track_caller]
    fn exec(&self, service: &str, script: &str) -> String {
        self.run(&format!("lockstep compose exec -T {service} sh -ec '{script}'"))
    }

    /// The names of all that Docker has, but for its own networks and the image.
    fn in_docker(&self) -> Vec<String> {
        let all = self.run(
            "docker ps --all --format '{{.Names}}'; docker volume ls --quiet; docker images --format '{{.Repository}}'; \
             docker network ls --filter type=custom --format '{{.Name}}'",
        );
        all.lines().filter(|name| *name != "app").map(String::from).collect()
    }
}

#[test]
fn services_of_both_engines_reach_each_other_and_change_sides() {
    reach_each_other_and_change_sides(Engine::Recent);
}

#[test]
fn so_they_do_with_the_old_engine() {
    reach_each_other_and_change_sides(Engine::Old);
}

fn reach_each_other_and_change_sides(engine: Engine) {
    let file = |vault: &str| {
        format!(
            "services:
  vault: {{{SERVER}, volumes: ['data:/data'], networks: {{default: {{aliases: [safe]}}}}, x-lockstep: {{engine: {vault}}},
    environment: [VIRTUAL_HOST=vault.example, VIRTUAL_PORT=80, PASSWORD=secret, ZEROSSL_API_KEY=secret]}}
  films: {{{SERVER}, volumes: ['/srv/films:/data'], devices: [/dev/null], pid: host, {IN_DOCKER}}}
volumes: {{data: }}"
        )
    };
    let shop = Shop::with_engine(Computers::up(Layout::Routed, &["a"]), engine, &file("lockstep"));
    shop.run(&format!("mkdir /srv/films; {UP}; head -c 3000000 /dev/urandom >/srv/films/new"));
    let sum = shop.run("md5sum </srv/films/new");
    assert_eq!(shop.exec("vault", "wget -qO /data/copy films/new; md5sum </data/copy"), sum);
    assert_eq!(shop.exec("films", "wget -qO- safe/copy | md5sum"), sum);
    shop.says("lockstep compose ps | grep films", "in Docker, not protected");
    shop.refuses("docker compose up -d", "shop-vault-1");
    let variables = shop.run("docker inspect --format '{{join .Config.Env \" \"}}' shop-vault-1");
    assert!(variables.contains("VIRTUAL_HOST=vault.example VIRTUAL_PORT=80") && !variables.contains("secret"));

    shop.write(&file("docker"));
    shop.says(UP, "moving `vault` to Docker");
    assert_eq!(shop.exec("films", "wget -qO- safe/copy | md5sum"), sum);
    shop.exec("vault", "echo docker >/data/later");
    shop.write(&file("lockstep"));
    shop.says(UP, "`vault` of `shop` runs in lockstep now");
    assert_eq!(shop.exec("films", "wget -qO- vault/later"), "docker\n");
    shop.refuses("docker compose up -d", "this-service-has-moved-to-lockstep");
    shop.write(&file("lockstep").replace("[safe]", "[newer]"));
    (0..2).for_each(|_| shop.refuses("docker compose up -d", "already in use"));
    assert_eq!(shop.run("docker compose ps --services"), "films\n");
}

#[test]
fn every_command_covers_both_engines() {
    // Each job needs a server of the other engine at once.
    let job = |server| format!("image: 'app:1', mem_limit: 272m, command: wget -qO- {server}/ready");
    let server = r#"image: "app:1", mem_limit: 272m, healthcheck: {test: wget -qO- 127.0.0.1/ready, interval: 1s, retries: 60},
        command: [sh, -c, "trap exit TERM; sleep 2; echo ready | tee /data/ready; httpd -h /data; sleep 9999 & wait"]"#;
    let after = |name, condition| format!("depends_on: {{{name}: {{condition: service_{condition}, restart: true}}}}");
    let shop = Shop::alone(&format!(
        "services:
  db: {{{server}, volumes: ['rows:/data'], ports: ['8081:80'], {IN_DOCKER}}}
  migrate: {{{}, {}}}
  app: {{{server}, volumes: ['files:/data'], {}}}
  warm: {{{}, {}, {IN_DOCKER}}}
  proxy: {{{SERVER}, {}, {IN_DOCKER}}}
volumes: {{rows: , files: }}",
        job("db"),
        after("db", "healthy"),
        after("migrate", "completed_successfully"),
        job("app"),
        after("app", "healthy"),
        after("app", "started"),
    ));
    let running = || {
        let mut all = Vec::from_iter(shop.run("lockstep compose ps --services").lines().map(String::from));
        all.sort();
        all.join(" ")
    };
    shop.run(&format!("{UP} --wait"));
    shop.0.prints("a", "cd /srv/shop; lockstep compose ps -a warm", "exited in Docker with status 0");
    assert_eq!(running(), "app db proxy");
    assert_eq!(shop.run("lockstep compose logs").matches("| ready").count(), 4);
    assert_eq!(shop.run("lockstep compose top").matches("sleep 9999\n").count(), 3);
    assert_eq!(shop.run("lockstep compose logs --follow --until=-1s").matches("| ready").count(), 4);
    assert_eq!(shop.run("lockstep compose logs --follow --until 1h"), "");
    shop.says("cd /; lockstep compose -p shop port db 80", "0.0.0.0:8081");
    let stats = shop.run("lockstep compose stats --no-stream");
    assert!(stats.lines().count() == 1 + 3 && stats.matches('%').count() == 2 * (1 + 3), "{stats}");
    assert_eq!(shop.run("lockstep compose images").lines().count(), 1 + 5);
    assert_eq!(shop.run("lockstep compose port db 80"), "0.0.0.0:8081\n");
    assert_eq!(shop.run("lockstep compose config --services").lines().count(), 5);
    shop.run("lockstep compose config >/srv/again.yaml; docker compose -f /srv/again.yaml config --quiet");
    shop.says("lockstep compose ls", "running(3)");
    shop.says("cd /; lockstep compose -p shop ps --format json db", r#""Engine":"docker""#);
    shop.says("lockstep compose cp db:/data/ready /srv; cat /srv/ready", "ready");
    shop.says(
        "lockstep compose backup /srv/saved",
        "leaves out what Docker runs, with its data: `db`, `proxy`, `warm`",
    );

    let mut events = shop.0.start("a", "cd /srv/shop; exec lockstep compose events --since 1h app proxy");
    events.line_with("container health_status: healthy shop-app (service=app, ");
    events.line_with("(service=proxy, image=app:1, name=shop-proxy-1)");
    let start_of_proxy = || shop.run("docker inspect --format '{{.State.StartedAt}}' shop-proxy-1");
    let before = start_of_proxy();
    shop.run("lockstep compose restart app");
    assert_ne!(start_of_proxy(), before);
    let stopped = shop.run("lockstep compose stop");
    let at = |text| stopped.find(text).unwrap();
    assert!(at("shop-proxy-1 Stopped") < at("shop-app: stopped") && at("shop-app: stopped") < at("shop-db-1 Stopping"));
    assert_eq!((running(), shop.run("docker ps --quiet")), ("".into(), "".into()));
    shop.run("lockstep compose start app");
    assert_eq!(running(), "app db");
    shop.run("lockstep compose kill; lockstep compose rm --force db app");
    assert_eq!(shop.run("lockstep compose ps --all --services | sort"), "migrate\nproxy\nwarm\n");
    shop.says("lockstep compose run --rm -T warm", "ready");
    assert_eq!(running(), "app db");
    shop.run("lockstep compose up --exit-code-from warm warm");

    shop.run("lockstep compose down --volumes");
    let actions = |service: &str| {
        let output = events.output();
        let own = output.lines().filter(|line| line.contains(&format!("(service={service},")));
        let actions = own.filter_map(|line| line.split(' ').nth(3));
        Vec::from_iter(actions.filter(|it| ["create", "start", "die", "destroy"].contains(it))).join(" ")
    };
    let ends_twice =
        || (actions("app").matches("destroy").count() == 2 && actions("proxy").ends_with("destroy")).then_some(());
    support::eventually("the last events", ends_twice);
    let (of_app, output) = (actions("app"), events.output());
    assert!(of_app.starts_with("start die start die start die destroy create start die"), "{output}");
    assert_eq!(actions("proxy"), "create start die start die destroy", "{output}");
    assert!(!output.contains("service=db"));
    assert_eq!(shop.in_docker(), [""; 0]);
    assert_eq!(shop.run("lockstep compose ls --all --quiet; lockstep network list --json"), "");
}

#[test]
fn what_both_engines_cannot_share_is_refused_before_anything_changes() {
    let file = |own: &str, other: &str| {
        format!("services:\n  a: {{{SERVER}, {own}}}\n  b: {{{SERVER}, {other}, {IN_DOCKER}}}\nvolumes: {{data: }}")
    };
    let shop = Shop::alone(&file("volumes: ['data:/data']", "volumes: ['data:/data:ro']"));
    shop.refuses(UP, "uses the volume `shop_data` too");
    shop.write(&file("volumes: ['./data:/data']", "volumes: ['./data/inner:/data']"));
    shop.refuses(UP, "uses the directory /srv/shop/data too");
    shop.write(&file("user: app", "user: app"));
    shop.run("ln /run/docker.sock /run/other.sock");
    shop.refuses(&format!("DOCKER_HOST=unix:///run/other.sock {UP}"), "network `shop_default`, which cannot be linked");
    shop.run("mkdir -p /srv/home/.docker; cp -r ~/.docker/cli-plugins /srv/home/.docker; chown -R nobody /srv/home");
    let user = "chmod 666 /run/docker.sock; setpriv --reuid nobody --regid nogroup --clear-groups env HOME=/srv/home";
    shop.refuses(&format!("{user} {UP}"), "without a cluster, that needs root");
    assert_eq!((shop.in_docker(), shop.run("lockstep compose ps --all --quiet")), (vec![], "".into()));
    // Without a common network, any engine will do.
    shop.write(&file("user: app", "network_mode: none"));
    shop.run(&format!("DOCKER_HOST=unix:///run/other.sock {UP}"));
    assert_eq!(shop.in_docker(), ["shop-b-1"]);
    // The host's own engine also holds the names of services outside of linked networks.
    shop.run(UP);
    shop.refuses("docker compose up -d", "already in use");
    shop.run("lockstep compose down");
    assert_eq!(shop.in_docker(), [""; 0]);
}

#[test]
fn no_service_starts_without_the_data_that_the_other_engine_has() {
    let file = |db: &str, more: &str| {
        format!(
            "services:
  db: {{{SERVER}, volumes: ['data:/data'], x-lockstep: {{engine: {db}}}}}
  tool: {{{SERVER}, depends_on: [db], volumes: ['./files:/data']}}
  {more}
volumes: {{data: }}"
        )
    };
    let shop = Shop::alone(&file("docker", ""));
    shop.run(UP);
    shop.exec("db", "echo rows >/data/name");
    shop.exec("tool", "echo files >/data/name");
    let both = || shop.exec("tool", "wget -qO- db/name; cat /data/name");

    shop.write(&file("lockstep", ""));
    shop.refuses(&format!("DOCKER_HOST=unix:///run/none {UP}"), "`db` has run in Docker on `a`");
    shop.refuses("lockstep compose run -T tool true", "Docker still has the data of `db`");
    shop.run("lockstep compose down; docker compose down; lockstep compose up -d --from-docker");
    assert_eq!(both(), "rows\nfiles\n");

    // It reads around the directory of `tool`, but does not own that. Another project's container keeps the link.
    let monitor = format!("monitor: {{{SERVER}, volumes: ['/srv:/host:ro'], {IN_DOCKER}}}");
    shop.write(&file("lockstep", &monitor));
    shop.run(&format!("{UP}; docker run -d --name other --stop-signal KILL --network shop_default app:1 sleep 9999"));
    shop.0.prints("a", "lockstep network list", "other (Docker");
    shop.says("lockstep compose down", "stays, because Docker's `other` is in it");
    shop.write(&file("lockstep", ""));
    shop.says(&format!("{UP} --remove-orphans"), "unprotected");
    assert_eq!((both(), shop.run("docker exec other wget -qO- db/name")), ("rows\nfiles\n".into(), "rows\n".into()));
}

#[test]
fn edits_of_what_docker_runs_are_carried_out() {
    let file = |services: &str, labels: &str| {
        format!("services:\n  vault: {{{SERVER}}}\n  {services}\nnetworks: {{default: {{labels: [{labels}]}}}}")
    };
    let films = format!("films: {{{SERVER}, {IN_DOCKER}}}");
    let shop = Shop::alone(&file(&films, "one"));
    shop.run(UP);
    shop.exec("vault", "echo vault >/data/name");
    shop.write(&file(&films, "two"));
    shop.run(UP);
    shop.says("docker network inspect --format '{{.Labels}}' shop_default", "two");
    assert_eq!(shop.exec("films", "wget -qO- vault/name"), "vault\n");

    // A service without data moves in, goes down, and returns.
    shop.write(&file(&films.replace("engine: docker", "engine: lockstep"), "two"));
    shop.run(&format!("{UP}; lockstep compose down"));
    shop.write(&file(&films, "two"));
    shop.says(&format!("{UP}; lockstep compose ps films"), "in Docker, not protected");

    shop.write(&file("", "two"));
    shop.says(UP, "no longer have `films` in Docker");
    shop.says(&format!("{UP} --remove-orphans"), "container shop-films-1: removed");
}

#[test]
fn a_network_is_replaced_although_docker_compose_has_left_a_second_one_of_its_name() {
    let file = |label: &str| {
        let services = format!("vault: {{{SERVER}}}, films: {{{SERVER}, {IN_DOCKER}}}");
        format!("services: {{{services}}}\nnetworks: {{default: {{labels: [{label}]}}}}")
    };
    // A recent engine refuses a second network of a name.
    let shop = Shop::with_engine(Computers::up(Layout::Routed, &["a"]), Engine::Old, &file("one"));
    shop.run(UP);
    shop.exec("vault", "echo vault >/data/name");
    // Docker Compose sends this request in some runs, although it has failed to remove the old network.
    let racing = r#"#!/bin/sh
        ~/bin/docker "$@" && exit
        [ "$1" != compose ] || curl -sSf --unix-socket /var/run/docker.sock -H 'Content-Type: application/json' \
            -d '{"Name": "shop_default"}' http://localhost/networks/create >>/srv/created
        exit 1"#;
    shop.0
        .start_typing("a", "mkdir /srv/bin; cat >/srv/bin/docker; chmod +x /srv/bin/docker", racing, true)
        .ends()
        .unwrap();
    shop.write(&file("two"));
    shop.run(&format!("PATH=/srv/bin:$PATH {UP}"));
    shop.says("cat /srv/created", "Id");
    shop.says("docker network inspect --format '{{.Labels}}' shop_default", "two");
    assert_eq!(shop.exec("films", "wget -qO- vault/name"), "vault\n");
}

#[test]
fn a_service_leaves_a_shared_vm_and_the_rest_follows() {
    let file = |first: &str| {
        format!(
            "services:
  one: {{{SERVER}, volumes: ['./one:/data', '/anonymous'], x-lockstep: {{{first}}}}}
  two: {{image: 'app:1', command: [sh, -c, 'trap exit TERM; httpd -p 81 -h /data; sleep 9999 & wait'], mem_limit: 272m,
    volumes: ['./two:/data'], x-lockstep: {{vm: both}}}}
  client: {{{SERVER}, {IN_DOCKER}}}"
        )
    };
    let shop = Shop::alone(&file("vm: both"));
    shop.run(UP);
    shop.exec("one", "echo one | tee /anonymous/name >/data/name");
    shop.exec("two", "echo two >/data/name");
    let names = || shop.exec("client", "wget -qO- one/name two:81/name") + &shop.exec("one", "cat /anonymous/name");
    assert_eq!(names(), "one\ntwo\none\n");

    shop.write(&file("engine: docker"));
    shop.refuses("lockstep compose start one", "lockstep still has the data of `one`");
    shop.refuses(&format!("{UP} one"), "must name `two` too");
    shop.refuses(&format!("{UP} --no-start"), "the engine of `one` has changed");
    shop.run(UP);
    assert_eq!((names(), shop.run("cat one/name; test ! -e two")), ("one\ntwo\none\n".into(), "one\n".into()));

    // A service that is down moves too.
    shop.run("lockstep compose down two");
    shop.write(&file("engine: docker").replace("vm: both", "engine: docker"));
    shop.says(UP, "moving `two` to Docker");
    assert_eq!(names(), "one\ntwo\none\n");
    shop.write(&file("vm: both"));
    shop.says(UP, "moving `one`, `two` from Docker");
    shop.exec("two", "echo newer >/data/name");

    shop.says("lockstep compose down --to-docker", "they stay as they are: `client`");
    shop.run("docker compose up -d");
    assert_eq!(shop.run("docker compose exec -T client wget -qO- one/name two:81/name"), "one\nnewer\n");
    assert!(shop.in_docker().iter().all(|name| !name.contains("stand-in") && !name.ends_with("_shop-one-1")));
}
