//! Tests that edits of the host's files reach the services of Compose: by `watch`, and in writable folders also by `up`.

use std::fs;
use std::io::Write;
use std::process::Command;

use lockstep_testbed::process::Process;
use nix::sys::signal::Signal;
use serde_json::json;
use support::eventually;
use support::registry::{Image, Layer};

use crate::containers::User;
use crate::pods::{define, project, says};

/// Logs the changes of its arguments, as inotify reports them.
const LISTENER: &str = r#"
#include <stdio.h>
#include <sys/inotify.h>
#include <unistd.h>
int main(int count, char **paths) {
    int events = inotify_init();
    for (int at = 1; at < count; at++)
        inotify_add_watch(events, paths[at], IN_CLOSE_WRITE | IN_CREATE | IN_DELETE | IN_MOVED_TO);
    FILE *log = fopen("/tmp/events", "w");
    char bytes[4096] __attribute__((aligned(8)));
    for (long length; (length = read(events, bytes, sizeof bytes)) > 0; fflush(log))
        for (struct inotify_event *it = (void *)bytes; (char *)it < bytes + length; it = (void *)(it->name + it->len)) {
            int mask = it->mask;
            const char *what = mask & IN_CREATE ? "create" : mask & IN_DELETE ? "delete" : mask & IN_MOVED_TO ? "move" : "write";
            fprintf(log, "%s:%s/%s\n", what, paths[it->wd], it->len ? it->name : "");
        }
}"#;

