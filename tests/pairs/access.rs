//! Tests that other users of a host can read the status of its VMs, and nothing else; not their secrets either.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Output;

use lockstep_testbed::keys;
use lockstep_testbed::process::{Process, lockstep, lockstep_at, program};
use lockstep_testbed::store::Store;
use nix::unistd::{Uid, setfsuid};
use support::linux::busybox_image;
use support::{eventually, web};

use crate::agent_cluster::Cluster;

const STRANGER: u32 = 61_234;

/// A user with a copy of the program, who is neither root nor the owner of a VM.
struct Stranger(tempfile::TempDir);

impl Stranger {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        std::fs::set_permissions(home.path(), PermissionsExt::from_mode(0o755)).unwrap();
        std::fs::copy(program(), home.path().join("lockstep")).unwrap();
        Stranger(home)
    }

    fn keys(&self) -> PathBuf {
        self.0.path().join("keys.pem")
    }

    fn gets_keys(&self) {
        keys::provide().unwrap();
        std::fs::copy(lockstep_transport::settings().keys.unwrap(), self.keys()).unwrap();
        chown(self.keys(), Some(STRANGER), None).unwrap();
    }

    fn runs(&self, words: &str) -> Output {
        let mut command = lockstep_at(&self.0.path().join("lockstep"), words.split(' '));
        command.env("LOCKSTEP_KEYS", self.keys()).current_dir("/").uid(STRANGER).gid(STRANGER);
        Process::start(words, command, None).unwrap().output().unwrap()
    }

    #[track_caller]
    fn does(&self, words: &str) -> String {
        let output = self.runs(words);
        assert!(output.status.success(), "{words}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    fn is_refused(&self, words: &str, why: &str) {
        let output = self.runs(words);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(why), "{words}: {output:?}");
    }
}

