//! Tests that a backup is of one moment, and that an update can be taken back with its data.

use std::fs;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;

use lockstep_cluster::state::reader;
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::control::hold::Hold;
use serde_json::json;
use support::eventually;
use support::registry::{Image, Layer};

use crate::compose::{arbiter, services};
use crate::containers::{User, succeeded};
use crate::pods::{define, project, says};

/// Flushes each number to a journal, and only then to a table on another volume.
const WRITER: &str = r#"
#include <fcntl.h>
#include <stdio.h>
#include <unistd.h>
int main(void) {
    int journal = creat("/journal/n", 0600), table = creat("/table/n", 0600);
    for (int count = 1;; count++)
        for (int file = journal; file <= table; file++)
            if (lseek(file, 0, SEEK_SET) || dprintf(file, "count=%d\n", count) < 0 || fdatasync(file)) return 1;
}"#;

/// Each version notes its start in the data.
fn push_versions(user: &User) {
    let script = "cat /version >>/data/file; sync; exec sleep 999";
    for number in [1, 2] {
        let image = Image::busybox(json!({ "Env": ["PATH=/bin"], "Cmd": ["sh", "-c", script] }));
        let version = Layer::default().file("version", format!("v{number}\n"));
        user.registry.push(&format!("app:{number}"), &image.with(version.gzip()));
    }
}

/// Runs another command than `compose` in the user's private cluster. Returns all that it prints.
#[track_caller]
fn does(user: &User, words: &str) -> String {
    let (printed, said) = succeeded(user.run(words, &[("LOCKSTEP_ARBITER", &arbiter(user))]));
    printed + &said
}

/// The snapshots of all volumes.
fn snapshots(user: &User) -> Vec<String> {
    let register = lockstep_arbiter::catalogue::open(&arbiter(user).parse().unwrap()).unwrap();
    let catalogue: lockstep_store::catalogue::Catalogue =
        serde_json::from_slice(&register.read().unwrap().unwrap().1).unwrap();
    catalogue.volumes.into_values().flat_map(|volume| volume.snapshots.0.into_keys()).collect()
}

#[track_caller]
fn advice<'a>(said: &'a str, before: &str) -> &'a str {
    said.lines().find_map(|line| line.split_once(before)).unwrap_or_else(|| panic!("{said}")).1
}

#[test]
fn a_backup_is_of_one_moment_and_a_killed_one_leaves_nothing() {
    let project = project(
        "services: {db: {<<: *small, command: /writer, volumes: ['./writer:/writer:ro', 'j:/journal', 't:/table']}}
volumes: {j: {x-lockstep: {size: 16M}}, t: {x-lockstep: {size: 16M}}}",
    );
    let (user, home) = (&project.0, project.0.home.path());
    user.write("writer.c", WRITER);
    assert!(
        Command::new("gcc").args(["-static", "-o", "writer", "writer.c"]).current_dir(home).status().unwrap().success()
    );
    user.gets("compose up -d");
    let count =
        || eventually("a count", || says(user, "db", "cat /table/n").strip_prefix("count=")?.parse::<u64>().ok());
    count();

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let view = runtime.block_on(reader::read_current(&arbiter(user).parse().unwrap())).unwrap();
    let port = &view.vms["shop-db"].runner().unwrap().control;
    let (hold, before) = (runtime.block_on(Hold::begin(Port::at(port))).unwrap(), count());
    eventually("the hold times out", || (count() > before + 2).then_some(()));
    let error = runtime.block_on(hold.end()).expect_err("it has written during a hold");
    assert!(error.to_string().contains("timed out"), "{error}");

    // This backup blocks at its first line.
    let (_unread, mut full) = UnixStream::pair().unwrap();
    full.set_nonblocking(true).unwrap();
    while full.write(b"-").is_ok() {}
    full.set_nonblocking(false).unwrap();
    let mut command = user.registry.lockstep(home, &["compose", "backup", "killed"]);
    let mut blocked = command.current_dir(home).stdout(OwnedFd::from(full)).spawn().unwrap();
    let has_image = |entry: &fs::DirEntry| entry.path().join("shop_j.img").exists();
    let partial = eventually("its first image", || fs::read_dir(home).unwrap().flatten().find(has_image)).path();
    for round in 0..5 {
        assert!(!user.gets(&format!("compose backup {round}")).1.contains("warning"));
        let [journal, table] = ["j", "t"].map(|volume| {
            let image = fs::read(home.join(format!("{round}/shop_{volume}.img"))).unwrap();
            let text = image.chunks(1024).find_map(|block| block.strip_prefix(b"count=")).unwrap();
            String::from_utf8_lossy(text).lines().next().unwrap().parse::<u64>().unwrap()
        });
        assert!(journal == table || journal == table + 1, "the journal has {journal}, and the table {table}");
        assert_eq!((partial.exists(), snapshots(user).len()), if round == 0 { (true, 2) } else { (false, 0) });
        blocked.kill().unwrap();
        blocked.wait().unwrap();
    }
}

