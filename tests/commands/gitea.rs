//! Follows `docs/recipes/gitea.md`, and lets each host die under pushes. Its image has conda-forge's Gitea and
//! this host's Git.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use support::computers::Computers;
use support::registry::{Image, Layer, Registry};
use tempfile::TempDir;

use crate::guides::{HOSTS, Site};
use crate::visitors::while_host_is_lost;

const START: &str = r"#!/bin/sh -e
mkdir -p custom/conf
[ -e custom/conf/app.ini ] || printf '[database]\nDB_TYPE=sqlite3\n[security]\nINSTALL_LOCK=true\n' >custom/conf/app.ini
exec gitea web
";

const WAIT_UNTIL_HEALTHY: &str = "until curl -fs localhost:8080/api/healthz; do sleep 1; done";

fn image() -> Image {
    let download = tempfile::tempdir().unwrap();
    let prefix = download.path().join("conda");
    let create = "create --yes --quiet --no-deps --override-channels --channel conda-forge gitea --prefix";
    let status = Command::new("micromamba").args(create.split(' ')).arg(&prefix).status();
    assert!(status.expect("micromamba is installed").success());
    let layer = Layer::default().file("usr/bin/gitea", fs::read(prefix.join("bin/gitea")).unwrap());
    let libraries = ["libresolv.so.2", "libdl.so.2", "libpthread.so.0"];
    let layer =
        libraries.iter().fold(layer, |layer, name| layer.of_host(&Path::new("/lib/x86_64-linux-gnu").join(name)));
    let layer = layer.programs(&["/usr/bin/git", "/usr/bin/bash", "/usr/bin/env"]);
    let layer = layer.file("usr/bin/start", START).directory("data", 0o755, 1000);
    let environment = ["PATH=/usr/bin:/bin", "GITEA_WORK_DIR=/data"];
    let config = json!({ "Cmd": ["start"], "Env": environment, "User": "app", "WorkingDir": "/data" });
    Image::busybox(config).with(layer.gzip())
}

/// A user with a repository, in the network of the computer `you`. No command is repeated.
struct User {
    name: &'static str,
    network: File,
    home: TempDir,
}

impl User {
    fn sign_up(computers: &Computers, name: &'static str) -> Self {
        let network = computers.within("you", || File::open("/proc/thread-self/ns/net")).unwrap();
        let user = User { name, network, home: tempfile::tempdir().unwrap() };
        user.run(
            "curl -fsS localhost:8080/user/sign_up -d user_name=$USER -d email=$EMAIL -d password=long-secret \
                 -d retype=long-secret
             curl -fsS $SITE/api/v1/user/repos -d name=notes
             git config --global user.name $USER
             git init --initial-branch main notes",
        );
        user
    }

    /// Runs a script that must succeed, and returns its output.
    fn run(&self, script: &str) -> String {
        let (name, mut command) = (self.name, Command::new("nsenter"));
        command.arg(format!("--net=/proc/{}/fd/{}", std::process::id(), self.network.as_raw_fd()));
        command.args(["timeout", "900", "sh", "-ec", script]).current_dir(&self.home).env_clear();
        command.env("PATH", "/usr/bin:/bin").env("HOME", self.home.path()).env("USER", name);
        command.env("EMAIL", format!("{name}@example.org"));
        let output = command.env("SITE", format!("http://{name}:long-secret@localhost:8080")).output().unwrap();
        assert!(output.status.success(), "{name}$ {script}\n{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Pushes a new commit, and returns its ID. Each gets a branch of its own: on a common one, the next push would
    /// bring back a lost commit.
    fn push(&mut self, _name: &str) -> String {
        self.run(
            "cd notes; n=$(ls | wc -l); seq -f \"$USER $n %g\" 20000 >$n; git add $n; git commit -qm $n
             git push -q $SITE/$USER/notes HEAD:refs/heads/push-$n; git rev-parse HEAD",
        )
    }

    /// The commits of the branches. Checks the server's repository and a clone, and compares with Gitea's database.
    fn branches(&self, computers: &Computers) -> Vec<String> {
        let repository = format!("data/gitea-repositories/{}/notes.git", self.name);
        let fsck = "fsck --full --strict --no-progress";
        assert_eq!(computers.run("you", &format!("lockstep exec git git -C {repository} {fsck}")), "");
        let clone = format!("rm -rf clone; git clone -q --mirror $SITE/$USER/notes clone; git -C clone {fsck} 2>&1");
        assert_eq!(self.run(&clone), "");
        let branches = self.run("git -C clone for-each-ref --format '%(objectname)'");
        let head =
            self.run("curl -fsS -o /dev/null -w '%{header_json}' $SITE/api/v1/repos/$USER/notes/branches?limit=1");
        let head: Value = serde_json::from_str(&head).unwrap();
        assert_eq!(head["x-total-count"][0], branches.lines().count().to_string());
        branches.lines().map(str::to_owned).collect()
    }
}

#[test]
#[ignore = "downloads Gitea: scripts/campaign gitea"]
fn no_push_fails_or_is_lost_while_each_host_is_lost_in_turn() {
    let registry = Registry::start();
    registry.push("gitea/gitea:1", &image());
    let mut computers = Computers::cluster(&[&HOSTS[..], &["you"]].concat(), 3);
    computers.reach_registry("host-a", &registry);
    let mut site = Site::of(computers);
    site.follows("recipes/gitea");
    let computers = site.computers;
    computers.run("you", "setsid --fork lockstep forward git 8080:3000 </dev/null >/mnt/forward.log 2>&1");
    computers.run("you", WAIT_UNTIL_HEALTHY);
    let mut users = ["ann", "bob"].map(|name| (name, User::sign_up(&computers, name)));

    let mut pushed = Vec::new();
    for host in HOSTS {
        pushed.extend(while_host_is_lost(&computers, host, &mut users, User::push));
        computers.run(host, "true");
    }
    pushed.sort_unstable();
    let check = || {
        let mut stored = Vec::from_iter(users.iter().flat_map(|(_, user)| user.branches(&computers)));
        stored.sort_unstable();
        assert_eq!(stored, pushed);
    };
    check();
    let logs = computers.run("you", "lockstep logs git");
    assert_eq!(logs.matches("Starting Gitea on PID").count(), 1, "{logs}");

    // So far, the guest's cache may have answered in place of the volume.
    computers.run("you", "lockstep restart git");
    computers.run("you", WAIT_UNTIL_HEALTHY);
    check();
    println!("{} pushes through three lost hosts: none failed or was lost, and `git fsck` is clean", pushed.len());
}
