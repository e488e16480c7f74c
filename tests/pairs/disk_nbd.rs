//! Tests that a guest on a disk of an NBD server survives the loss of its hosts, and that of the server for a while.
//! The example in `docs/reference/disks.md` runs.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering::SeqCst};

use support::console::reports;
use support::disk_pair::{DiskPair, Disks, image};
use support::pair::Setup;
use support::{eventually, lockstep_path, seed};
use tempfile::TempDir;

/// An image in a directory, and a server for it that is killed at the end.
struct Export {
    command: Vec<String>,
    port: u16,
    server: Option<Child>,
}

/// A port that stays free while its server is down: the kernel gives only higher ones to other sockets.
fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(21_000);
    let mut ports = std::iter::repeat_with(|| NEXT.fetch_add(1, SeqCst));
    ports.find(|port| TcpStream::connect(("127.0.0.1", *port)).is_err()).expect("a port")
}

impl Export {
    /// `command` has the words `PORT` and `IMAGE`.
    fn start(command: &str, directory: &TempDir) -> Self {
        let file = directory.path().join("0.img");
        image(&file);
        let port = free_port();
        let words = command.split(' ').map(|word| match word {
            "PORT" => port.to_string(),
            "IMAGE" => file.display().to_string(),
            word => word.into(),
        });
        let mut export = Export { command: words.collect(), port, server: None };
        export.returns();
        export
    }

    /// Starts the server if it has ended, as a service manager does.
    fn returns(&mut self) {
        if self.server.as_mut().is_some_and(|server| server.try_wait().expect("its state").is_none()) {
            return;
        }
        let mut command = Command::new(&self.command[0]);
        self.server = Some(command.args(&self.command[1..]).stdin(Stdio::null()).spawn().expect("the server starts"));
        eventually("the server accepts connections", || TcpStream::connect(("127.0.0.1", self.port)).ok());
    }

    fn fails(&mut self) {
        if let Some(mut server) = self.server.take() {
            server.kill().and_then(|()| server.wait()).expect("the server ends");
        }
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        self.fails();
    }
}

/// Runs the disk stress test on the export, with a backup. Also returns the settings of further backups.
fn pair_on(export: &Export, directory: TempDir) -> (DiskPair, String) {
    let stamp = format!(",stamp={}", directory.path().join("stamp").display());
    let guest = Setup::of(&format!("disk operations=0 report=50 size=8388608 overlap=1 depth=32 seed={}", seed()));
    let uri = format!("nbd://127.0.0.1:{}/", export.port).into();
    let mut pair = DiskPair::start_on(uri, directory, None, Disks::Shared, &guest, &stamp);
    pair.joins(None, &stamp);
    pair.goes_on(100);
    (pair, stamp)
}

fn directory() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory")
}

#[test]
fn a_guest_on_nbdkit_waits_for_its_server_and_survives_its_hosts() {
    let directory = directory();
    let mut export = Export::start("nbdkit --foreground --ipaddr=127.0.0.1 --port PORT file IMAGE", &directory);
    let (mut pair, stamp) = pair_on(&export, directory);
    export.fails();
    let trouble = reports(pair.live(), "what its disk waits for", |status| status.disk.as_ref()?.trouble.clone());
    assert!(trouble.contains(&format!("waiting for nbd://127.0.0.1:{}/", export.port)), "{trouble}");
    export.returns();
    pair.goes_on(100);
    for _ in 0..2 {
        pair.kills_live();
        // nbdkit 1.32 fails an assertion at times when a client dies that waits for replies.
        export.returns();
        pair.goes_on(100);
        pair.joins(None, &stamp);
    }
    pair.stops();
}

#[test]
fn a_primary_that_slept_changes_nothing_on_qemu_nbd() {
    let directory = directory();
    let command = "qemu-nbd --shared=0 --persistent --format=raw --bind=127.0.0.1 --port PORT IMAGE";
    let export = Export::start(command, &directory);
    let (mut pair, stamp) = pair_on(&export, directory);
    pair.stops_live_for_a_while();
    pair.goes_on(100);
    pair.joins(None, &stamp);
    pair.kills_live();
    pair.goes_on(100);
    pair.stops();
}

#[test]
fn the_example_in_the_documentation_runs() {
    let document = include_str!("../../docs/reference/disks.md");
    let example = document.split("```").find(|block| block.contains("nbdkit file")).expect("an example");
    let port = free_port();
    let script = example
        .replace("sh\n", "set -e; PATH=$PATH:/usr/sbin\n")
        .replace("nbdkit", &format!("nbdkit --port {port} --pidfile pid"))
        .replace("127.0.0.1", &format!("127.0.0.1:{port}"));
    let directory = directory();
    let bin = Path::new(lockstep_path()).parent().expect("a directory");
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap_or_default());
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{script}\nkill $(cat pid)")]).current_dir(&directory).env("PATH", path);
    let output = shell.stdin(Stdio::null()).output().expect("a shell");
    assert!(output.status.success() && output.stdout.starts_with(b"kept"), "{script}: {output:?}");
}
