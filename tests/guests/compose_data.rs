//! Tests that a service of Compose gets the right data, and that they can be edited, copied, saved and restored.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::containers::User;
use crate::pods::{define, project, says};

/// A project without a `name`, in a folder of the user's home. Its services only run once.
struct Folder<'a>(&'a User, &'a str);

impl Folder<'_> {
    fn define(&self, service: &str, mount: &str, more: &str) {
        let keys = format!("image: 'busybox:1', mem_limit: 272m, volumes: ['{mount}'], command: 'true'");
        self.0.write(&format!("{}/compose.yaml", self.1), format!("services: {{{service}: {{{keys}}}}}\n{more}"));
    }

    fn command(&self, words: &str) -> String {
        format!("compose -f {}/compose.yaml {words}", self.1)
    }

    /// Adds a word to the data, and returns them.
    #[track_caller]
    fn appends(&self, service: &str, word: &str) -> String {
        let script = format!("echo {word} >>/data/words; echo -n $(cat /data/words)");
        self.0.gets(&self.command(&format!("run {service} sh -c | {script}"))).0
    }

    /// Checks that `up` refuses, and returns the options that it offers.
    #[track_caller]
    fn choices(&self) -> Vec<String> {
        let output = self.0.run(&self.command("up --no-start"), &[]);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains("Nothing was changed"), "{said}");
        said.split("--data-from ").skip(1).map(|rest| rest.split(' ').next().unwrap().to_owned()).collect()
    }

    #[track_caller]
    fn chooses(&self, choice: &str) {
        self.0.gets(&self.command(&format!("up --no-start --data-from {choice}")));
        self.0.gets(&self.command("down"));
    }
}

fn rename(user: &User, from: &str, to: &str) {
    fs::rename(user.home.path().join(from), user.home.path().join(to)).unwrap();
}

#[test]
fn data_follow_a_renamed_folder_a_renamed_directory_and_a_change_to_a_named_volume() {
    let project = project("");
    let user = &project.0;
    user.write("srv/old/data/words", "seed\n");
    Folder(user, "srv/old").define("db", "./data:/data", "");
    Folder(user, "srv/old").appends("db", "first");
    rename(user, "srv/old", "old");
    assert_eq!(Folder(user, "old").appends("db", "moved"), "seed first moved");

    rename(user, "old", "new");
    let folder = Folder(user, "new");
    user.is_refused(&folder.command("run db true"), "stale or foreign");
    folder.chooses(&folder.choices()[0]);
    rename(user, "new/data", "new/state");
    folder.define("db", "./state:/data", "");
    folder.chooses(&folder.choices()[0]);
    folder.define("db", "named:/data", "volumes: {named: {x-lockstep: {from: ./state}}}");
    folder.chooses(&folder.choices()[0]);
    assert_eq!(folder.appends("db", "last"), "seed first moved last");
}

#[test]
fn a_directory_outside_of_the_project_gets_its_volume_or_nothing_changes() {
    let project = project("");
    let user = &project.0;
    let [first, renamed, second] = ["shop/docker", "store/docker", "second/docker"].map(|path| Folder(user, path));
    first.define("db", "../data:/data", "name: shop");
    first.appends("db", "first");
    rename(user, "shop", "store");
    renamed.chooses(&renamed.choices()[0]);
    user.write("second/data/words", "of the first day");
    for mount in ["~/elsewhere/data:/data", "./data:/data", "../data:/data"] {
        second.define("db", mount, "name: shop");
        assert_eq!(second.choices().len(), 2, "{mount}");
    }
    // Only the VM tells that this is the same mount.
    user.gets(&renamed.command("up --no-start"));
    renamed.define("db", "../state:/data", "name: shop");
    assert_eq!(renamed.choices().len(), 2);
    user.gets(&renamed.command("down"));
    second.chooses(&second.choices()[0]);
    assert_eq!(second.appends("db", "second"), "first second");
    // The same checkout, and its directory is still there.
    user.gets(&second.command("up --no-start"));
    second.define("db", "~/elsewhere/data:/data", "name: shop");
    assert_eq!(second.choices().len(), 2);
}

