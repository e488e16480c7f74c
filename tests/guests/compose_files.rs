//! Tests that the cluster keeps a project's files: commands without the folder, checkouts, and folders that are behind.

use std::fs;
use std::process::Output;

use lockstep_testbed::process::Process;
use serde_json::json;
use support::registry::{Image, Layer};

use crate::compose::Project;
use crate::containers::{User, failed, succeeded};

const SHOP: &str = "x-small: &small
  image: busybox:1
  mem_limit: 272m
  stop_grace_period: 0s
  command: [sh, -c, 'cat /proc/sys/kernel/random/uuid >/tmp/boot; exec sleep 999']
services:
  app:
    <<: *small
    environment: [COLOUR, SIZE]
    volumes: ['./motd:/etc/motd:ro', './films:/films:ro']
    secrets: [token]
    healthcheck: {test: [CMD, test, -s, /tmp/boot], interval: 500ms}
  db: {<<: *small, volumes: ['./data:/data', '../logs:/logs', './motd:/data/motd:ro']}
  worker: {<<: *small, volumes: ['./data:/data:ro']}
secrets: {token: {environment: TOKEN}}
";

/// The project `shop` in `~/first/shop`. Nothing is in the home directory itself.
struct Shop(Project);

impl Shop {
    fn with(file: &str) -> Self {
        let image = Image::busybox(json!({ "Env": ["PATH=/bin"] }));
        let user = User::with("busybox:1", &image.with(Layer::default().file("etc/motd", "of the image\n").gzip()));
        user.write("first/shop/compose.yaml", file);
        user.write("first/shop/.env", "COLOUR=green\n");
        user.write("first/shop/motd", "hello\n");
        Shop(Project(user))
    }

    fn user(&self) -> &User {
        &self.0.0
    }

    /// Runs `lockstep compose` in a directory of the home.
    fn run(&self, directory: &str, words: &str, variables: &[(&str, &str)]) -> Output {
        let (home, (words, last)) = (self.user().home.path(), words.split_once(" | ").unwrap_or((words, "")));
        let words = ["compose"].into_iter().chain(words.split(' ')).chain([last]).filter(|word| !word.is_empty());
        let mut command = self.user().registry.lockstep(home, &Vec::from_iter(words));
        command.current_dir(home.join(directory)).envs(variables.iter().copied());
        Process::start("compose", command, None).unwrap().output().unwrap()
    }

    /// All that a command prints.
    #[track_caller]
    fn gets(&self, directory: &str, words: &str) -> String {
        let (printed, said) = succeeded(self.run(directory, words, &[]));
        printed + &said
    }

    #[track_caller]
    fn says(&self, service: &str, script: &str) -> String {
        self.gets("", &format!("-p shop exec {service} sh -c | {script}")).trim().into()
    }
}

#[test]
fn a_project_needs_neither_its_folder_nor_its_registry() {
    let shop = Shop::with(SHOP);
    let (user, home) = (shop.user(), shop.user().home.path());
    failed(shop.run("", "-p shop config", &[]), "the cluster has no files of `shop`");
    user.write("first/shop/data/rows", "one\n");
    user.write("first/shop/films/large", vec![1; 33 << 20]);
    let shell = [("SIZE", "large"), ("TOKEN", "secret")];
    succeeded(shop.run("first/shop", "up --wait", &shell));
    let config = succeeded(shop.run("first/shop", "config", &shell)).0;
    let boots = || ["app", "db", "worker"].map(|service| shop.says(service, "cat /tmp/boot"));
    let before = boots();

    // Another computer has no images, and another project at that path. The tag has moved on.
    fs::remove_dir_all(home.join("first")).unwrap();
    fs::remove_dir_all(home.join(".cache")).unwrap();
    user.write("first/shop/motd", "foreign\n");
    user.registry.push("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin", "NEWER=1"] })));
    assert_eq!(succeeded(shop.run("", "-p shop config", &[])).0, config);
    let said = shop.gets("", "-p shop up -d");
    assert!(!said.contains("warning") && boots() == before, "{said}");
    let said = succeeded(shop.run("", "-p shop up -d", &[("COLOUR", "red")])).1;
    assert!(said.contains("the shell's COLOUR is ignored"), "{said}");
    assert_eq!(shop.gets("", "-p shop run --rm -T app cat /etc/motd").lines().next(), Some("hello"));
    failed(shop.run("", "-p shop build", &[]), "no build contexts");
    failed(shop.run("", "-p shop down --to-docker", &[]), "checkout NEW-FOLDER");

    let said = shop.gets("", "-p shop checkout first/second");
    assert!(said.contains(". ./.shell.env && lockstep compose -p shop up -d"), "{said}");
    let said = succeeded(shop.run("first/second", "-p shop up -d", &shell)).1;
    assert!(!said.contains("warning") && boots() == before, "{said}");

    // What a mount has covered is still part of the image.
    user.write("first/second/compose.yaml", SHOP.replace("'./motd:/etc/motd:ro', ", ""));
    succeeded(shop.run("first/second", "-p shop up --wait", &shell));
    assert_eq!(shop.says("app", "cat /etc/motd; echo $NEWER"), "of the image");
    shop.gets("", "-p shop down");
    shop.gets("", "-p shop up --wait");
    assert_eq!(
        shop.says("app", "echo $SIZE $NEWER $(cat /run/secrets/token; wc -c </films/large)"),
        "large secret34603008"
    );
    assert_eq!(shop.says("db", "cat /data/rows"), "one");
    shop.gets("", "-p shop pull");
    shop.gets("", "-p shop up --wait");
    assert_eq!(shop.says("app", "echo $NEWER"), "1");
    // The volumes of its data directories stay.
    shop.gets("", "-p shop down --volumes");
    shop.gets("", "-p shop config");
}