/// Runs a script in the project's folder.
#[track_caller]
fn edit(user: &User, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(&user.home).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Returns when the edits that were made before have arrived.
fn watch(user: &User, options: &[&str]) -> Process {
    let mut command = user.registry.lockstep(user.home.path(), &[&["compose", "watch"], options].concat());
    command.current_dir(&user.home);
    let watch = Process::start("watch", command, None).unwrap();
    hears(&watch, "watching for edits");
    watch
}

#[track_caller]
fn hears(watch: &Process, text: &str) {
    watch.hears(text, |line| line.contains(text).then_some(())).unwrap();
}

/// Waits until a script in a service prints these words.
#[track_caller]
fn sees(user: &User, service: &str, script: &str, expected: &str) {
    eventually(&format!("`{script}` prints `{expected}`"), || {
        let printed = user.run(&format!("compose exec {service} sh -c | {script}"), &[]).stdout;
        String::from_utf8_lossy(&printed).split_whitespace().eq(expected.split_whitespace()).then_some(())
    });
}

#[test]
fn read_only_mounts_follow_the_host_with_the_events_of_a_bind_mount() {
    let project = project("");
    let user = &project.0;
    user.write("listener.c", LISTENER);
    edit(
        user,
        "gcc -static -o listener listener.c; mkdir -p conf/old real; echo 1 | tee conf/a conf/b conf/old/c real/one inner",
    );
    edit(user, "ln -s real/one one");
    let mounts = "./listener:/listener:ro, ./conf:/conf:ro, ./one:/one:ro, ./inner:/conf/inner:ro";
    define(user, &[&format!("web: read_only: true, tmpfs: /tmp, command: /listener /conf /one, volumes: [{mounts}]")]);
    user.gets("compose up -d");
    edit(user, "echo 2 >conf/a; rm -r conf/old");
    let mut watch = watch(user, &["--no-up"]);
    assert_eq!(says(user, "web", "cat /conf/a /conf/inner; ls /conf"), "2 1 a b inner");

    let mut events = "write:/conf/a delete:/conf/old".to_owned();
    for (script, more) in [
        ("echo 3 >conf/a", "write:/conf/a"),
        ("sed -i s/1/3/ conf/b", "move:/conf/b"),
        // As vim saves, through a link.
        ("touch real/.one.swp; mv real/one real/one~; echo 3 >one; rm real/one~", "write:/one/"),
        ("touch conf/.b.swp; mv conf/b conf/c", "create:/conf/c write:/conf/c delete:/conf/b"),
        ("mkdir conf/new; echo 4 >conf/new/d; ln -s a conf/link", "create:/conf/new create:/conf/link"),
        ("ln -sfn new/d conf/link", "move:/conf/link"),
    ] {
        edit(user, script);
        events = format!("{events} {more}");
        sees(user, "web", "cat /tmp/events", &events);
    }
    assert_eq!(says(user, "web", "cat /conf/a /conf/c /one /conf/link; ls -A /conf"), "3 3 3 4 a c inner link new");
    let refused = says(user, "web", "for file in /one /conf/a /conf/c /conf/new/d /conf/new/e; do echo >$file; done");
    assert_eq!(refused.matches("Read-only").count(), 5, "{refused}");

    // A file arrives when its writer has closed it.
    let mut file = fs::File::create(user.home.path().join("conf/a")).unwrap();
    file.write_all(b"half").unwrap();
    edit(user, "rm -r conf/new; echo 5 >conf/new; chmod 600 conf/c");
    sees(user, "web", "cat /conf/new; stat -c %a /conf/c", "5 600");
    assert_eq!(says(user, "web", "cat /conf/a"), "3");
    file.write_all(b" and half").unwrap();
    drop(file);
    sees(user, "web", "cat /conf/a", "half and half");

    // More events than the host's queue holds.
    watch.signal(Signal::SIGSTOP);
    let most: usize = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap().trim().parse().unwrap();
    (0..most / 2).for_each(|number| user.write(&format!("conf/.{}.swp", number % 2), "noise"));
    edit(user, "echo 6 >conf/c; seq 500000 >conf/large");
    watch.signal(Signal::SIGCONT);
    sees(user, "web", "cat /conf/c; wc -l </conf/large", "6 500000");
    watch.signal(Signal::SIGINT);
    assert!(watch.ends().unwrap().success());
}

#[test]
fn edits_outlast_restarts_and_boots_and_end_with_their_undoing() {
    let project = project("");
    let user = &project.0;
    edit(user, "echo 1 | tee conf kept");
    define(
        user,
        &["web: command: sh -c 'cat /conf >/dev/shm/loaded; exec sleep 999', volumes: [./conf:/conf:ro, ./kept:/kept]"],
    );
    let mut watch = watch(user, &[]);
    edit(user, "echo 2 | tee conf kept");
    sees(user, "web", "cat /conf /kept /dev/shm/loaded", "2 2 1");
    // These commands know nothing of the host's files.
    user.gets("stop shop-web");
    user.gets("start shop-web");
    hears(&watch, "has started without earlier edits");
    sees(user, "web", "cat /conf /kept /dev/shm/loaded", "2 2 2");

    says(user, "web", "echo own >>/kept");
    edit(user, "echo 3 | tee conf kept");
    hears(&watch, "./kept is not carried in");
    sees(user, "web", "cat /conf /kept", "3 2 own");
    watch.signal(Signal::SIGINT);
    watch.ends().unwrap();
    // The image has this version, but the service does not.
    edit(user, "echo 2 | tee conf kept");
    user.gets("compose up -d");
    assert_eq!(says(user, "web", "cat /conf"), "2");

    // The same for a service that is stopped meanwhile.
    edit(user, "echo 4 >conf; sleep 0.2");
    let mut again = self::watch(user, &["--no-up"]);
    again.signal(Signal::SIGINT);
    again.ends().unwrap();
    user.gets("compose stop");
    edit(user, "echo 2 >conf");
    user.gets("compose up -d");
    assert_eq!(says(user, "web", "cat /conf"), "2");
}

#[test]
fn a_writable_folder_gets_what_only_the_user_has_changed() {
    let project = project("");
    let user = &project.0;
    define(user, &["app: volumes: [./data:/data]"]);
    edit(user, "mkdir data; cd data; echo 1 | tee mine both deleted disguised open gone");
    user.gets("compose up -d");
    let script =
        "cd /data; echo own >>both; rm deleted; chown 7 mine; echo 9 >x; touch -r disguised x; cp -p x disguised";
    says(user, "app", script);
    user.gets("compose exec -d app sh -c | exec sleep 999 >>/data/open");
    sees(user, "app", "ls -l /proc/*/fd | grep -c /data/open", "1");
    edit(user, "cd data; rm gone; mkdir new; echo 2 | tee mine both deleted disguised open new/file .mine.swp");

    let plan = user.gets("compose up -d --dry-run").0;
    assert!(plan.contains("it gets ./data/mine, ./data/new, ./data/new/file"), "{plan}");
    assert_eq!(says(user, "app", "cat /data/mine"), "1");
    let said = user.gets("compose up -d").1;
    assert!(said.contains("./data/both, ./data/deleted, ./data/disguised, because the services have"), "{said}");
    assert!(said.contains("./data/open, because a service is writing"), "{said}");
    let state = "cd /data; stat -c %u mine; cat mine new/file both disguised open gone; ls -A | wc -l";
    assert_eq!(says(user, "app", state), "7 2 2 1 own 9 1 1 7");

    // Without a VM. A copy with new times is no edit, and `cp` settles a conflict.
    user.gets("compose cp data/both app:/data");
    user.gets("compose down");
    edit(user, "cp -r data copy; rm -r data; mv copy data; echo 3 | tee data/mine data/both");
    define(
        user,
        &[
            "app: command: sh -c 'cat /data/mine /data/both /data/open >/dev/shm/read; exec sleep 999', volumes: [./data:/data]",
        ],
    );
    user.gets("compose up -d");
    sees(user, "app", "cat /dev/shm/read", "3 3 2");
    assert!(!user.gets("vms").0.contains("-edits-"));

    let watch = watch(user, &["--no-up"]);
    edit(user, "echo 4 >data/mine; chmod +x data/mine");
    sees(user, "app", "test -x /data/mine && cat /data/mine", "4");
    says(user, "app", "echo own >/data/mine");
    edit(user, "echo 5 >data/mine");
    hears(&watch, "./data/mine, because the services have");
    assert_eq!(says(user, "app", "cat /data/mine"), "own");
}

#[test]
fn a_rollback_undoes_the_edits_that_came_with_the_update() {
    let project = project("");
    let user = &project.0;
    for version in ["1", "2"] {
        user.write("config/version", version);
        define(user, &[&format!("app: volumes: [./config:/config], environment: [VERSION={version}]")]);
        user.gets("compose up -d");
    }
    assert_eq!(says(user, "app", "echo $VERSION; cat /config/version"), "2 2");
    user.gets("compose rollback");
    assert_eq!(says(user, "app", "echo $VERSION; cat /config/version"), "1 1");
}

#[test]
fn a_stale_database_is_never_mixed_into_a_live_one() {
    let project = project("");
    let user = &project.0;
    define(user, &["db: volumes: [./pg:/pg, ./app:/app, ./other:/other]"]);
    edit(
        user,
        "mkdir -p pg/base app other; echo 1 | tee pg/PG_VERSION pg/base/1 pg/pg_hba.conf app/app.conf app/index
         printf 'SQLite format 3\\0one' >app/store; printf '1\\0' | tee other/log other/table",
    );
    user.gets("compose up -d");
    edit(user, "echo 2 >pg/pg_hba.conf");
    user.gets("compose restart");
    assert_eq!(says(user, "db", "cat /pg/pg_hba.conf; echo own >>/other/log"), "2");

    // Docker has run them again, and the files have come back from a backup with old times.
    edit(
        user,
        "echo 3 | tee pg/base/1 pg/base/2 pg/pg_hba.conf app/app.conf app/index app/store-wal
         printf 'SQLite format 3\\0two' >app/store; printf '3\\0' | tee other/log other/table
         find pg app other -exec touch -d 2001-01-01 {} +",
    );
    let said = user.gets("compose up -d").1;
    assert!(said.contains("./pg/base/1, ./pg/base/2, because another copy of a database"), "{said}");
    let state =
        "cat /pg/base/* /pg/pg_hba.conf /app/app.conf /app/index; ls /app; tail -c3 /app/store; head -c1 /other/table";
    assert_eq!(says(user, "db", state), "1 2 3 1 app.conf index store one1");
}

#[test]
fn develop_syncs_and_restarts_and_only_watch_refuses_its_mistakes() {
    let project = project("");
    let user = &project.0;
    edit(user, "mkdir -p src/cache static; echo 1 | tee src/a.py src/b.py static/page static/notes app.ini");
    define(user, &["web: develop: {watch: [{action: sync+exec, path: src, target: /x}, {action: sync, paht: src}]}"]);
    user.gets("compose config");
    user.is_refused("compose watch", "`sync+exec` is not supported");
    user.is_refused("compose watch", "did you mean `path`?");
    user.is_refused("compose watch --prune", "--prune is not supported");

    let triggers = "{action: sync, path: ./src, target: /app/src, ignore: [cache/]},
        {action: sync, path: static, target: /www, include: 'p*', initial_sync: true},
        {action: sync+restart, path: app.ini, target: /etc/app.ini}";
    let command = "sh -c 'cat /etc/app.ini >/dev/shm/loaded; exec sleep 999'";
    define(user, &[&format!("web: user: app, command: {command}, develop: {{watch: [{triggers}]}}")]);
    let _watch = watch(user, &["--quiet"]);
    assert_eq!(says(user, "web", "ls /www; test -e /app || stat -c %U /www/page"), "page app");
    edit(user, "mkdir src/.git src/lib; echo 2 | tee src/a.py src/cache/x src/.git/HEAD src/lib/c.py");
    sees(user, "web", "cd /app/src; find . -type f | sort", "./a.py ./lib/c.py");
    says(user, "web", "touch /app/src/lib/c.pyc");
    edit(user, "rm -r src/lib; echo 2 >app.ini");
    sees(user, "web", "cat /dev/shm/loaded /app/src/a.py; ls /app/src", "2 2 a.py");
}

#[test]
fn traefik_reloads_its_file_provider() {
    let project = project("");
    let user = &project.0;
    let program = fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/target/conda/traefik/bin/traefik")).unwrap();
    let traefik = Layer::default().file("bin/traefik", program).of_host("/lib64/ld-linux-x86-64.so.2".as_ref()).gzip();
    user.registry.push("traefik:3", &Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(traefik));
    let route = |path: &str| format!("http: {{routers: {{ping: {{rule: 'Path(`{path}`)', service: ping@internal}}}}}}");
    user.write("dynamic/routes.yml", route("/old"));
    let options = "--ping.manualrouting --providers.file.directory=/dynamic --global.checknewversion=false";
    let keys = format!("command: traefik {options}, volumes: [./dynamic:/dynamic:ro]");
    define(user, &[&format!("proxy: image: 'traefik:3', mem_limit: 512m, network_mode: none, {keys}")]);
    let _watch = watch(user, &[]);
    sees(user, "proxy", "wget -qO- 127.0.0.1/old", "OK");
    user.write("dynamic/routes.yml", route("/new"));
    sees(user, "proxy", "wget -qO- 127.0.0.1/new", "OK");
    edit(user, "sed -i s/new/renamed/ dynamic/routes.yml");
    sees(user, "proxy", "wget -qO- 127.0.0.1/renamed", "OK");
}
