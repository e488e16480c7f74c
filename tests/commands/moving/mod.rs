//! Tests `compose up --from-docker` and `compose down --to-docker` with a real Docker Engine.

mod abandoned;
mod cluster;
mod exact;
mod kills;

use std::fs;

use serde_json::{Value, json};
use support::computers::{Computers, Layout};
use support::count_from;
use support::docker::Engine;
use support::registry::{Image, Layer};

const IN: &str = "lockstep compose up -d --from-docker";
const OUT: &str = "lockstep compose down --to-docker";
/// A service that does nothing, and ends when it is asked to.
const IDLE: &str = r#"image: "app:1", mem_limit: 272m, command: [sh, -c, "trap exit TERM; sleep 9999 & wait"]"#;

/// A computer with Docker, the image `app:1`, and a project in `/srv/shop`.
struct Shop(Computers);

impl Shop {
    /// The image has these `VOLUME`s.
    fn with(volumes: Value, file: &str) -> Self {
        Self::on(Computers::up(Layout::Routed, &["a"]), Engine::Recent, volumes, file)
    }

    /// The shop is on the computer `a`.
    fn on(computers: Computers, engine: Engine, volumes: Value, file: &str) -> Self {
        let shop = Shop(computers);
        shop.0.start_engine("a", engine);
        let image = Image::busybox(json!({ "Env": ["PATH=/bin"], "Volumes": volumes }));
        shop.0.load_into_docker("a", "app:1", &image);
        shop.0.load_into_docker("a", "app:newer", &image.with(Layer::default().file("newer", "").gzip()));
        shop.0.run("a", "mkdir /srv/shop");
        shop.write(file);
        shop
    }

    fn write(&self, file: &str) {
        self.0.start_typing("a", "cat >/srv/shop/compose.yaml", file, true).ends().unwrap();
    }

    #[track_caller]
    fn run(&self, command: &str) -> String {
        self.0.run("a", &format!("cd /srv/shop; {command}"))
    }

    #[track_caller]
    fn refuses(&self, command: &str, why: &str) {
        self.0.refuses("a", &format!("cd /srv/shop; {command}"), why);
    }

    /// Runs a script in the service `app` of `docker` or `lockstep`.
    #[track_caller]
    fn exec(&self, tool: &str, script: &str) -> String {
        self.run(&format!("{tool} compose exec -T app sh -ec '{script}'"))
    }

    /// Whether the container of `app` runs, and its restart policy.
    fn container(&self) -> String {
        self.run("docker inspect --format '{{.State.Running}} {{.HostConfig.RestartPolicy.Name}}' $(docker compose ps -aq app)")
            .trim()
            .into()
    }
}

#[test]
fn a_project_moves_in_and_out_with_all_its_data() {
    moves_in_and_out(Engine::Recent);
}

#[test]
fn so_it_does_with_the_old_engine() {
    moves_in_and_out(Engine::Old);
}