/// Runs `what` in a thread whose sockets are the stranger's.
fn as_stranger<T: Send>(what: impl FnOnce() -> T + Send) -> T {
    let run = || {
        setfsuid(Uid::from_raw(STRANGER));
        what()
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

#[test]
fn another_user_reads_the_status_and_needs_keys_for_more() {
    // The servers need keys to check those of a client.
    keys::provide().unwrap();
    let (cluster, stranger) = (Cluster::of(&["alpha", "beta"], 64), Stranger::new());
    cluster.does("protect vm --guest idle --memory 32 --timeout 2000");
    cluster.protected("vm", None);
    let side = cluster.sees("its primary", |view| view.vms["vm"].runner().cloned());
    let (console, arbiter) = (&side.control, format!("--arbiter {}", cluster.agents.arbiter()));
    for words in [format!("status {console}"), format!("status vm {arbiter}"), format!("vms {arbiter}")] {
        assert!(stranger.does(&words).contains("vm"), "{words}");
    }
    stranger.does(&format!("events vm {arbiter}"));
    for command in ["console", "pause", "reset", "switch", "stop"] {
        stranger.is_refused(&format!("{command} {console}"), "permission denied for user 61234");
    }
    stranger.is_refused(&format!("forward {console} 0:80"), "permission denied for user 61234");
    stranger.is_refused(&format!("exec {console} true"), "permission denied for user 61234");
    stranger.is_refused(&format!("protect other --guest idle --memory 16 {arbiter}"), "not authorized");
    assert!(!stranger.does(&format!("vms --json {arbiter}")).contains("heartbeat_ms"), "it reads the specification");
    as_stranger(|| {
        let mut backup = TcpStream::connect(&side.channel).unwrap();
        backup.write_all(b"a standby's greeting").unwrap();
        assert!(!matches!(backup.read(&mut [0]), Ok(1)));
    });
    eventually("the primary refuses a standby", || {
        cluster.agents.logs().contains("port for standbys: permission").then_some(())
    });

    stranger.gets_keys();
    assert!(stranger.does(&format!("vms --json {arbiter}")).contains("heartbeat_ms"));
    stranger.does(&format!("pause vm {arbiter}"));
}

#[test]
fn the_page_changes_nothing_for_another_user_unless_that_is_trusted() {
    let stranger = Stranger::new();
    // A VM without a backup cannot be switched by anybody.
    for (trusts, status) in [(1, 403), (STRANGER, 409)] {
        let words = format!("run --detached --name vm --guest idle --http 127.0.0.1:0 --trust-user {trusts}");
        let vm = Process::lockstep("vm", None, words.split(' ')).unwrap();
        let (site, console) = (web::site(&vm), vm.address("console").unwrap());
        eventually("the guest runs", || stranger.does(&format!("status {console}")).contains("running").then_some(()));
        assert_eq!(stranger.runs(&format!("resume {console}")).status.success(), trusts == STRANGER);
        stranger.is_refused("status vm", "you run no VM of that name here");
        as_stranger(|| web::get(&site, "/metrics"));
        assert_eq!(as_stranger(|| web::ask(&site, "POST /api/vms/vm/switch", "")).0, status);
    }
}

#[test]
fn another_user_finds_a_crashed_guests_last_lines_nowhere() {
    let (mut cluster, files, stranger) = (Cluster::of(&[], 400), tempfile::tempdir().unwrap(), Stranger::new());
    cluster.agents.boot("alpha", None, "--capacity 400 --http 127.0.0.1:0").unwrap();
    cluster.lists("alpha");
    let image = busybox_image(files.path(), "image", &[("crash", "echo s3cret$((6 * 7)); exit 1")]);
    let (secret, program) = ("s3cret42", format!("--root {image} --memory 300 -- sh /crash"));
    // In the arbiter's tree, this name is that of nodes which everybody may read.
    let vm = "reservations";
    cluster.does(&format!("protect {vm} --backups 0 --no-wait {program}"));
    cluster.last_event(vm, "crashed");
    let site = web::site(cluster.agents.agent("alpha"));
    for path in ["/api/cluster", &format!("/api/vms/{vm}/events")] {
        eventually("root sees them", || web::get(&site, path).contains(secret).then_some(()));
        let shown = as_stranger(|| web::get(&site, path));
        assert!(shown.contains("ended with code 1") && !shown.contains(secret), "{path}: {shown}");
    }
    for words in ["vms --json", &format!("events {vm}")] {
        assert!(cluster.does(words).contains(secret), "{words}");
        let shown = stranger.does(&format!("{words} --arbiter {}", cluster.agents.arbiter()));
        assert!(shown.contains("ended with code 1") && !shown.contains(secret), "{words}: {shown}");
        assert!(!shown.contains("heartbeat_ms"), "it reads the specification");
    }

    let by_hand = files.path().display();
    let words = format!("primary --start-alone --arbiter {by_hand} --outcome {by_hand}/outcome {program}");
    let words = words.replace("primary", "primary --name vm --control 127.0.0.1:0 --channel 127.0.0.1:0");
    Process::lockstep("primary", None, words.split(' ')).unwrap().output().unwrap();
    for (directory, kinds) in
        [(cluster.agents.data("alpha"), [".log", ".side"]), (files.path().into(), ["outcome", "events"])]
    {
        let found = std::process::Command::new("grep").args(["-rl", secret]).arg(directory).output().unwrap();
        let found = String::from_utf8(found.stdout).unwrap();
        assert!(kinds.iter().all(|kind| found.contains(kind)), "{found}");
        for file in found.lines() {
            assert_eq!(std::fs::metadata(file).unwrap().permissions().mode() & 0o007, 0, "{file}");
        }
    }
}

#[test]
fn another_user_reaches_no_volume() {
    let store = Store::start(None, tempfile::tempdir().unwrap(), "1M").unwrap();
    let node = &store.nodes[0];
    let reads = |user: u32| {
        let mut command = std::process::Command::new("qemu-img");
        command.args(["info", &store.nbd(0)]).current_dir("/").uid(user).output().unwrap().status.success()
    };
    eventually("root reads it", || reads(0).then_some(()));
    assert!(!reads(STRANGER));
    as_stranger(|| {
        let mut client = TcpStream::connect((node.address.as_str(), 7720)).unwrap();
        client.write_all(b"a client's greeting").unwrap();
        node.process
            .hears("a refusal", |line| line.contains("permission denied for user 61234").then_some(()))
            .unwrap();
    });
    assert_eq!(node.data.metadata().unwrap().permissions().mode() & 0o077, 0);
}

#[test]
fn a_secret_of_the_environment_reaches_the_guest_and_is_shown_nowhere() {
    let (mut cluster, files) = (Cluster::of(&["alpha"], 400), tempfile::tempdir().unwrap());
    // Other tests' processes are searched too.
    let secret = format!("s3cret{}", std::process::id());
    let image = busybox_image(files.path(), "image", &[]);
    let program = format!("--root {image} --memory 300 --env PASSWORD=\"\\é={secret} -- busybox sleep 1000");
    let start = |words: String| {
        let mut command = lockstep(words.split(' '));
        command.env("LOCKSTEP_ARBITER", cluster.agents.arbiter());
        Process::start("command", command, None).unwrap()
    };
    let alone = start(format!("run --detached --http 127.0.0.1:0 {program}"));
    // It waits for a second host.
    let protect = start(format!("protect vm --timeout 2000 {program}"));
    cluster.sees("its primary", |view| view.vms.get("vm")?.replicas.first().map(drop));
    let mut shown = vec![web::get(&web::site(&alone), "/api/cluster")];
    for process in std::fs::read_dir("/proc").unwrap().flatten() {
        shown.push(String::from_utf8_lossy(&std::fs::read(process.path().join("cmdline")).unwrap_or_default()).into());
    }
    assert_eq!(shown.iter().filter(|line| line.contains(&image) && line.contains("PASSWORD=***")).count(), 2);
    for replica in cluster.agents.replicas("alpha") {
        shown.push(String::from_utf8_lossy(&std::fs::read(format!("/proc/{replica}/environ")).unwrap()).into());
    }

    cluster.agents.boot("beta", None, "--capacity 400 --http 127.0.0.1:0").unwrap();
    cluster.protected("vm", None);
    let protected = protect.output().unwrap();
    shown.extend([protected.stdout, protected.stderr].map(|said| String::from_utf8(said).unwrap()));
    assert!(cluster.does("exec vm busybox env").contains(&format!("PASSWORD=\"\\é={secret}\n")));
    shown.push(cluster.does(&format!("protect vm --env NEXT={secret}")));
    for words in ["vms", "vms --json", "hosts --json", "status vm", "status vm --json", "events vm --json"] {
        shown.push(cluster.does(words));
    }
    let site = web::site(cluster.agents.agent("beta"));
    eventually("the page has the change", || web::get(&site, "/api/cluster").contains("NEXT=").then_some(()));
    shown.extend(["/", "/metrics", "/api/cluster", "/api/vms/vm/events"].map(|path| web::get(&site, path)));
    shown.extend(alone.said().into_iter().chain([cluster.agents.logs()]));
    shown.retain(|text| text.contains(&secret));
    assert!(shown.is_empty(), "{shown:#?}");
}
