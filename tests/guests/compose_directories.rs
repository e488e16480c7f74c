//! Tests the host's directories and files in Compose's services.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, chown};
use std::process::Command;
use std::time::SystemTime;

use serde_json::json;
use support::registry::Image;

use crate::containers::failed;
use crate::pods::{define, project, says};

#[test]
fn a_writable_directory_is_copied_once_and_outlives_the_project() {
    let project = project(
        "services:\n  db: {<<: *small, user: app, command: sleep 999, volumes: ['./data:/data', './new:/etc/new']}",
    );
    let (user, home) = (&project.0, project.0.home.path());
    user.write("data/table", "seed\n");
    chown(home.join("data/table"), Some(1000), Some(7)).unwrap();
    let said = user.gets("compose up -d").1;
    assert!(said.contains("as a copy of ./data") && said.contains("./data itself is no longer written"), "{said}");
    assert!(said.contains("backups of ./data no longer have the data"), "{said}");
    assert!(said.contains("empty, because ./new does not exist") && !said.contains("warning"), "{said}");
    assert_eq!(says(user, "db", "echo one >>/data/table; stat -c %u:%g /data/table; ls /etc/new; sync"), "1000:7");
    assert!(said.contains("copying ./data (5 B)"), "{said}");
    assert_eq!(user.gets("compose up -d").1, "");

    user.write("data/other", "late");
    let (printed, said) = user.gets("compose up -d");
    assert!(printed.ends_with("has got ./data/other\nshop-db: nothing changes\n"), "{printed}{said}");
    assert!(user.gets("compose down --volumes").1.contains("lockstep volume delete shop_dir-data-"));
    let said = user.gets("compose up -d").1;
    assert!(said.contains("./data is not copied") && !said.contains("is copied"), "{said}");
    assert_eq!(says(user, "db", "cat /data/*; echo two >>/data/table"), "lateseed one");
    assert_eq!(fs::read_to_string(home.join("data/table")).unwrap(), "seed\n");

    // The guide's way back to Docker. What the program has written survives its death, synced or not.
    user.gets("compose kill");
    user.is_refused("compose cp data/other db:/etc", "only its `volumes` can take files");
    user.gets("compose cp data/other db:/data");
    let archive = user.run("compose cp db:/data/. -", &[]);
    assert!(archive.status.success(), "{archive:?}");
    user.write("back.tar", archive.stdout);
    let unpack = Command::new("sh").args(["-c", "mkdir back; tar -xpC back <back.tar"]).current_dir(home).status();
    assert!(unpack.unwrap().success());
    assert_eq!(fs::read_to_string(home.join("back/table")).unwrap(), "seed\none\ntwo\n");
    assert_eq!(fs::read_to_string(home.join("back/other")).unwrap(), "late");
    assert_eq!(fs::metadata(home.join("back/table")).unwrap().uid(), 1000);
}