#[test]
fn a_project_goes_back_with_its_images_settings_and_data() {
    let project = project("");
    let user = &project.0;
    push_versions(user);
    let version = |number: u32, more: &str| {
        let app = format!("image: 'app:{number}', environment: [N={number}], volumes: ['v:/data', 'shared:/shared']");
        let file = format!(
            "name: shop
x-small: &small {{image: 'app:1', mem_limit: 272m, stop_grace_period: 0s}}
volumes: {{v: {{x-lockstep: {{size: 16M}}}}, shared: {{external: true}}}}
services: {{db: {{<<: *small, volumes: ['./db:/data']}}, app: {{<<: *small, {app}, depends_on: [db]}}, {more}}}"
        );
        user.write("compose.yaml", file);
    };
    let mark = |word: &str| {
        says(user, "app", &format!("echo {word} | tee /data/mark /shared/mark; sync"));
        says(user, "db", &format!("echo {word} >/data/mark; sync"));
    };
    let state = || {
        says(user, "app", "echo $N; cat /version /data/mark /shared/mark") + " " + &says(user, "db", "cat /data/mark")
    };
    version(1, "");
    user.gets("compose up -d db");
    user.is_refused("compose rollback", "has no snapshot");
    does(user, "volume create shared --size 16M --chain 1");
    user.gets("compose up -d --no-snapshot");
    assert_eq!(snapshots(user), [""; 0]);
    mark("old");

    user.gets("compose down app");
    let extra = "extra: {<<: *small, depends_on: {job: {condition: service_completed_successfully}}}";
    version(2, &format!("job: {{<<: *small, command: 'false'}}, {extra}"));
    user.is_refused("compose up -d", "took the snapshot");
    mark("new");
    user.gets("compose up -d db");
    version(2, "extra: {<<: *small, image: 'app:2', command: sleep 999}");
    assert!(user.gets("compose up -d --remove-orphans").1.contains("`lockstep compose rollback` still goes back to"));
    user.gets("compose up -d");
    assert_eq!(snapshots(user).len(), 2 * 3);
    user.is_refused(&format!("update shop-app --rollback --with-data --arbiter {}", arbiter(user)), "compose rollback");
    user.is_refused("compose rollback --volume typo", "no volume \"typo\"");
    assert!(user.gets("compose rollback --dry-run --volume shared").0.contains("restore volume shared\n"));
    assert!(user.gets("compose rollback --dry-run").0.contains("restore volume shop_v\n"));
    assert!(!user.gets("compose rollback --dry-run --skip-volume v").0.contains("shop_v"));
    assert_eq!(state(), "2 v2 new new new");

    let (printed, said) = user.gets("compose rollback");
    assert!(printed.starts_with("shop: going back to the snapshot update-"), "{printed}");
    assert_eq!((state().as_str(), services(user).len()), ("1 v1 old new old", 2));
    version(1, "");
    assert_eq!(user.gets("compose up -d").0, "shop-db: nothing changes\nshop-app: nothing changes\n");

    // The old version runs on after `--no-start`, and what it writes must survive a rollback.
    version(2, "");
    user.gets("compose up --no-start");
    mark("late");
    user.gets("compose up -d");
    mark("new");
    user.gets("compose rollback");
    assert_eq!(state(), "1 v1 late new late");
    version(1, "");

    user.gets(advice(&said, "to return to the newer data: lockstep "));
    assert_eq!((state().as_str(), services(user).len()), ("2 v2 new new new", 3));
    user.gets("compose down --volumes --remove-orphans");
    user.is_refused("compose rollback", "no snapshot from before its last update");
    // The directory and the external volume have stayed.
    assert!(user.gets("compose up --no-start").1.contains("took the snapshot"));
}