#[test]
fn files_are_guarded_and_go_back_with_snapshots_and_backups() {
    let file = "services:
  app:
    image: busybox:1
    mem_limit: 272m
    stop_grace_period: 0s
    command: [sh, -c, 'sleep 2; touch /tmp/ready; exec sleep 999']
    environment: [COLOUR, SIZE]
    volumes: ['./motd:/etc/motd:ro', 'data:/data']
    healthcheck: {test: [CMD, test, -e, /tmp/ready], interval: 500ms, start_period: 5m}
volumes: {data: {x-lockstep: {size: 16M}}}";
    let shop = Shop::with(file);
    let (user, state) = (shop.user(), || shop.says("app", "echo $COLOUR $SIZE $(cat /etc/motd)"));
    let stored = |text: &str| shop.gets("", "-p shop config").contains(text);
    shop.gets("first/shop", "up -d");
    shop.gets("", "-p shop backup saved");
    shop.gets("", "-p shop checkout shop");
    for name in ["compose.yaml", ".env", "motd"] {
        user.write(&format!("clone/shop/{name}"), fs::read(user.home.path().join("shop").join(name)).unwrap());
    }

    user.write("shop/.env", "COLOUR=blue\n");
    let said = shop.gets("shop", "up -d");
    assert!(said.contains("took the snapshot") && !said.contains("image files") && !said.contains("motd"), "{said}");
    for folder in ["first/shop", "clone/shop"] {
        user.write(&format!("{folder}/.env"), "COLOUR=green\nSIZE=small\n");
        let refusal = shop.run(folder, "up -d", &[]);
        let said = String::from_utf8_lossy(&refusal.stderr).into_owned();
        failed(refusal, "this folder is behind");
        assert!(said.contains("./.env, by ") && said.contains("services.app.environment.COLOUR: differs"), "{said}");
        assert!(!said.contains("blue") && !said.contains("green"), "{said}");
    }
    assert_eq!(state(), "blue hello");
    shop.gets("", "-p shop rollback");
    assert_eq!(shop.says("app", "ls /tmp/ready"), "/tmp/ready");
    assert!(state() == "green hello" && stored("green"));
    assert_eq!(shop.gets("", "-p shop up -d"), "shop-app: nothing changes\n");
    failed(shop.run("shop", "up -d", &[]), "this folder is behind");

    // The files are stored before the services get them, and the snapshot still has those that they had.
    shop.gets("shop", "up --no-start --replace-files");
    assert!(state() == "green hello" && stored("blue"));
    shop.gets("", "-p shop up -d");
    assert_eq!(state(), "blue hello");
    shop.gets("shop", "rollback");
    assert!(state() == "green hello" && stored("green"));

    // A restart brings new mounts, and no other edit.
    user.write("shop/motd", "edited\n");
    shop.gets("shop", "restart");
    assert!(shop.gets("first/shop", "restart").contains("this folder is behind the cluster's ./motd"));
    assert_eq!(shop.gets("", "-p shop up -d"), "shop-app: nothing changes\n");
    assert_eq!(state(), "green edited");

    shop.gets("", "-p shop down --volumes");
    failed(shop.run("", "-p shop config", &[]), "the cluster has no files of `shop`");
    shop.gets("", "-p shop restore saved");
    shop.gets("", "-p shop up -d");
    assert_eq!(state(), "green hello");
}
