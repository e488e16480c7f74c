//! Runs one VM with a disk on a sequence of hosts: a primary, a backup, and a new backup after each failure. The hosts
//! are on loopback, or on the two hosts of a site if the guest has a network. The output of the disk stress test is
//! read from the live host's console.

use std::path::{Path, PathBuf};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use lockstep::arbiter::Arbiter;
use lockstep::arbiter::register::RegisterFile;
use lockstep::console::status::Status;
use lockstep::testbed::pair::{self, Vm, words};
use lockstep::testbed::process::{Process, lockstep, run};
use lockstep::testbed::site::Site;
use tempfile::TempDir;

use crate::common::Random;
use crate::common::console::{Console, reports, status};
use crate::common::pair::{Setup, needs_kvm, turn};
use crate::common::{PATIENCE, eventually};

/// The size of an image, bytes.
pub const IMAGE: u64 = 16 << 20;

/// The mode of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disks {
    /// A shared image.
    Shared,
    /// A shared image, from which the backup reads by itself.
    SharedBackupReads,
    /// An image for each host.
    Separate,
}

/// All modes.
pub const DISKS: [Disks; 3] = [Disks::Shared, Disks::SharedBackupReads, Disks::Separate];

impl Disks {
    /// The settings of `--disk` after the file.
    pub fn settings(self) -> &'static str {
        match self {
            Disks::Shared => ",mode=shared",
            Disks::SharedBackupReads => ",mode=shared,reads=backup",
            Disks::Separate => ",mode=separate",
        }
    }

    /// Whether each host has its own image.
    pub fn are_two(self) -> bool {
        self == Disks::Separate
    }
}

/// A sparse image.
pub fn image(path: &Path) {
    std::fs::File::create(path).and_then(|file| file.set_len(IMAGE)).expect("a sparse image");
}

/// Lets a random time pass, up to `up_to_ms`, so that a failure comes at any moment.
pub fn moment(random: &mut Random, up_to_ms: u64) {
    std::thread::sleep(Duration::from_micros(random.below(up_to_ms * 1000)));
}

/// An image with an empty ext4 file system.
pub fn volume(path: &Path) {
    image(path);
    run(&format!("/usr/sbin/mke2fs -q -t ext4 {}", path.display())).unwrap();
}

/// A host of the VM.
pub struct Host {
    pub side: Process,
    pub image: PathBuf,
    /// Its index among the VM's hosts.
    number: usize,
}

impl Host {
    pub fn status(&self) -> Option<Status> {
        status(&self.side.control().ok()?, self.side.namespace())
    }

    /// Runs a `lockstep` command for this host.
    #[track_caller]
    pub fn operates(&self, command: &[&str]) {
        let command = lockstep(command.iter().copied().chain([&*self.side.control().unwrap()]));
        Process::start("command", command, self.side.namespace()).and_then(Process::succeeds).unwrap();
    }

    /// Waits until it is in this protocol state. Panics if it ends.
    #[track_caller]
    pub fn waits_for(&self, state: &str) {
        reports(&self.side, state, |status| (status.state.as_str() == state).then_some(()));
    }

    /// Checks that its execution did not diverge, neither from its primary nor from its backups. (A backup whose image
    /// failed leaves with a similar message, which is ignored here.)
    #[track_caller]
    pub fn is_sound(&self) {
        let said = self.side.said();
        for line in said.iter().filter(|line| !line.contains("that succeeded on the primary's")) {
            let lower = line.to_lowercase();
            assert!(!lower.contains("diverge") && !lower.contains("panicked"), "{line}");
        }
    }
}

/// The VM with its current hosts.
pub struct Chain {
    disks: Disks,
    /// The live host.
    pub live: Host,
    pub backup: Option<Host>,
    /// The number of operations of the stress test when it was last read.
    operations: u64,
    images: u64,
    vm: Vm,
    /// The images. They are not in the VM's own directory, because that may be in memory.
    files: TempDir,
    site: Option<Site>,
    _turn: MutexGuard<'static, ()>,
}

