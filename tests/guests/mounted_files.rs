//! Tests the single files of the host that Compose's services may write to.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use crate::containers::User;
use crate::pods::{define, project, says};

/// The first command in `said` that begins with these words, without the program's name.
fn advice(said: &str, start: &str) -> String {
    let at = said.find(&format!("lockstep {start}")).unwrap_or_else(|| panic!("{said}"));
    said[at..].split(['`', '\n']).next().unwrap().trim_start_matches("lockstep ").into()
}

fn read(user: &User, path: &str) -> String {
    fs::read_to_string(user.home.path().join(path)).unwrap()
}

#[test]
fn the_services_writes_are_kept_and_the_users_edits_arrive() {
    let project = project("");
    let user = &project.0;
    define(user, &["app: volumes: [./db:/var/db, ./conf:/v/conf, v:/v]"]);
    user.write("db", "seed\n");
    user.write("conf", "one\n");
    assert!(!user.gets("compose up -d").1.contains("warning"));
    // As in Docker, a mount point can be neither removed nor replaced.
    let script = "echo row >>/var/db; sync; echo >/var/new; (rm /var/db; mv /var/new /var/db; mv /var/db /var/x) 2>&1 | grep -c busy";
    assert_eq!(says(user, "app", script), "3");
    assert_eq!(user.gets("compose up -d"), ("shop-app: nothing changes\n".into(), String::new()));

    user.write("conf", "two\n");
    fs::set_permissions(user.home.path().join("db"), Permissions::from_mode(0o600)).unwrap();
    assert!(!user.gets("compose up -d").1.contains("warning"));
    assert_eq!(
        says(user, "app", "cat /var/db /v/conf; stat -c %a /var/db; echo late >>/var/db; sync"),
        "seed row two 600"
    );
    user.gets("compose down --volumes");
    assert_eq!(user.gets("compose run app cat /var/db").0, "seed\nrow\nlate\n");
    user.gets("compose up -d");

    user.write("db", "mine\n");
    let said = user.gets("compose up -d").1;
    assert!(said.contains("`app` has changed its own, so it keeps that"), "{said}");
    assert_eq!(says(user, "app", "cat /var/db"), "seed row late");
    user.gets("compose stop");
    user.gets(&advice(&said, "compose cp ./db"));
    assert!(!user.gets("compose up -d").1.contains("warning"));
    assert_eq!(says(user, "app", "cat /var/db"), "mine");
}

#[test]
fn a_file_is_in_backups_and_rollbacks() {
    let project = project("");
    let user = &project.0;
    define(user, &["app: volumes: [./db:/db, ./conf:/conf]"]);
    user.write("db", "");
    user.write("conf", "one\n");
    user.gets("compose up -d");
    says(user, "app", "echo saved >/db; sync");
    user.gets("compose backup saved");
    user.write("conf", "two\n");
    user.gets("compose restart");
    assert_eq!(says(user, "app", "echo later >>/db; cat /db /conf"), "saved later two");
    user.gets("compose rollback");
    assert_eq!(says(user, "app", "cat /db /conf; echo lost >/db"), "saved one");
    user.gets("compose down");
    user.gets("compose restore --replace saved");
    user.gets("compose up -d");
    assert_eq!(says(user, "app", "cat /db /conf"), "saved two");
}

#[test]
fn a_journal_stays_only_with_the_state_of_the_file_that_it_was_written_for() {
    let project = project("");
    let user = &project.0;
    define(user, &["app: volumes: [./db:/db, v:/v]", "other: volumes: [v:/v]"]);
    user.write("db", "seed\n");
    user.gets("compose up -d");
    says(user, "app", "echo commit >/db-wal");
    user.write("db", "mine\n");
    user.gets("compose restart app");
    assert_eq!(says(user, "app", "cat /db*"), "seed commit", "the service's change is in its journal");

    says(user, "app", "echo row >>/db");
    for command in ["restart app", "stop", "start", "kill", "up -d"] {
        user.gets(&format!("compose {command}"));
    }
    assert_eq!(says(user, "app", "cat /db*; sync"), "seed row commit");

    define(user, &["app: volumes: [./db:/db, v:/v]", "other: volumes: [v:/v], environment: [A=1]"]);
    user.gets("compose up -d");
    says(user, "app", "echo later >>/db; echo next >/db-wal");
    user.gets("compose rollback");
    assert_eq!(says(user, "app", "cat /db*; echo last >/db-wal"), "seed row", "the file is older than the journal");

    user.gets("compose stop app");
    user.gets("compose cp ./db app:/db");
    user.gets("compose start app");
    assert_eq!(says(user, "app", "cat /db*"), "mine");
}

