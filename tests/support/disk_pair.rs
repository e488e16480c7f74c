//! A [`Pair`] with a disk: keeps track of the live host and of each host's image, and reads the output of the disk's
//! stress test. The hosts are on loopback, or those of a site if the guest has a network.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use lockstep_arbiter::Arbiter;
use lockstep_arbiter::register::RegisterFile;
use lockstep_hypervisor::status::Status;
use lockstep_testbed::pair::{Host, words};
use lockstep_testbed::process::{Process, run};
use lockstep_testbed::site::Site;
use nix::sys::signal::Signal;
use tempfile::TempDir;

use crate::pair::{Pair, Setup};
use crate::{Random, TIMEOUT, eventually, scratch};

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

/// The VM with its current hosts.
pub struct DiskPair {
    pair: Pair,
    disks: Disks,
    /// The side of the live host.
    live: usize,
    /// The image of each host that runs.
    images: [Option<PathBuf>; 2],
    /// The number of operations of the stress test when it was last read.
    operations: u64,
    /// The images. They are not in the VM's own directory, because that may be in memory.
    files: TempDir,
    site: Option<Site>,
}

impl DiskPair {
    /// Starts the primary of a VM that runs `guest`. `faults` are added to its `--disk` option, and may be followed by
    /// other options. With a site, the guest has a network.
    #[track_caller]
    pub fn start(site: Option<Site>, disks: Disks, guest: &Setup, faults: &str) -> DiskPair {
        let files = tempfile::tempdir_in(scratch()).expect("a temporary directory");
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
    ) -> DiskPair {
        let hosts = [0, 1].map(|host| match &site {
            Some(site) => Host::of(site, host),
            None => Host::loopback(["a", "b"][host]),
        });
        let mut pair = Pair::new(hosts, guest);
        // A backup whose own image has failed leaves with this message.
        pair.expected_divergence = Some("that succeeded on the primary's");
        let disk = words(&format!("--disk {}{}{faults}", file.display(), disks.settings()));
        pair.boots_with(0, &disk.iter().map(String::as_str).collect::<Vec<_>>());
        pair.side(0).channel().unwrap();
        DiskPair { pair, disks, live: 0, images: [Some(file), None], operations: 0, files, site }
    }

    pub fn site(&self) -> &Site {
        self.site.as_ref().expect("a pair with a network")
    }

    /// The process on the live host.
    pub fn live(&mut self) -> &mut Process {
        self.pair.side_mut(self.live)
    }

    /// The last process on the other host.
    pub fn backup(&mut self) -> &mut Process {
        self.pair.side_mut(1 - self.live)
    }

    /// The status of the live host.
    pub fn status(&self) -> Option<Status> {
        self.pair.status(self.live)
    }

    /// Waits until the live host is in this state of the protocol.
    #[track_caller]
    pub fn waits_for(&self, state: &str) {
        self.pair.waits_for(self.live, state);
    }

    /// Runs a `lockstep` command for the live host. It must succeed.
    #[track_caller]
    pub fn operates(&self, command: &[&str]) {
        let output = self.pair.lockstep(self.live, &[command, &[self.pair.consoles[self.live].as_str()]].concat());
        assert!(output.status.success(), "{command:?}: {output:?}");
    }

    /// Checks that no host that runs has diverged or panicked.
    #[track_caller]
    pub fn is_sound(&mut self) {
        self.running().into_iter().for_each(|side| self.pair.is_sound(side));
    }

    /// The sides of the hosts that run, the live one first.
    fn running(&self) -> Vec<usize> {
        [self.live, 1 - self.live].into_iter().filter(|&side| self.images[side].is_some()).collect()
    }

    /// Boots the guest again from `file` on host a, as an operator would after a power failure. The options confirm
    /// that no other host runs it.
    pub fn boots(&mut self, file: &Path, settings: &str, guest: &Setup) -> Process {
        let disk = format!("{}{}{settings}", file.display(), self.disks.settings());
        let vm = &mut self.pair.vm;
        vm.boots = guest.vm(vm.hosts.clone()).boots;
        vm.primary(&vm.hosts[0], &["--disk", &disk, "--start-alone", "--replace"]).unwrap()
    }