/// The name of the snapshot that a command has taken.
#[track_caller]
fn snapshot_of(user: &User, words: &str) -> String {
    advice(&user.gets(words).1, "took the snapshot ").split('.').next().unwrap().into()
}

#[track_caller]
fn goes_back_to(user: &User, snapshot: &str) {
    let printed = user.gets("compose rollback --dry-run").0;
    assert!(
        printed.starts_with(&format!("restore project shop\n    from the snapshot {snapshot} of 20")),
        "{snapshot}: {printed}"
    );
}

#[test]
fn an_update_reaches_from_its_migration_to_the_last_edit_of_its_configuration() {
    let project = project("");
    let user = &project.0;
    push_versions(user);
    define(user, &["db: image: 'app:${N:-1}', volumes: ['v:/data', './ini:/ini:ro', './code:/code:ro']"]);
    let state = || says(user, "db", "cat /version /ini /code/main /data/file");
    user.write("ini", "0\n");
    user.write("code/main", "a\n");
    user.gets("compose up -d");
    assert!(!user.gets("compose run db sh -c | echo precious >/data/file; sync").1.contains("snapshot"));

    user.write(".env", "N=2");
    user.is_refused("compose run db true", "runs with an earlier image");
    user.is_refused("compose rollback", "has no snapshot");
    user.gets("compose stop");
    let first = snapshot_of(user, "compose run db sh -c | echo migrated >/data/file; sync");
    user.gets("compose up -d");
    for (number, command) in [(1, "up -d"), (2, "restart"), (3, "up -d")] {
        user.write("ini", format!("{number}\n"));
        assert!(user.gets(&format!("compose {command}")).1.contains(&format!("still goes back to {first}")));
    }
    let (printed, said) = user.gets("compose rollback");
    assert!(printed.contains("shop-db: will run app:1 (sha256:"), "{printed}");
    assert!(said.contains("to undo only the last change of settings or mounted files"), "{said}");
    assert_eq!(state(), "v1 0 a precious");

    // New code is an update of its own.
    says(user, "db", "echo later >/data/file; sync");
    user.write("code/main", "b\n");
    user.gets("compose restart");
    says(user, "db", "echo damaged >/data/file; sync");
    assert!(user.gets("compose rollback").1.contains("to undo the update before this change"));
    assert_eq!(state(), "v1 0 a later");

    // `start` completes an update of the code that `run` has begun.
    user.write(".env", "");
    user.write("ini", "0\n");
    user.write("code/main", "c\n");
    ["stop", "run db true", "start"].into_iter().for_each(|command| drop(user.gets(&format!("compose {command}"))));
    user.write(".env", "N=2");
    goes_back_to(user, &snapshot_of(user, "compose up -d"));
}

#[test]
fn a_pod_goes_back_to_before_a_tool_a_revert_and_a_late_start() {
    let project = project("");
    let user = &project.0;
    push_versions(user);
    define(
        user,
        &[
            "db: image: 'app:${DB:-1}'",
            "app: image: 'app:${APP:-1}', volumes: ['v:/data', './ini:/ini:ro', './site:/etc/site:ro']",
            "side: volumes: ['v:/data', './code:/code:ro']",
            "tool: profiles: [tools], depends_on: [db]",
        ],
    );
    ["ini", "site/page", "code/main"].into_iter().for_each(|file| user.write(file, "0"));
    user.gets("compose up -d");
    assert!(!user.gets("compose run tool true").1.contains("snapshot"));

    // The tool's dependency is updated first, and the pod last.
    user.write(".env", "DB=2\nAPP=2");
    let first = snapshot_of(user, "compose run tool true");
    user.gets("compose up -d");
    for number in 1..=4 {
        user.write(["ini", "site/page"][number % 2], number.to_string());
        user.gets("compose up -d");
    }
    user.write(".env", "DB=2");
    user.gets("compose up -d");
    goes_back_to(user, &first);
    assert!(user.gets("compose rollback --dry-run").0.contains("service app\n    with the image app:1\n"));

    // After these, the default moves on. But the way back to the first images stays.
    for (number, command) in [(1, "restart"), (2, "start"), (3, "up -d --no-recreate")] {
        user.write("code/main", number.to_string());
        if command != "restart" {
            user.gets("compose up --no-start");
            user.gets("compose stop");
        }
        goes_back_to(user, &snapshot_of(user, &format!("compose {command}")));
    }
    user.gets(&format!("compose rollback {first}"));
    assert_eq!(says(user, "db", "cat /version") + &says(user, "app", "cat /version /ini"), "v1v1 0");

    // A rollback ends the update.
    user.write(".env", "");
    user.write("code/main", "0");
    user.gets("compose up -d");
    user.write(".env", "DB=2");
    user.gets("compose up -d");
    user.gets("compose rollback");
    user.write(".env", "");
    user.write("ini", "5");
    goes_back_to(user, &snapshot_of(user, "compose up -d"));
}

