//! Tests that `image prune` removes superseded images, but none that is needed.

use std::fs::{self, File};

use lockstep_testbed::process::Process;
use serde_json::json;
use support::eventually;
use support::registry::{Image, Layer};

use crate::compose::Project;
use crate::containers::User;

fn version(number: u32) -> Image {
    let config = json!({ "Env": ["PATH=/bin"], "Cmd": ["sleep", "1000"] });
    Image::busybox(config).with(Layer::default().file("version", number.to_string()).gzip())
}

/// Moves the tag, and returns the name of its new image by digest.
fn pull(user: &User, number: u32) -> String {
    user.registry.push("app:1", &version(number));
    user.gets("image pull app:1").0.trim().replace(":1 ", "@")
}

fn start(user: &User, words: &str) -> Process {
    let mut command = user.registry.lockstep(user.home.path(), &Vec::from_iter(words.split(' ')));
    command.current_dir(&user.home);
    Process::start(words, command, None).unwrap()
}

/// Checks the beginnings of all lines about images.
#[track_caller]
fn prunes(user: &User, options: &str, expected: &[String]) {
    let (printed, said) = user.gets(format!("image prune {options}").trim());
    assert!(expected.iter().all(|line| printed.lines().any(|found| found.starts_with(line))), "{printed}");
    assert_eq!(printed.lines().count(), expected.len() + 1, "{printed}");
    assert_eq!(said.contains("your own recordings"), printed.contains("remove"), "{said}");
}

#[test]
fn a_running_vm_and_its_recordings_keep_their_image() {
    let user = User::with("app:1", &version(1));
    let first = pull(&user, 1);
    let name = format!("prune-{}", std::process::id());
    let mut vm = start(&user, &format!("run --name {name} -m 300 --network none --keep-last 5s app:1"));
    vm.hears("that it runs", |line| line.contains("attached").then_some(())).unwrap();
    let [second, _] = [2, 3].map(|number| pull(&user, number));
    let running = format!("kept {first} for a running process");
    prunes(&user, "--dry-run", &[running.clone(), format!("would remove {second}")]);
    user.is_refused("image prune --arbiter ./not/there", "cannot tell which images the cluster needs");
    prunes(&user, "", &[running, format!("removed {second}")]);

    eventually("a recording", || user.run(&format!("save {name}"), &[]).status.success().then_some(()));
    vm.kill();
    prunes(&user, "", &[format!("kept {first} for a recording")]);
    fs::remove_dir_all(user.home.path().join(".local/state/lockstep/recordings")).unwrap();

    // A pull holds this lock while its files have no record.
    let store = user.home.path().join(".cache/lockstep/images/pulled");
    let (lock, partial) = (File::open(store.join("lock")).unwrap(), store.join("blobs/sha256-0.partial"));
    lock.lock_shared().unwrap();
    fs::write(&partial, "layer").unwrap();
    let prune = start(&user, "image prune");
    let waits = |line: &str| line.contains("->") && line.contains(&format!(" {} ", prune.pid()));
    eventually("it waits", || fs::read_to_string("/proc/locks").unwrap().lines().any(waits).then_some(()));
    assert!(partial.exists());
    drop(lock);
    prune.succeeds().unwrap();
    assert!(!partial.exists());
    assert_eq!(fs::read_dir(store.join("roots")).unwrap().count(), 1);
    assert_eq!(user.gets("run --pull never -m 300 --network none app:1 cat /version").0, "3");
}

#[test]
fn the_log_of_a_lost_vm_keeps_its_image() {
    let user = User::with("app:1", &version(1));
    let (first, arbiter) = (pull(&user, 1), format!("--arbiter {}", user.home.path().display()));
    let _node = start(&user, &format!("store {arbiter} --id 1 --data node --listen 127.0.0.1:0 --nbd 127.0.0.1:0"));
    let succeeds = |words: &str| Some(user.run(&format!("{words} {arbiter}"), &[])).filter(|it| it.status.success());
    eventually("the node is listed", || succeeds("volume create v --size 1M --chain 1"));
    let options = "--name vm --channel 127.0.0.1:0 --control 127.0.0.1:0 -m 300 --network none --log-quorum 1/1";
    let mut vm = start(&user, &format!("primary {arbiter} {options} --start-alone app:1"));
    eventually("a snapshot", || succeeds("history vm --json").filter(|output| !output.stdout.is_empty()));
    vm.kill();
    pull(&user, 2);
    prunes(&user, &arbiter, &[format!("kept {first} for the log of `vm`")]);
    succeeds("history vm --delete").unwrap();
    prunes(&user, &arbiter, &[format!("removed {first}")]);
}

#[test]
fn a_stopped_service_keeps_its_image_and_that_of_its_rollback() {
    let project = Project(User::with("app:1", &version(1)));
    let user = &project.0;
    // With a file of the host, the VM's root image is not the pulled one.
    let service = "{ image: 'app:1', stop_grace_period: 0s, volumes: ['./compose.yaml:/file:ro'] }";
    user.write("compose.yaml", format!("{{ name: shop, services: {{ web: {service} }} }}"));
    let [saved, previous, current] = [0, 1, 2].map(|number| {
        let name = pull(user, number);
        user.gets("compose up -d");
        name
    });
    user.gets("compose stop");
    pull(user, 3);
    let lock = user.home.path().join(".local/share/lockstep/compose/host/daemon.lock");
    eventually("the daemon ends", || File::open(&lock).unwrap().try_lock().ok());
    let kept = [(&saved, "the snapshot update-"), (&previous, "a rollback"), (&current, "the VM `shop-web`")];
    prunes(user, "", &kept.map(|(name, user)| format!("kept {name} for {user}")));
    user.gets("compose down");
    prunes(user, "", &[saved, previous, current].map(|name| format!("removed {name}")));
}