    /// The generation in the arbiter's register.
    pub fn register(&self) -> u64 {
        let register = RegisterFile::open(Path::new(&self.pair.vm.arbiter)).and_then(|file| file.read("vm"));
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
            (false, _) => self.images[self.live].clone().expect("the live host has an image"),
            (true, Some(file)) => file,
            (true, None) => {
                let file = self.file(&format!("{}.img", self.pair.started));
                image(&file);
                file
            }
        };
        let disk = format!("{}{}{faults}", file.display(), self.disks.settings());
        // The copy of the log is in this directory, so it is removed even after SIGKILL.
        let log = self.file("backup.lslog").display().to_string();
        self.pair.joins_with(1 - self.live, &["--disk", &disk, "--log", &log, "--log-limit", "64"]);
        self.backup().control().unwrap();
        self.images[1 - self.live] = Some(file);
    }

    /// Starts another backup and waits until the guest is protected.
    #[track_caller]
    pub fn joins(&mut self, file: Option<PathBuf>, faults: &str) {
        self.comes(file, faults);
        self.waits_for("protected");
    }

    /// Notes that the backup has ended. Returns its image.
    #[track_caller]
    pub fn backup_is_gone(&mut self) -> PathBuf {
        self.images[1 - self.live].take().expect("a standby")
    }

    /// Waits until the backup has taken over. Returns the image of the host that was live.
    #[track_caller]
    fn fails_over(&mut self) -> PathBuf {
        self.live = 1 - self.live;
        self.waits_for("unprotected");
        self.backup_is_gone()
    }

    /// Kills the live host, and its backup takes over. Returns the dead host's image.
    #[track_caller]
    pub fn kills_live(&mut self) -> PathBuf {
        self.pair.kill(self.live);
        self.fails_over()
    }

    /// Stops the live host until its backup has taken over and worked for a while, then resumes it. It must end and
    /// report why. Returns its image.
    #[track_caller]
    pub fn stops_live_for_a_while(&mut self) -> PathBuf {
        let old = self.live;
        self.pair.signal(old, Signal::SIGSTOP);
        let image = self.fails_over();
        self.goes_on(400);
        self.pair.signal(old, Signal::SIGCONT);
        let (status, said) = (self.pair.side_mut(old).ends().unwrap(), self.pair.side(old).said());
        assert!(status.code() == Some(1) && said.iter().any(|line| line.contains("stopped: lost ")), "{said:?}");
        self.pair.is_sound(old);
        image
    }

    /// Kills the backup. Returns its image.
    #[track_caller]
    pub fn kills_backup(&mut self) -> PathBuf {
        self.pair.kill(1 - self.live);
        self.waits_for("unprotected");
        self.backup_is_gone()
    }

    /// Switches the roles.
    #[track_caller]
    pub fn switches(&mut self) {
        self.operates(&["switch"]);
        self.live = 1 - self.live;
        self.waits_for("protected");
    }

    /// Asks for a switch to a backup that does not answer, and kills that soon after. Returns whether the switch had
    /// begun by then.
    #[track_caller]
    pub fn loses_backup_in_a_switch(&mut self, random: &mut Random) -> bool {
        self.pair.signal(1 - self.live, Signal::SIGSTOP);
        let switch = self.pair.starts(self.live, &["switch", &self.pair.consoles[self.live]]);
        moment(random, 300);
        self.kills_backup();
        let refusal = switch.succeeds().unwrap_err().to_string();
        let had_begun = refusal.contains("the standby was lost before it had taken over");
        assert!(had_begun || refusal.contains("there is no standby that could take over"), "{refusal}");
        had_begun
    }

    /// Waits until the stress test has done at least `more` operations since the last check.
    #[track_caller]
    pub fn goes_on(&mut self, more: u64) {
        let console = self.pair.witness(self.live);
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
            if let Some(ended) = self.live().ended() {
                panic!("the machine has ended: {ended:?}: {tail}");
            }
            assert!(begun.elapsed() < TIMEOUT, "the stress test does not get to {goal} operations: {tail}");
            std::thread::sleep(Duration::from_millis(5));
        }
        self.is_sound();
    }

    /// Kills all hosts at once. Returns their images, the live host's first.
    pub fn power_fails(&mut self) -> Vec<PathBuf> {
        let running = self.running();
        running.iter().for_each(|&side| self.pair.signal(side, Signal::SIGKILL));
        running.iter().for_each(|&side| self.pair.kill(side));
        running.iter().filter_map(|&side| self.images[side].take()).collect()
    }

    /// The number of operations that the stress test has done.
    pub fn operations(&self) -> u64 {
        self.operations
    }

    /// Stops the machine. Both hosts must end normally.
    #[track_caller]
    pub fn stops(&mut self) {
        // On a busy machine, a database takes longer than usual to end.
        self.operates(&["stop", "--grace", "100"]);
        self.ends();
    }

    /// The same while its storage is gone or full. The command fails if the guest had writes that were not stable yet.
    #[track_caller]
    pub fn stops_on_failing_storage(&mut self) {
        let output = self.pair.lockstep(self.live, &["stop", &self.pair.consoles[self.live]]);
        let names_loss = String::from_utf8_lossy(&output.stderr).contains("writes were lost");
        assert_eq!(output.status.success(), !names_loss, "{output:?}");
        self.ends();
    }

    #[track_caller]
    fn ends(&mut self) {
        for side in self.running() {
            let process = self.pair.side_mut(side);
            assert!(process.ends().unwrap().success(), "{:?}", process.said());
        }
        self.is_sound();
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
