//! Tests that what a service of Compose writes outside of its volumes lives as long as its container.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use support::eventually;
use support::registry::{Image, Layer};

use crate::containers::{User, succeeded};
use crate::pods::{define, project, says};

/// Writes more than a guest of 272 MiB can hold, so that all older pages spill.
const FILL: &str = "dd if=/dev/zero of=/filler bs=1M count=280 2>/dev/null; wc -c </filler; rm /filler";

fn has_hidden_volume(user: &User, vm: &str) -> bool {
    user.run(&format!("volume status .layers.{vm}"), &[]).status.success()
}

fn native(churn: &Path, tree: &Path, arguments: &[String]) -> String {
    succeeded(Command::new(churn).arg(tree).args(arguments).output().unwrap()).0
}

/// An image with the program `/churn` and files in `/tree`. The same files are made in `tree`.
fn image(churn: &Path, tree: &Path) -> Image {
    let mut layer = Layer::default().file("churn", fs::read(churn).unwrap()).directory("tree", 0o755, 0);
    let run = |script: String| succeeded(Command::new("sh").args(["-ec", &script]).current_dir(tree).output().unwrap());
    for (index, directory) in ["", "d0/", "d0/d0/", "d0/d1/", "d1/", "d1/d2/"].into_iter().enumerate() {
        let contents = directory.repeat(index * 5000) + "end";
        run(format!("mkdir -p ./{directory}"));
        fs::write(tree.join(directory).join("f0"), &contents).unwrap();
        run(format!("cd ./{directory}; cp f0 f1; ln -s /nowhere f2"));
        let path = |name: &str| format!("tree/{directory}{name}");
        layer = layer.directory(&path(""), 0o755, 0).file(&path("f0"), &contents).file(&path("f1"), &contents);
        layer = layer.link(&path("f2"), "/nowhere");
    }
    run("ln d0/f0 f3; ln d0/f0 d1/d2/f3; chmod -R 755 .".into());
    layer = layer.hard_link("tree/f3", "tree/d0/f0").hard_link("tree/d1/d2/f3", "tree/d0/f0");
    Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(layer.gzip())
}