#[test]
fn neither_a_used_name_nor_a_new_clone_brings_old_data_back() {
    let project = project("");
    let user = &project.0;
    let [live, next] = ["live", "next"].map(|path| Folder(user, path));
    for folder in [&next, &live] {
        folder.define("db", "./data:/data", "");
        folder.appends("db", folder.1);
    }
    rename(user, "live", "retired");
    rename(user, "next", "live");
    live.chooses(live.choices().iter().find(|choice| choice.contains("=next_")).unwrap());
    fs::remove_dir_all(user.home.path().join("live")).unwrap();
    live.define("db", "./data:/data", "");
    user.write("live/data/words", "of the first day");
    let (printed, said) = user.gets(&live.command("run db cat /data/words"));
    assert!(printed == "next\n" && said.contains("has changed") && !said.contains("cp -a"), "{printed}{said}");

    let seeded = Folder(user, "seeded");
    seeded.define("app", "named:/data", "volumes: {named: {x-lockstep: {from: ./seed, size: 16M}}}");
    user.write("seeded/seed/words", "seed\n");
    seeded.appends("app", "more");
    rename(user, "seeded", "renamed");
    assert_eq!(Folder(user, "renamed").choices(), ["./seed=seeded_named", "./seed=host"]);
}

#[test]
fn another_project_gets_neither_foreign_data_nor_an_empty_directory() {
    let project = project("");
    let user = &project.0;
    let [wiki, store, reader] = ["wiki/docker", "store/docker", "reader"].map(|path| Folder(user, path));
    wiki.define("db", "./data:/data", "");
    user.write("wiki/docker/data/words", "");
    wiki.appends("db", "wiki");
    store.define("db", "./data:/data", "");
    assert_eq!(store.choices().len(), 2);
    user.is_refused(&store.command("backup saved"), "not this project's");
    store.define("db", "./data:/data", "name: store");
    assert_eq!(store.appends("db", "store"), "store");

    for mount in ["../wiki/docker/data:/data", "../wiki/docker/data:/data:ro", "../wiki:/data"] {
        reader.define("indexer", mount, "");
        assert!(reader.choices().last().unwrap().ends_with("=host"));
    }
    user.is_refused(&reader.command("up --data-from ./typo=host"), "has a volume for ./typo");
    assert_eq!(wiki.appends("db", "again"), "wiki again");
}

#[test]
fn a_restart_carries_edits_in() {
    let project = project("");
    let user = &project.0;
    define(user, &["web: volumes: [./conf:/conf]"]);
    user.write("conf/site", "old");
    user.gets("compose up -d");
    user.write("conf/site", "new");
    let said = user.gets("compose restart").1;
    assert!(!said.contains("warning"), "{said}");
    assert_eq!(says(user, "web", "cat /conf/site"), "new");
}

#[test]
fn up_tells_whether_a_directory_fills_its_volume() {
    let project = project("");
    let user = &project.0;
    user.write("seed/posts", "");
    user.write("ini", "");
    let define = |mounts: &str, from: &str| {
        let keys =
            format!("image: 'busybox:1', mem_limit: 272m, stop_grace_period: 0s, volumes: [./ini:/ini:ro, {mounts}]");
        let volumes = ["old", "new"].map(|name| format!("{name}: {{x-lockstep: {{size: 16M, {from}}}}}")).join(", ");
        let file = format!("{{name: shop, services: {{db: {{{keys}, command: sleep 999}}}}, volumes: {{{volumes}}}}}");
        user.write("compose.yaml", file);
    };
    define("old:/old", "");
    user.gets("compose up -d");
    define("old:/old, new:/new", "from: ./seed");
    // A blank volume is filled too.
    user.gets("volume create shop_new --size 16M --chain 1");
    let said = user.gets("compose up --no-start").1;
    assert!(said.contains("the volume `shop_new` as a copy of ./seed") && !said.contains("is copied"), "{said}");
    assert!(said.contains("./seed is not copied: the volume `shop_old` exists"), "{said}");
    assert!(!user.gets("compose up -d").1.contains("./seed"));
    assert_eq!(says(user, "db", "ls /old /new"), "/new: posts /old:");
    assert_eq!(user.gets("compose up -d").1, "");
    user.write("seed/later", "");
    assert!(!user.gets("compose restart").1.contains("copy"));
}