#[test]
fn a_volume_that_does_not_fit_is_refused_and_its_zeros_do_not_count() {
    let project = project("");
    let user = &project.0;
    define(user, &["db: volumes: [./data:/data]"]);
    user.write("data/table", [vec![1u8; 3 << 20], vec![0; 8 << 20]].concat());
    let scratch = user.home.path().join(".local/share/lockstep/compose");
    let shell =
        |script: &str| assert!(Command::new("sh").args(["-ec", script]).arg(&scratch).status().unwrap().success());
    // The daemon's own directory stays on the large disk.
    shell(
        r#"umask 77; mkdir -p "$0/host"; cd "$0/host"; mount -t tmpfs -o size=4m,mode=700 lockstep-test "$0"
           mkdir "$0/host"; mount --no-canonicalize --bind . "$0/host""#,
    );
    let refused = user.run("compose up -d", &[]);
    shell(r#"umount --lazy "$0""#);
    assert!(!String::from_utf8_lossy(&refused.stderr).contains("copying ./data"), "{refused:?}");
    // The volume, and its temporary copy.
    failed(refused, "needs at least 6.00 MiB");
}

#[test]
fn copies_are_named_and_only_what_needs_action_is_repeated() {
    let project = project("");
    let user = &project.0;
    user.write("media/film", "1234");
    let (a, b) = ("a: init: true, volumes: ['./media:/m:ro', v:/v]", "b: mem_limit: 64m, volumes: [./inbox:/i, v:/v]");
    define(user, &[a, b]);
    for (command, media) in [("config", "./media becomes"), ("up -d", "./media (4 B) becomes")] {
        let said = user.gets(&format!("compose {command}")).1;
        assert!(said.contains(media) && said.contains("./inbox is copied once") && said.contains("a.init"), "{said}");
        assert_eq!(said.matches("bring later edits").count(), 2, "{said}");
    }
    // The old notice is on another line now.
    define(user, &[&format!("{b}, cpus: 1, labels: ['a=$UNSET']"), a]);
    for expected in [&["UNSET", "b.cpus"][..], &["UNSET"]] {
        let said = user.gets("compose up -d").1;
        assert!(said.lines().count() == expected.len() && expected.iter().all(|it| said.contains(it)), "{said}");
    }
}

#[test]
fn directories_inside_each_other_are_shared_and_one_service_of_a_pod_gets_a_new_copy() {
    let project = project(
        "services:
  app: {<<: *small, command: sleep 999, volumes: ['./site:/site']}
  logger: {<<: *small, command: sleep 999, volumes: ['./site/logs:/logs']}
  web: {<<: *small, command: sleep 999, volumes: ['./site:/all:ro', './site/public:/www:ro', './conf:/conf:ro']}",
    );
    let user = &project.0;
    user.write("site/public/page", "old");
    user.write("conf", "one");
    user.gets("compose up -d");
    says(user, "logger", "echo line >/logs/log");
    assert_eq!(says(user, "app", "echo new >/site/public/page; cat /site/logs/log"), "line");
    assert_eq!(says(user, "web", "cat /www/page /all/logs/log"), "new line");
    assert_eq!(user.gets("compose run web cat /www/page").0, "new\n");

    user.write("conf", "two");
    user.gets("compose restart web");
    assert_eq!(says(user, "web", "cat /www/page /conf"), "new two");
    assert!(user.gets("compose up -d").0.contains("nothing changes"));
    user.gets("compose kill logger");
    user.gets("compose cp logger:/logs/log log");
    assert_eq!(fs::read_to_string(user.home.path().join("log")).unwrap(), "line\n");
}

#[test]
fn only_new_contents_of_a_file_count_and_a_restart_gets_them() {
    let project = project("services:\n  web: {<<: *small, command: sleep 999, volumes: ['./conf:/etc/conf:ro']}");
    let user = &project.0;
    user.write("conf", "one");
    File::open(user.home.path().join("conf")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    user.gets("compose up -d");
    user.write("conf", "one");
    // Another computer has to get the old image from the hosts.
    fs::remove_dir_all(user.home.path().join(".cache/lockstep/images/by-digest")).unwrap();
    assert_eq!(user.gets("compose up -d").0, "shop-web: nothing changes\n");

    user.write("conf", "two");
    user.gets("compose restart");
    assert_eq!(says(user, "web", "cat /etc/conf"), "two");
    assert_eq!(user.gets("compose up -d").0, "shop-web: nothing changes\n");
}

#[test]
fn a_service_that_does_not_end_in_time_keeps_what_it_has_written() {
    let script = r#"[sh, -c, 'trap "echo last >/data/last" TERM; : >/dev/shm/ready; while :; do sleep 0.1; done']"#;
    let project = project(&format!("services:\n  db: {{<<: *small, command: {script}, volumes: ['./data:/data']}}"));
    let user = &project.0;
    user.gets("compose up -d");
    says(user, "db", "until [ -e /dev/shm/ready ]; do sleep 0.1; done; sync");
    // Less than the time for which writes usually stay in memory.
    user.gets("compose stop -t 4");
    user.gets("compose up -d");
    assert_eq!(says(user, "db", "cat /data/last"), "last");
}

#[test]
fn mounts_that_would_hide_the_data_of_a_directory_are_refused() {
    let project = project("");
    let (user, first) = (&project.0, "a: volumes: [./data:/d, ./data/deep/up:/u]");
    user.write("data/file", "old");
    define(user, &[first]);
    // No VM remains to tell of the mounts, and the host lacks the inner directory.
    user.gets("compose run a touch /d/new /u/new");
    for (mounts, why) in [
        ("./data:/d", "./data/deep/up are in the volume `shop_dir-up-"),
        ("./data:/d, ./data/deep/up:/u:ro", "./data/deep/up are in the volume `shop_dir-up-"),
        ("./data:/d, ./data/deep/up:/u, ./data/more:/m", "./data/more are in the volume `shop_dir-data-"),
        ("./data:/d:ro", "./data are in the volume `shop_dir-data-"),
    ] {
        define(user, &[&format!("a: volumes: [{mounts}]")]);
        user.is_refused("compose up -d", why);
    }
    define(user, &[first]);
    fs::remove_dir_all(user.home.path().join("data")).unwrap();
    let said = user.gets("compose up --no-start").1;
    assert!(said.contains("./data is gone") && !said.contains("up is gone"), "{said}");
}

#[test]
fn cp_and_run_reach_the_volumes_of_a_service_without_a_vm() {
    let project = project("");
    let user = &project.0;
    user.registry.push("tool:1", &Image::busybox(json!({ "Env": ["PATH=/bin"], "Volumes": { "/own": {} } })));
    define(user, &["db: volumes: [v:/v]", "tool: image: 'tool:1', profiles: [tools], volumes: [v:/v, ./out:/out]"]);
    user.is_refused("compose cp tool:/out got", "has no VM yet");
    user.gets("compose run tool true");
    user.write("given", "text");
    user.gets("compose cp given tool:/own/");
    user.gets("compose run tool cp /own/given /out");
    user.gets("compose up -d");
    assert!(user.gets("compose cp tool:/out/given got").1.contains("/v is left out"));
    assert_eq!(fs::read_to_string(user.home.path().join("got")).unwrap(), "text");
}