impl Chain {
    /// Starts the primary of a VM that runs `guest`. `faults` are added to its `--disk` option, and may be followed by
    /// other options. With a site, the guest has a network.
    #[track_caller]
    pub fn start(site: Option<Site>, disks: Disks, guest: &Setup, faults: &str) -> Chain {
        let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
        let file = files.path().join("0.img");
        if guest.root.is_some() {
            volume(&file)
        } else {
            image(&file)
        }
        Self::start_on(file, files, site, disks, guest, faults)
    }

    /// The same on an image that exists already.
    #[track_caller]
    pub fn start_on(
        file: PathBuf,
        files: TempDir,
        site: Option<Site>,
        disks: Disks,
        guest: &Setup,
        faults: &str,
    ) -> Chain {
        needs_kvm();
        let turn = turn();
        let vm = guest.vm([0, 1].map(|host| match &site {
            Some(site) => pair::Host::of(site, host),
            None => pair::Host::loopback(["a", "b"][host]),
        }));
        let disk = words(&format!("--disk {}{}{faults}", file.display(), disks.settings()));
        let side = vm.primary(&vm.hosts[0], &disk.iter().map(String::as_str).collect::<Vec<_>>()).unwrap();
        side.channel().unwrap();
        let live = Host { side, image: file, number: 0 };
        Chain { disks, live, backup: None, operations: 0, images: 1, vm, files, site, _turn: turn }
    }

    pub fn site(&self) -> &Site {
        self.site.as_ref().expect("a chain with a network")
    }

    /// Boots the guest again from `file` on host a, as an operator would after a power failure. The options confirm
    /// that no other host runs it.
    pub fn boots(&mut self, file: &Path, settings: &str, guest: &Setup) -> Process {
        let disk = format!("{}{}{settings}", file.display(), self.disks.settings());
        self.vm.boots = guest.vm(self.vm.hosts.clone()).boots;
        self.vm.primary(&self.vm.hosts[0], &["--disk", &disk, "--start-alone", "--replace"]).unwrap()
    }

    /// The generation in the arbiter's register.
    pub fn register(&self) -> u64 {
        let register = RegisterFile::open(Path::new(&self.vm.arbiter)).and_then(|file| file.read("vm"));
        register.expect("the register can be read").map_or(0, |claim| claim.generation)
    }

    /// A path in this VM's directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    /// Starts another backup. `file` is its image if each host has one. Does not wait until it has joined.
    #[track_caller]
    pub fn comes(&mut self, file: Option<PathBuf>, faults: &str) {
        let file = match (self.disks.are_two(), file) {
            (false, _) => self.live.image.clone(),
            (true, Some(file)) => file,
            (true, None) => {
                let file = self.file(&format!("{}.img", self.images));
                self.images += 1;
                image(&file);
                file
            }
        };
        let number = 1 - self.live.number;
        let disk = format!("{}{}{faults}", file.display(), self.disks.settings());
        // The copy of the log is in this directory, so it is removed even after SIGKILL.
        let log = self.file("backup.lslog").display().to_string();
        let options = ["--disk", &disk, "--log", &log, "--log-limit", "64"];
        let side = self.vm.backup(&self.vm.hosts[number], &self.live.side.channel().unwrap(), &options).unwrap();
        side.control().unwrap();
        self.backup = Some(Host { side, image: file, number });
    }

    /// Starts another backup and waits until the guest is protected.
    #[track_caller]
    pub fn joins(&mut self, file: Option<PathBuf>, faults: &str) {
        self.comes(file, faults);
        self.live.waits_for("protected");
    }

    /// Kills the live host, and its backup takes over. Returns the dead host's image.
    #[track_caller]
    pub fn kills_live(&mut self) -> PathBuf {
        self.live.side.kill();
        self.live.is_sound();
        let survivor = self.backup.take().expect("a backup");
        survivor.waits_for("unprotected");
        std::mem::replace(&mut self.live, survivor).image
    }