#[test]
fn services_share_a_file_only_in_one_vm_and_never_start_on_a_stale_copy() {
    let project = project("");
    let user = &project.0;
    user.write("site/db", "seed\n");
    user.write("conf", "one\n");
    let (app, other) = ("app: volumes: [./site/db:/db, ./conf:/conf, v:/v]", "other: volumes: [./conf:/conf]");
    define(user, &[app, "reader: volumes: ['./site/db:/r:ro', v:/v]", other]);
    let (printed, said) = user.gets("compose up -d");
    assert!(printed.contains("shop-other: created") && said.contains("will not see what `app` writes"), "{said}");
    says(user, "app", "echo row >>/db");
    assert_eq!(says(user, "reader", "(echo >/r) 2>/dev/null || cat /r"), "seed row");

    define(user, &[app, "other: volumes: [./site/db:/db]"]);
    user.is_refused("compose up -d --remove-orphans", "give them the same `x-lockstep.vm`");
    define(user, &["app: volumes: [./site:/site]"]);
    user.is_refused("compose up -d --remove-orphans", "the copy of ./site would hide them");
    define(user, &[app]);
    fs::remove_file(user.home.path().join("site/db")).unwrap();
    user.is_refused("compose up -d", "./site/db is no file here");
    user.gets("compose cp app:/db ./site/db");
    assert_eq!(read(user, "site/db"), "seed\nrow\n");
    user.gets("compose up -d --remove-orphans");

    // Another checkout has an older file, and the service has not written since it has got the newer one.
    user.write("second/compose.yaml", read(user, "compose.yaml"));
    user.write("second/conf", "one\n");
    user.write("second/site/db", "seed\n");
    let stale = File::open(user.home.path().join("second/site/db")).unwrap();
    stale.set_modified(SystemTime::now() - Duration::from_secs(3600)).unwrap();
    user.is_refused("compose -f second/compose.yaml up -d --replace-files", "./site/db is older here");
    says(user, "app", "echo newer >>/db; sync");
    user.gets("compose down");
    user.is_refused("compose -p renamed up -d", "with the earlier files of `shop`");
    assert!(user.gets("compose -f second/compose.yaml up -d --replace-files").1.contains("so it keeps that"));
    assert_eq!(says(user, "app", "cat /db"), "seed row newer");
}

#[test]
fn a_guest_of_release_0_8_runs_on_and_then_keeps_what_it_has_written() {
    let project = project("");
    let user = &project.0;
    for (name, commands) in [("a", &["up -d --force-recreate"][..]), ("b", &["down", "up -d"])] {
        user.write(name, "seed\n");
        // As release 0.8 has created it.
        define(user, &[&format!("app: volumes: ['./{name}:/db:ro']")]);
        user.gets("compose up -d");
        user.gets("update shop-app --writable-file=/db");
        define(user, &[&format!("app: volumes: ['./{name}:/db']")]);
        says(user, "app", "echo row >>/db; echo commit >/db-wal");
        let (printed, said) = user.gets("compose up -d");
        assert!(printed == "shop-app: nothing changes\n" && said.contains("files in memory"), "{printed}{said}");

        commands.iter().for_each(|command| _ = user.gets(&format!("compose {command}")));
        assert_eq!(says(user, "app", "cat /db /db-wal; echo more >>/db; sync"), "seed row commit", "{commands:?}");
        assert_eq!(user.gets("compose up -d"), ("shop-app: nothing changes\n".into(), String::new()));
        user.gets("compose restart");
        assert_eq!(says(user, "app", "cat /db*"), "seed row more commit");
    }
}
