//! The files of each release, and commands that run among them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lockstep_kernels::fnv::Fnv1a;
use lockstep_machine::machine::Revision;
use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::Namespace;
use serde_json::Value;
use tempfile::TempDir;

/// A release.
#[derive(Clone, Copy, Debug)]
pub struct Release {
    pub number: &'static str,
    /// The revision of its machine.
    pub revision: Revision,
    /// Whether it had Linux programs, storage nodes and keys.
    pub has_store: bool,
    /// Whether it had Compose, networks, times of output, and increments of snapshots.
    pub has_compose: bool,
}

/// All releases, the oldest first.
pub const RELEASES: [Release; 8] = [
    Release { number: "0.1", revision: Revision::V3, has_store: false, has_compose: false },
    Release { number: "0.2", revision: Revision::V4, has_store: true, has_compose: false },
    Release { number: "0.3", revision: Revision::V5, has_store: true, has_compose: false },
    Release { number: "0.4", revision: Revision::V5, has_store: true, has_compose: true },
    Release { number: "0.5", revision: Revision::V5, has_store: true, has_compose: true },
    Release { number: "0.6", revision: Revision::V6, has_store: true, has_compose: true },
    Release { number: "0.7", revision: Revision::V6, has_store: true, has_compose: true },
    Release { number: "0.8", revision: Revision::V6, has_store: true, has_compose: true },
];

/// The last of them.
pub const NEWEST: Release = RELEASES[RELEASES.len() - 1];

/// The files of the release with this number, and of each later one.
pub fn stored_since(number: &str) -> impl Iterator<Item = Stored> {
    assert!(table().any(|row| row.0 == number), "there is no release {number}");
    RELEASES.into_iter().filter(move |release| release.is_at_least(number)).map(|release| release.unpack(None))
}

/// The numbers and commits of the releases.
fn table() -> impl Iterator<Item = (&'static str, &'static str)> {
    let rows = include_str!("../../packaging/releases.tsv").lines().filter(|row| !row.starts_with('#'));
    rows.filter_map(|row| row.split_once('\t'))
}

/// A path below the root of the project.
pub fn in_project(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

impl Release {
    /// Whether it is the release with this number, or a later one.
    pub fn is_at_least(&self, number: &str) -> bool {
        table().skip_while(|row| row.0 != number).any(|row| row.0 == self.number)
    }

    pub fn archive(&self) -> PathBuf {
        let (_, commit) = table().find(|(number, _)| *number == self.number).expect("the release is listed");
        in_project(&format!("tests/released/{commit}.tar.xz"))
    }

    /// A new copy of its files. Commands run in this network namespace, if any.
    pub fn unpack(self, namespace: Option<Namespace>) -> Stored {
        println!("release {}", self.number);
        let directory = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        tar.args(["--no-same-owner", "-mxJf"]).arg(self.archive()).current_dir(directory.path());
        Process::start("tar", tar, None).unwrap().succeeds().unwrap();
        Stored { release: self, directory, namespace, arbiter: None }
    }
}

/// The files of a release.
pub struct Stored {
    pub release: Release,
    directory: TempDir,
    pub namespace: Option<Namespace>,
    arbiter: Option<PathBuf>,
}

impl Stored {
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// A copy of the files that match these patterns of the shell. That is faster than to unpack all again.
    pub fn copy(&self, patterns: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut copy = Command::new("sh");
        copy.args(["-c", &format!("cp -R {patterns} \"$0\"")]).arg(directory.path()).current_dir(&self.directory);
        Process::start("cp", copy, None).unwrap().succeeds().unwrap();
        Stored { release: self.release, directory, namespace: None, arbiter: None }
    }

    /// Makes one of their directories the arbiter of all commands.
    pub fn with_arbiter(self, name: &str) -> Self {
        Stored { arbiter: Some(self.path(name)), ..self }
    }

    /// Starts `lockstep` in their directory. `@/` in the words stands for that directory.
    pub fn start(&self, words: &str) -> Process {
        println!("lockstep {words}");
        let words = words.replace("@/", &format!("{}/", self.directory.path().display()));
        let mut command = Command::new(process::program());
        command.args(words.split_whitespace()).current_dir(self.directory.path());
        // Not the keys of the test bed or of the user, nor the images that this host knows.
        command.env_clear().env("HOME", self.directory.path()).env("DOCKER_HOST", "unix:///nonexistent");
        command.envs(std::env::var_os("LOCKSTEP_BACKEND").map(|name| ("LOCKSTEP_BACKEND", name)));
        command.envs(self.arbiter.iter().map(|path| ("LOCKSTEP_ARBITER", path)));
        Process::start(&format!("lockstep {words}"), command, self.namespace.as_ref()).unwrap()
    }

    /// Starts a storage node on free ports, and waits until the catalogue has them instead of the stored ones.
    pub fn start_node(&self, data: &str) -> Process {
        let node =
            self.start(&format!("store --listen 127.0.0.1:0 --nbd 127.0.0.1:0 --data {data} --snapshot-every 0"));
        let address = node.address("NBD at").unwrap();
        support::eventually("the catalogue has the node's address", || {
            let files = fs::read_dir(self.arbiter.as_ref().expect("an arbiter").join("store")).unwrap().flatten();
            files.flat_map(|file| fs::read(file.path())).find(|it| String::from_utf8_lossy(it).contains(&address))
        });
        node
    }

    /// The output of a command that must succeed.
    #[track_caller]
    pub fn run(&self, words: &str) -> String {
        self.start(words).succeeds().unwrap()
    }

    /// The output of a command that succeeds as soon as its server is ready.
    #[track_caller]
    pub fn run_when_ready(&self, words: &str) -> String {
        support::eventually(words, || self.start(words).succeeds().inspect_err(|error| println!("{error}")).ok())
    }

    /// The JSON lines that a command prints.
    #[track_caller]
    pub fn json(&self, words: &str) -> Vec<Value> {
        self.run(words).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

/// What the guest `transcript` prints for the last of these lines.
pub fn transcript(lines: &[&str]) -> String {
    let mut sum = Fnv1a::default();
    lines.iter().flat_map(|line| line.bytes().chain(*b"\n")).for_each(|byte| sum.push(byte));
    format!("{}: {} sum={:016x}", lines.len(), lines[lines.len() - 1], sum.value())
}

#[test]
fn no_release_is_forgotten() {
    assert!(table().map(|(number, _)| number).eq(RELEASES.map(|release| release.number)));
    assert!(RELEASES.iter().all(|release| release.archive().exists()));
}