#[test]
fn a_layer_is_as_on_linux_after_a_restart_a_save_a_spill_and_other_mounted_files() {
    let (project, seed) = (project(""), support::seed());
    let (user, tree) = (&project.0, tempfile::tempdir_in(support::scratch()).unwrap());
    let (churn, source) =
        (user.home.path().join("churn"), concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guests/programs/churn.c"));
    assert!(
        Command::new("gcc").args(["-w", "-O", "-static", "-o"]).arg(&churn).arg(source).status().unwrap().success()
    );
    user.registry.push("churn:1", &image(&churn, tree.path()));
    define(user, &["app: image: 'churn:1', volumes: ['./conf:/conf:ro']"]);
    user.write("conf/site", "0");
    user.gets("compose up -d");

    let stop_and_start = || ["stop", "start"].map(|verb| user.gets(&format!("compose {verb}")));
    let edit = |round: u64| {
        // More files give the image's others new inodes.
        user.write("conf/site", round.to_string());
        user.write(&format!("conf/new-{round}"), "");
        user.gets("compose restart");
        assert_eq!(says(user, "app", "cat /conf/site"), round.to_string());
    };
    for round in 1..=7 {
        // The first changes leave directories of the image unread.
        let arguments = [seed + round, if round == 1 { 12 } else { 150 }].map(|number| number.to_string());
        native(&churn, tree.path(), &arguments);
        says(user, "app", &format!("/churn /tree {}", arguments.join(" ")));
        let list = |times: &str| user.gets(&format!("compose exec app /churn /tree{times}")).0;
        let before = (round > 1).then(|| list(" times"));
        match round {
            1 | 3 | 6 => drop(stop_and_start()),
            2 | 7 => edit(round),
            4 => drop(user.gets("compose restart")),
            _ => assert_eq!(says(user, "app", &format!("yes | head -c 8000000 >/ballast; {FILL}")), "293601280"),
        }
        if let Some(before) = before {
            assert_eq!(list(" times"), before, "round {round}");
            assert_eq!(list(""), native(&churn, tree.path(), &[]), "round {round}");
        }
    }
}

#[test]
fn files_live_as_long_as_their_container() {
    let project = project("");
    let user = &project.0;
    let app = "app: restart: always, tmpfs: [/run], command: \"sh -c 'trap \\\"exit 3\\\" USR1; sleep 999 & wait'\"";
    define(user, &[app, "quiet: volumes: [v:/v]"]);
    user.gets("compose up -d");
    let write =
        "mkdir /srv; echo kept | tee /srv/key /run/key /dev/shm/key; echo 10.0.0.1 gone >>/etc/hosts; rm /bin/vi";
    let read = "cat /srv/key /run/key /dev/shm/key 2>/dev/null; grep gone /etc/hosts; ls /bin/vi 2>/dev/null";
    says(user, "app", write);
    user.gets("compose restart app");
    assert_eq!(says(user, "app", read), "kept");
    says(user, "app", "touch /run/before");
    user.run("compose exec app kill -USR1 1", &[]);
    let has_restarted = || user.run("compose exec app test ! -e /run/before", &[]).status.success().then_some(());
    eventually("the restart after a crash", has_restarted);
    assert_eq!(says(user, "app", read), "kept");
    assert!(!has_hidden_volume(user, "shop-app"));

    // With no time of grace, neither of these is flushed.
    says(user, "quiet", "echo unflushed >/v/file");
    let said = user.gets("compose stop").1;
    assert!(!said.contains("warning"), "{said}");
    assert!(has_hidden_volume(user, "shop-app") && !has_hidden_volume(user, "shop-quiet"));
    assert!(!user.gets("volume list").0.contains("layers"));
    user.gets("compose start");
    assert_eq!([says(user, "app", read), says(user, "quiet", "cat /v/file")], ["kept", "unflushed"]);

    user.gets("compose down");
    user.gets("compose up -d");
    assert!(!has_hidden_volume(user, "shop-app"));
    assert_eq!(says(user, "app", read), "/bin/vi");
    says(user, "app", write);
    user.gets("compose stop app");
    user.gets("compose start app");
    let newer = Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(Layer::default().file("version", "2").gzip());
    user.registry.push("busybox:1", &newer);
    user.gets("compose up -d --pull always app");
    assert_eq!(says(user, "app", &format!("{read}; cat /version")), "/bin/vi 2");
    user.gets("compose stop app");
    user.gets("compose start app");
    assert_eq!(says(user, "app", read), "/bin/vi");
}

#[test]
fn a_service_that_is_removed_while_it_is_stopped_loses_its_saved_files() {
    let project = project("");
    let user = &project.0;
    let services = ["a: volumes: [v:/v]", "b: volumes: [v:/v]", "c: volumes: [v:/v]"];
    define(user, &services);
    user.gets("compose up -d");
    says(user, "c", "touch /file");
    user.gets("compose stop");
    user.gets("compose start a b");
    define(user, &services[..2]);
    user.gets("compose up -d --remove-orphans");
    define(user, &services);
    user.gets("compose up -d");
    assert_eq!(says(user, "c", "test -e /file || echo gone"), "gone");
}

#[test]
fn a_mapped_file_that_exceeds_the_memory_leaves_room_for_others() {
    let project = project("");
    let user = &project.0;
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guests/programs/mapped_file.c");
    succeeded(Command::new("gcc").args(["-static", "-o", "read", source]).current_dir(&user.home).output().unwrap());
    define(user, &["app: volumes: ['./read:/read:ro']"]);
    user.gets("compose up -d");
    assert_eq!(says(user, "app", "dd if=/dev/zero of=/large bs=1M count=300 2>/dev/null; /read /large"), "read");
}

#[test]
fn a_program_that_has_spilled_runs_and_many_small_files_are_saved() {
    let project = project("");
    let user = &project.0;
    define(user, &["app: hostname: app"]);
    user.gets("compose up -d");
    let many = "mkdir /many; cd /many; i=0; while [ $i -lt 100000 ]; do echo $i >$i; i=$((i + 1)); done";
    assert_eq!(says(user, "app", &format!("mkdir -p /opt; cp /bin/busybox /opt/echo; {many}; /opt/echo runs")), "runs");
    user.gets("compose stop");
    user.gets("compose start");
    assert_eq!(
        says(user, "app", "/opt/echo runs; cd /many; ls | wc -l; cat 0 54321 99999"),
        "runs 100000 0 54321 99999"
    );
    let free_kib: u64 = says(user, "app", "df -kP / | awk 'NR == 2 { print $4 }'").parse().unwrap();
    assert!(free_kib > 272 << 10, "{free_kib}");
}

#[test]
fn a_vm_that_is_killed_while_it_spills_finds_its_last_save() {
    let project = project("");
    let user = &project.0;
    define(user, &["app: restart: always"]);
    user.gets("compose up -d");
    let saved = says(user, "app", "seq 2000000 >/numbers; md5sum /numbers");
    user.gets("compose stop");
    user.gets("compose start");
    says(user, "app", "yes >/numbers 2>/dev/null & until [ $(stat -c %s /numbers) -gt 280000000 ]; do sleep 0.1; done");
    let vm: serde_json::Value = serde_json::from_str(&user.gets("vms --json").0).unwrap();
    let pid = vm.pointer("/sides/0/record/process/pid").unwrap_or_else(|| panic!("{vm}")).to_string();
    assert!(Command::new("kill").args(["-KILL", &pid]).status().unwrap().success());
    eventually("the next boot", || user.run("compose exec app true", &[]).status.success().then_some(()));
    assert_eq!(says(user, "app", "md5sum /numbers"), saved);
}