fn moves_in_and_out(engine: Engine) {
    let mounts = r#"["data:/data", "shared:/shared", "./folder:/folder", "./log:/log", "./setting:/setting"]"#;
    let shop = Shop::on(
        Computers::up(Layout::Routed, &["a"]),
        engine,
        json!({ "/anonymous": {}, "/data/nested": {} }),
        &format!(
            "services: {{app: {{{IDLE}, restart: always, ports: ['8080:80'], volumes: {mounts}}}}}\n\
             volumes: {{data: , shared: {{external: true}}}}"
        ),
    );
    let write = |text| {
        format!(
            "for place in data data/nested anonymous shared folder; do echo {text} >>/$place/rows; done; echo {text} >>/log"
        )
    };
    let list = "find /data /anonymous /shared /folder | sort | xargs stat -c \"%N %F %a %u %g %Y\"; \
                stat -c \"%h %s\" /data/rows /data/holes; cat /*/rows /data/nested/rows /log /setting; test ! -e /newer; \
                hostname; grep -cw $(hostname) /etc/hosts";
    let attribute = |code| shop.run(&format!("python3 -c \"import os; file = 'folder/rows'; {code}\""));
    shop.run(
        "touch log; echo on >setting; docker volume create shared; docker compose up -d; docker tag app:newer app:1",
    );
    shop.exec("docker", &write("docker"));
    shop.exec(
        "docker",
        "echo >/etc/key; cd /data; ln rows twin; ln -s rows link; mkfifo pipe; truncate -s 20G holes; touch gone; \
         chown -h 999:50 . rows link; chmod 2750 . rows; touch -t 200102030405 rows nested",
    );
    attribute("os.setxattr(file, 'user.tag', b'kept')");
    let before = shop.exec("docker", list);

    let plan = shop.run(&format!("{IN} --dry-run"));
    assert!(plan.contains("copy volume shop_data\n") && plan.contains("stop container app\n"), "{plan}");
    assert_eq!(shop.container(), "true always");
    assert!(!shop.run("lockstep volume list").contains("shop_"));

    let said = shop.run(IN);
    assert!(said.contains("outside of its volumes, which stay in Docker: /etc/key") && said.contains(OUT), "{said}");
    assert_eq!(shop.container(), "false no");
    assert_eq!(shop.exec("lockstep", list), before);
    let one_off = || shop.run("docker compose run --rm -T app true");
    assert!(one_off().contains("shop-app-HAS-MOVED-TO-LOCKSTEP"));
    shop.exec("lockstep", &format!("{}; rm /data/gone", write("lockstep")));
    let after = shop.exec("lockstep", list);
    let again = shop.run(&format!("lockstep compose up -d; {IN}"));
    assert!(again.matches("nothing changes").count() == 2 && !again.contains("warning"), "{again}");
    // The stopped container still has a volume of its own at /data/nested.
    shop.run("lockstep compose down; lockstep compose up -d");
    let plan = shop.run(&format!("{OUT} --dry-run"));
    assert!(plan.contains("to Docker's volume `shop_data`") && plan.contains("remove VM shop-app\n"), "{plan}");
    assert_eq!(shop.exec("lockstep", list), after);

    shop.run(OUT);
    assert_eq!(shop.container(), "false always");
    shop.run("docker compose up -d");
    assert_eq!(shop.exec("docker", list), after);
    assert!(!one_off().contains("LOCKSTEP"));
    assert_eq!(attribute("print(os.getxattr(file, 'user.tag'))"), "b'kept'\n");
    assert_eq!(shop.exec("docker", "stat -c %b /data/holes"), "0\n");
    // Docker's data were not changed before they were copied aside.
    assert_eq!(shop.run("cat folder.old-*/rows /var/lib/docker/volumes/*.old-*/_data/rows"), "docker\n".repeat(5));
    assert_eq!(shop.run("cat log.old-*; ls -d setting*"), "docker\nsetting\n");
    shop.refuses(OUT, "nothing to move");
}

#[test]
fn what_cannot_work_is_refused_while_the_containers_run() {
    let file = |more: &str| {
        format!("services:\n  app: {{{IDLE}, restart: always, volumes: ['data:/data']}}\n  {more}\nvolumes: {{data: }}")
    };
    let shop = Shop::with(json!({}), &file(""));
    shop.refuses(IN, "neither containers nor volumes of `shop`");
    shop.refuses(&format!("DOCKER_HOST=unix:///run/none {IN}"), "no Docker Engine runs at unix:///run/none");
    shop.refuses(&format!("{IN} app"), "cannot be used with");
    // The container may use more memory than the file gives it later.
    shop.write(&file("").replace("272m", "1g"));
    shop.run("docker compose up -d");
    shop.write(&file(""));
    let state = || shop.run("docker inspect --format '{{.State.StartedAt}} {{.HostConfig.RestartPolicy}}' shop-app-1");
    let before = state();

    shop.run("docker run -d --name other -p 8080:80 -v shop_data:/data app:1 sleep 9999");
    shop.refuses(IN, "`other` writes to Docker's volume `shop_data`");
    shop.run("docker rm -f other; docker run -d --name other -p 8080:80 app:1 sleep 9999");
    for (service, why) in [
        (format!("new: {{{IDLE}, ports: ['8080:80']}}"), "`new` cannot publish"),
        (format!("new: {{{IDLE}, pid: host}}"), "services.new.pid"),
        ("new: {image: 'app:1', command: missing}".into(), "missing"),
    ] {
        shop.write(&file(&service));
        shop.refuses(IN, why);
    }
    let huge = |number| format!("huge{number}: {{image: 'app:1', command: sleep 9, shm_size: 1000g}}");
    let hosts_gib: usize = shop.run("awk '/MemTotal/ { print int($2 / 2^20) }' /proc/meminfo").trim().parse().unwrap();
    shop.write(&file(&Vec::from_iter((0..=hosts_gib / 2).map(huge)).join("\n  ")));
    shop.refuses(IN, "no host can run `shop-huge");
    shop.write(&file("").replace("app:1", "app:newer"));
    shop.refuses(IN, "its container runs app:1");
    shop.refuses("lockstep compose -p shop up -d --from-docker", "docker compose -p shop up -d");

    shop.write(&file(""));
    let large = "/var/lib/docker/volumes/shop_data/_data/large";
    shop.run(&format!("fallocate --length 1100M {large}"));
    let small = "mkdir -p /srv/small; mount -t tmpfs -o size=1g tmpfs /srv/small; XDG_DATA_HOME=/srv/small";
    shop.refuses(&format!("{small} {IN}"), "the data do not fit");
    shop.run(&format!("rm {large}"));
    let hog = "busybox dd if=/dev/zero bs=300M count=1 | { head -c 1 >/dev/null; touch /tmp/ready; sleep 9999; }";
    shop.run(&format!("docker exec -d shop-app-1 sh -c '{hog}'"));
    shop.0.prints("a", "docker exec shop-app-1 ls /tmp", "ready");
    shop.refuses(IN, "raise `mem_limit`");
    assert_eq!((state(), shop.container()), (before, "true always".into()));
}