#[test]
fn only_a_new_service_or_volume_needs_the_paths_that_it_names() {
    let project = project(
        "services:
  db: {<<: *small, command: sleep 999, volumes: ['data:/data']}
  one: {<<: *small, command: sleep 999, volumes: ['shared:/data']}
  two: {<<: *small, command: sleep 999, volumes: ['shared:/data', './site:/site:ro'], env_file: site/env, secrets: [key]}
volumes:
  data: {x-lockstep: {from: ./seed}}
  shared: {x-lockstep: {from: ./seed, size: 16M}}
secrets:
  key: {file: site/key}",
    );
    let (user, home) = (&project.0, project.0.home.path());
    user.write("site/env", "A=1");
    user.write("site/key", "key");
    user.is_refused("compose up -d", "./seed does not exist, and `from` needs it");
    user.write("seed/large", vec![1; 20 << 20]);
    user.is_refused("compose up -d one", "it does not fit into 16.00 MiB");
    fs::remove_file(home.join("seed/large")).unwrap();
    user.write("seed/orders", "a mark of the seed");
    user.gets("compose up -d");
    let in_images =
        Command::new("grep").args(["-rl", "a mark of the seed", "--include=*.img", "."]).current_dir(home).output();
    assert_eq!(String::from_utf8_lossy(&in_images.unwrap().stdout), "");

    fs::remove_dir_all(home.join("seed")).unwrap();
    assert_eq!(user.gets("compose up -d").0.matches("nothing changes").count(), 2);
    fs::remove_dir_all(home.join("site")).unwrap();
    for service in ["db", "two"] {
        assert_eq!(says(user, service, "cat /data/orders"), "a mark of the seed");
    }
    user.is_refused("compose up -d", "site does not exist");
    for command in ["ps", "logs", "backup saved", "stop", "down --volumes", "restore saved"] {
        user.gets(&format!("compose {command}"));
    }
}

#[test]
fn copies_keep_hard_links_attributes_and_times() {
    let project = project("");
    let (user, home) = (&project.0, project.0.home.path());
    define(user, &["db: volumes: [./data:/data, v:/v]"]);
    user.write("data/one", "text");
    fs::hard_link(home.join("data/one"), home.join("data/two")).unwrap();
    setxattr(home.join("data/one"), "user.tag", b"a\0b", XattrFlags::CREATE).unwrap();
    user.gets("compose up -d");
    user.gets("compose cp -a data db:/v");
    user.gets("compose cp -a db:/v/data copied");
    user.write("data.tar", user.run("compose cp db:/data/. -", &[]).stdout);
    let unpack = "mkdir unpacked; tar --xattrs --xattrs-include='*' --numeric-owner -xpf data.tar -C unpacked";
    assert!(Command::new("sh").args(["-c", unpack]).current_dir(home).status().unwrap().success());
    for copy in ["copied", "unpacked"] {
        let [one, two] = ["one", "two"].map(|name| fs::metadata(home.join(copy).join(name)).unwrap());
        assert_eq!((one.ino(), one.len()), (two.ino(), 4), "{copy}");
        assert_eq!(one.modified().unwrap(), fs::metadata(home.join("data/one")).unwrap().modified().unwrap(), "{copy}");
        let mut value = [0; 3];
        assert_eq!((getxattr(home.join(copy).join("two"), "user.tag", &mut value), &value), (Ok(3), b"a\0b"), "{copy}");
    }
}

#[test]
fn all_volumes_of_a_project_are_saved_and_restored() {
    let project = project("");
    let user = &project.0;
    define(user, &["db: volumes: [./data:/data, v:/v]"]);
    assert!(user.gets("compose config --directories").0.contains("dir-data-"));
    user.gets("compose up -d");
    says(user, "db", "echo saved | tee /data/file /v/file");
    user.gets("compose backup saved");
    user.is_refused("compose backup saved", "exists already");
    says(user, "db", "rm /data/file /v/file; sync");
    user.is_refused("compose restore saved", "--replace");
    user.is_refused("compose restore --replace saved", "down");
    user.gets("compose down");
    rename(user, "saved/shop_v.img", "aside");
    user.is_refused("compose restore --replace saved", "no volume was changed");
    let mut image = fs::read(user.home.path().join("aside")).unwrap();
    user.write("saved/shop_v.img", vec![0; image.len()]);
    user.is_refused("compose restore --replace saved", "checksum is wrong");
    *image.last_mut().unwrap() ^= 1;
    user.write("saved/shop_v.img", &image);
    user.is_refused("compose restore --replace saved", "checksum is wrong");
    // A copy without holes is intact.
    *image.last_mut().unwrap() ^= 1;
    user.write("saved/shop_v.img", &image);
    define(user, &["db: volumes: [./data:/data, v:/v, /later]"]);
    user.gets("compose up --no-start");
    user.gets("compose down");
    let said = user.gets("compose restore --replace saved").1;
    assert!(said.contains("is kept as `shop_v.old") && said.contains("lacks the volume `shop_db_"), "{said}");
    user.gets("compose up -d");
    assert_eq!(says(user, "db", "cat /data/file /v/file"), "saved saved");
}