    /// Stops the live host until its backup has taken over and worked for a while, then resumes it. It must end and
    /// report why. Returns its image.
    #[track_caller]
    pub fn stops_live_for_a_while(&mut self) -> PathBuf {
        self.live.side.signal(nix::sys::signal::Signal::SIGSTOP);
        let survivor = self.backup.take().expect("a backup");
        survivor.waits_for("unprotected");
        let mut old = std::mem::replace(&mut self.live, survivor);
        self.goes_on(400);
        old.side.signal(nix::sys::signal::Signal::SIGCONT);
        assert_eq!(old.side.ends().unwrap().code(), Some(1), "{:?}", old.side.said());
        let said = old.side.said();
        assert!(said.iter().any(|line| line.contains("stopped: lost ")), "{said:?}");
        old.is_sound();
        old.image
    }

    /// Kills the backup. Returns its image.
    #[track_caller]
    pub fn kills_backup(&mut self) -> PathBuf {
        let mut dead = self.backup.take().expect("a backup");
        dead.side.kill();
        dead.is_sound();
        self.live.waits_for("unprotected");
        dead.image
    }

    /// Switches the roles.
    #[track_caller]
    pub fn switches(&mut self) {
        self.live.operates(&["switch"]);
        std::mem::swap(&mut self.live, self.backup.as_mut().expect("a backup"));
        self.live.waits_for("protected");
    }

    /// Waits until the stress test has done at least `more` operations since the last check.
    #[track_caller]
    pub fn goes_on(&mut self, more: u64) {
        let console = Console::attach(&[self.live.side.control().unwrap()], self.live.side.namespace());
        let goal = self.operations + more;
        let begun = Instant::now();
        loop {
            let text = console.seen().text();
            let end = text.len().saturating_sub(2000);
            let tail = &text[text.ceil_char_boundary(end)..];
            assert!(!text.contains("WRONG"), "{tail}");
            if let Some(done) = text.lines().filter_map(operations).max().filter(|&done| done >= goal) {
                self.operations = done;
                break;
            }
            if let Some(ended) = self.live.side.ended() {
                panic!("the machine has ended: {ended:?}: {tail}");
            }
            assert!(begun.elapsed() < PATIENCE, "the stress test does not get to {goal} operations: {tail}");
            std::thread::sleep(Duration::from_millis(5));
        }
        self.live.is_sound();
        self.backup.iter().for_each(Host::is_sound);
    }

    /// Kills all hosts at once. Returns their images, the live host's first.
    pub fn power_fails(&mut self) -> Vec<PathBuf> {
        let backup = self.backup.take();
        for side in [Some(&self.live), backup.as_ref()].into_iter().flatten() {
            side.side.signal(nix::sys::signal::Signal::SIGKILL);
        }
        self.live.side.kill();
        let mut images = vec![self.live.image.clone()];
        if let Some(mut dead) = backup {
            dead.side.kill();
            dead.is_sound();
            images.push(dead.image.clone());
        }
        self.live.is_sound();
        images
    }

    /// The number of operations that the stress test has done.
    pub fn operations(&self) -> u64 {
        self.operations
    }

    /// Stops the machine. Both hosts must end normally.
    #[track_caller]
    pub fn stops(&mut self) {
        // On a busy machine, a database takes longer than usual to end.
        self.live.operates(&["stop", "--grace", "100"]);
        let backup = self.backup.as_mut().map(|backup| &mut backup.side);
        for side in [Some(&mut self.live.side), backup].into_iter().flatten() {
            assert!(side.ends().unwrap().success(), "{:?}", side.said());
        }
        self.live.is_sound();
        self.backup.iter().for_each(Host::is_sound);
    }
}

/// The number in `disk: N operations, ok (…)`. `None` for an incomplete line.
pub fn operations(line: &str) -> Option<u64> {
    let (number, rest) = line.trim().strip_prefix("disk: ")?.split_once(" operations, ok (")?;
    number.parse().ok().filter(|_| rest.ends_with(')'))
}

/// The role and the generation in an image's stamp (image metadata).
pub fn stamp(file: &Path) -> (String, u64) {
    let path = format!("{}.lockstep", file.display());
    let text = eventually("the stamp can be read", || std::fs::read_to_string(&path).ok());
    let sealed: serde_json::Value = serde_json::from_str(&text).expect("a stamp is JSON");
    let stamp = &sealed["stamp"];
    (stamp["role"].as_str().expect("a role").into(), stamp["generation"].as_u64().expect("a generation"))
}