/// Removes a VM outside of the project, also if the test fails.
struct Removal<'a>(&'a User);

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        self.0.run("rm --force vm", &[("LOCKSTEP_ARBITER", &arbiter(self.0))]);
    }
}

#[test]
fn a_vm_goes_back_with_its_data_only_when_asked() {
    let project = project("");
    let user = &project.0;
    push_versions(user);
    // It keeps the private cluster running.
    define(user, &["idle: network_mode: none"]);
    user.gets("compose up -d");
    let _removal = Removal(user);
    let update = |words: &str| format!("update vm --grace 0 --arbiter {} {words}", arbiter(user));
    let has =
        |data: &str| eventually(data, || (does(user, "exec vm sh -c | cat /data/file; true") == data).then_some(()));
    does(user, "protect vm --backups 0 --memory 272 -v data:/data:size=16M -v spare:/spare:size=16M app:1");
    has("v1\n");
    user.is_refused(&update("app:2 -- nosuchprogram"), "runs on unchanged");
    assert_eq!(snapshots(user), [""; 0]);
    assert!(user.gets(&update("app:2")).1.contains("took the snapshot"));
    has("v1\nv2\n");
    does(user, "exec vm sh -c | echo converted >/data/file; sync");
    assert!(user.gets(&update("app:1")).1.contains("still goes back to"));
    assert!(user.gets(&update("--rollback")).1.contains("--with-data"));
    assert!(does(user, "exec vm cat /data/file").starts_with("converted"));
    user.is_refused(&update("--rollback --with-data -e A=1"), "cannot be used with");
    assert!(user.gets(&update("--rollback --with-data")).1.contains("is kept as `data.old"));
    has("v1\nv1\n");

    succeeded(user.run(&update("app:2"), &[("LOCKSTEP_NO_SNAPSHOT", "1")]));
    user.is_refused(&update("--rollback --with-data"), "no snapshot from before its last update");

    // A scheduled snapshot that lacks a volume must not replace the last one.
    does(user, "protect vm --snapshots 6h --snapshots-keep last=1");
    let take = format!("snapshots take vm --arbiter {}", arbiter(user));
    let last = user.gets(&take).0;
    does(user, "stop --grace 0 vm");
    does(user, "volume delete spare");
    user.is_refused(&take, "the volume `spare` of");
    assert!(snapshots(user).iter().any(|name| name == last.trim()), "{last} has expired");
}

#[test]
fn a_vm_gets_its_snapshot_from_whichever_command_boots_the_new_image() {
    let project = project("");
    let user = &project.0;
    push_versions(user);
    define(user, &["idle: network_mode: none"]);
    user.gets("compose up -d");
    let _removal = Removal(user);
    let protect =
        |image: &str| format!("protect vm --backups 0 --memory 272 -v data:/data:size=16M {image} -- sleep 999");
    let undo = "update vm --grace 0 --rollback --with-data";
    does(user, &protect("app:1"));
    for (number, commands) in
        [&["restart -t 0 vm"][..], &["stop --grace 0 vm", "start vm"], &["stop --grace 0 vm", "protect vm --boot-anew"]]
            .into_iter()
            .enumerate()
    {
        // A crash could boot it from now on.
        assert!(does(user, &protect("app:2")).contains("took the snapshot"));
        does(user, &format!("exec vm sh -c | echo {number} >/data/file; sync"));
        commands.iter().for_each(|command| drop(does(user, command)));
        does(user, "exec vm sh -c | echo damaged >/data/file; sync");
        assert!(does(user, undo).contains("vm: will run app:1"));
        assert_eq!(does(user, "exec vm cat /version /data/file"), format!("v1\n{number}\n"));
    }
    // Nothing tells what the removed VM ran last, and the previous snapshot is not of that moment.
    does(user, "rm --force vm");
    does(user, &protect("app:2"));
    user.is_refused(&format!("{undo} --arbiter {}", arbiter(user)), "no snapshot from before its last update");
}