/// Such a user can read none of the data, so the couriers run in containers, as they do with a remote engine.
#[test]
fn a_user_without_root_moves_a_project_whose_containers_are_gone() {
    let shop = Shop::with(
        json!({ "/anonymous": {} }),
        &format!("services: {{app: {{{IDLE}, volumes: ['./folder:/folder', './log:/log']}}}}"),
    );
    shop.run("echo docker >log; chown 999 log; docker compose up -d");
    shop.exec(
        "docker",
        "for place in /anonymous /folder; do echo docker >$place/rows; chown -R 999 $place; chmod 700 $place; done",
    );
    let volume = shop.run("docker compose down 2>/dev/null; docker volume ls --quiet");
    let volume = volume.trim();
    shop.run(
        "mkdir -p /srv/home/.docker; ln -s /root/.docker/cli-plugins /srv/home/.docker; chown -R nobody /srv/home",
    );
    let user =
        |command: &str| format!("setpriv --reuid nobody --regid nogroup --clear-groups env HOME=/srv/home {command}");
    shop.refuses(&user(IN), "no permission for the Docker Engine");
    // Only a context leads to the engine.
    shop.run("mv /run/docker.sock /run/engine.sock; chmod 666 /run/engine.sock");
    shop.run(&user("docker context create own --docker host=unix:///run/engine.sock"));
    shop.run(&user("docker context use own"));

    shop.refuses(&user(IN), &format!("  {volume}  "));
    shop.refuses(&user(&format!("{IN} --data-from app:/anonymous=none")), "Docker has no volume `none`");
    let said = shop.run(&user(&format!("{IN} --data-from app:/anonymous={volume}")));
    assert!(said.contains("the image that is app:1 there now"), "{said}");
    shop.exec(&user("lockstep"), "echo lockstep | tee -a /anonymous/rows /log >>/folder/rows");

    // The engine has lost the image meanwhile.
    shop.run(&user("docker rmi app:1 app:newer"));
    shop.run(&user(OUT));
    shop.run(&user("docker compose up -d"));
    let found = shop.exec(&user("docker"), "cat /anonymous/rows /folder/rows; stat -c \"%u %a\" /anonymous /folder");
    assert_eq!(found, "docker\nlockstep\n".repeat(2) + &"999 700\n".repeat(2));
    assert_eq!(shop.run("cat log; stat -c %u log log.old-*"), "docker\nlockstep\n999\n999\n");
    assert_eq!(shop.run(&user("docker images --format '{{.Repository}}'")), "app\n");
}

#[test]
fn a_moved_image_is_only_its_projects_and_stays_until_a_pull() {
    let mut shop = Shop::with(json!({}), &format!("services: {{app: {{{IDLE}}}}}"));
    let (registry, newer) = (support::registry::Registry::start(), Layer::default().file("newer", "").gzip());
    registry.push("app:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(newer));
    shop.0.reach_registry("a", &registry);
    shop.run(&format!("docker compose up -d; lockstep compose -p other up -d --pull always; {IN}"));
    assert_eq!(
        shop.run("lockstep compose up -d; lockstep compose -p other up -d").matches("nothing changes").count(),
        2
    );
    shop.exec("lockstep", "test ! -e /newer");
    shop.run("lockstep compose run -T app test ! -e /newer");
    shop.run("lockstep compose pull; lockstep compose up -d");
    shop.exec("lockstep", "test -e /newer");
    shop.run(&format!("{OUT}; docker compose up -d"));
    shop.exec("docker", "test -e /newer");
}

#[test]
fn services_that_share_a_vm_keep_their_own_data() {
    let service = |name| format!("{name}: {{{IDLE}, x-lockstep: {{vm: app}}, volumes: ['{name}:/data']}}");
    let file = format!("services: {{{}, {}}}\nvolumes: {{app: , db: }}", service("app"), service("db"));
    let shop = Shop::with(json!({ "/anonymous": {} }), &file);
    let add_row = |tool, rows: usize| {
        for name in ["app", "db"] {
            let script = format!("for place in data anonymous; do echo {name} >>/$place/rows; cat /$place/rows; done");
            let found = shop.run(&format!("{tool} compose exec -T {name} sh -ec '{script}'"));
            assert_eq!(found, format!("{name}\n").repeat(2 * rows));
        }
    };
    shop.run("docker compose up -d");
    add_row("docker", 1);
    let host_names = |tool| shop.run(&format!("for name in app db; do {tool} compose exec -T $name hostname; done"));
    let before = host_names("docker");
    shop.run(IN);
    assert_eq!(host_names("lockstep"), before);
    add_row("lockstep", 2);
    shop.run(&format!("{OUT}; docker compose up -d"));
    add_row("docker", 3);
}

#[test]
fn data_that_are_only_in_docker_are_not_passed_over_in_silence() {
    let services = format!(
        "app: {{{IDLE}, volumes: ['data:/data']}}, late: {{{IDLE}, profiles: [late], volumes: ['late:/data']}}"
    );
    let shop = Shop::with(
        json!({}),
        &format!("services: {{{services}}}\nvolumes: {{data: {{x-lockstep: {{from: ./seed}}}}, late: }}"),
    );
    shop.run("mkdir seed; touch seed/old; docker compose --profile late up -d");
    shop.run("for name in app late; do docker compose exec -T $name touch /data/new; done; docker compose stop late");
    shop.run(IN);
    shop.run("lockstep compose --profile late up -d --from-docker; lockstep compose exec -T late test -e /data/new");
    shop.run("lockstep compose --profile late down --to-docker; docker compose --profile late up -d");
    shop.run("docker compose exec -T late test -e /data/new; docker compose --profile late down");
    shop.refuses("lockstep compose up -d", "./seed may get stale");
    let said = shop.run("lockstep compose up -d --data-from ./seed=host");
    assert!(said.contains("Docker has data in the volume `shop_data`, but `app` starts with"), "{said}");
}

/// It also prints the outage beside the time of `cp -a`.
#[test]
fn memory_stays_bounded_for_many_files() {
    let (files, bytes) = (count_from("LOCKSTEP_MOVED_FILES", 200_000), count_from("LOCKSTEP_MOVED_MIB", 2048) << 20);
    let shop =
        Shop::with(json!({}), &format!("services: {{app: {{{IDLE}, volumes: ['data:/data']}}}}\nvolumes: {{data: }}"));
    fs::write(shop.0.home("a").join("measure.py"), include_str!("measure.py")).unwrap();
    let printed = shop.run(&format!("docker compose up -d 2>/dev/null; python3 ~/measure.py {files} {bytes}"));
    println!("{printed}");
    let figures: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(figures["files"], files);
    assert!(["in_mib", "out_mib"].iter().all(|name| figures[name].as_u64().unwrap() < 256));
}

#[test]
fn owners_and_access_control_lists_outlast_both_moves_under_userns_remap() {
    let shop = Shop::with(
        json!({}),
        &format!("services: {{app: {{{IDLE}, volumes: ['./folder:/folder', 'data:/data']}}}}\nvolumes: {{data: }}"),
    );
    shop.run(
        "docker save --output ~/image.tar app:1; engine stop; useradd --system remap
         echo remap:200000:65536 | tee /etc/subuid >/etc/subgid
         DOCKERD_OPTIONS=--userns-remap=remap engine start; docker load --input ~/image.tar",
    );
    // The folder is a user's of the host, who lets the container's root in.
    shop.run(
        "install -d -o 1000 -g 1000 -m 750 folder; install -o 1000 -g 1000 -m 600 /dev/null folder/notes
         setfacl -R -m u:200000:rwX,u:1001:r folder; docker compose up -d",
    );
    shop.exec("docker", "echo docker | tee /folder/notes /folder/own >/data/rows; chown 5:6 /folder/own /data/rows");
    let rights = |place: &str| shop.run(&format!("cd {place}; find . | sort | xargs getfacl --numeric"));
    let volume = |name| format!("/var/lib/docker/200000.200000/volumes/{name}/_data");
    let before = [rights("folder"), rights(&volume("shop_data"))];
    let owners = "stat -c %u:%g /folder/notes /folder/own /data/rows";
    let seen = shop.exec("docker", owners);

    shop.run(IN);
    assert_eq!(shop.exec("lockstep", owners), seen);
    shop.exec("lockstep", "echo lockstep >>/folder/notes");
    shop.run(&format!("{OUT}; docker compose up -d"));
    assert_eq!([rights("folder.old-*"), rights(&volume("shop_data.old-*"))], before);
    assert_eq!([rights("folder"), rights(&volume("shop_data"))], before);
    assert_eq!(shop.exec("docker", "cat /folder/notes"), "docker\nlockstep\n");
}
