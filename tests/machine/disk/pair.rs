//! A simulated guest on two hosts, without machines and network. The test itself does the work of the vCPU threads,
//! transfers the log and simulates failures.

use std::path::{Path, PathBuf};

use lockstep_hypervisor::execution::Disk;
use lockstep_machine::machine::blocks::{Completions, Outcome, Requests};
use lockstep_machine::machine::snapshot::DiskConfig;
use lockstep_replication::output_gate::{Gated, Protection};

use crate::disk::guest::{Guest, SECTORS};
use crate::disk::host::{self, Host};

#[derive(Clone)]
enum Entry {
    Asked(Requests),
    /// Completions as they are in the log, and as the guest got them.
    Ended(Completions, Completions),
}

struct Backup {
    host: Host,
    /// The number of entries that it has executed.
    executed: usize,
}

pub struct Pair {
    _directory: tempfile::TempDir,
    settings: String,
    separate: bool,
    /// The images of the hosts: the same path for a shared image.
    images: [PathBuf; 2],
    config: DiskConfig,
    generation: u64,
    /// The index of the live host.
    place: usize,
    live: Host,
    backup: Option<Backup>,
    log: Vec<Entry>,
    /// The guest's state after each entry.
    guests: Vec<Guest>,
    acked: usize,
}

impl Pair {
    pub fn new(settings: &str, seed: u64) -> Self {
        println!("{settings} seed {seed}");
        let directory = host::directory();
        let separate = settings.contains("separate");
        let names: [&str; 2] = if separate { ["a.img", "b.img"] } else { ["a.img", "a.img"] };
        let images = names.map(|name| host::image(directory.path(), name, SECTORS));
        let live = Host::open(&images[0], settings).unwrap();
        let config = live.port.config();
        live.port.go_live(1, Protection::Unprotected).unwrap();
        Pair {
            _directory: directory,
            settings: settings.into(),
            separate,
            images,
            config,
            generation: 1,
            place: 0,
            live,
            backup: None,
            log: Vec::new(),
            guests: vec![Guest::new(seed)],
            acked: 0,
        }
    }

    fn guest(&mut self) -> &mut Guest {
        self.guests.last_mut().unwrap()
    }

    pub fn completed(&self) -> u64 {
        self.guests.last().unwrap().completed
    }

    fn ask(&mut self) {
        let mut guest = self.guest().clone();
        let requests = guest.ask();
        self.live.port.submit(self.log.len() as u64, requests.clone());
        self.log.push(Entry::Asked(requests));
        self.guests.push(guest);
    }

    fn hear(&mut self, completions: Completions) {
        let mut logged = completions.clone();
        if self.live.port.backup_reads() {
            for completion in &mut logged {
                if let Outcome::Read(bytes) = &completion.outcome {
                    let check = xxhash_rust::xxh3::xxh3_64(bytes);
                    completion.outcome = Outcome::ReadElsewhere { bytes: bytes.len() as u32, check };
                }
            }
        }
        let mut guest = self.guest().clone();
        guest.hear(&completions);
        self.live.port.completed(self.log.len() as u64, &completions);
        self.log.push(Entry::Ended(logged, completions));
        self.guests.push(guest);
    }

    /// Makes one random step.
    pub fn step(&mut self) {
        match self.guest().random().below(6) {
            0 | 1 if self.guest().in_flight() < 30 => self.ask(),
            2 | 3 => {
                if let Some(completions) = self.live.port.take() {
                    self.hear(completions);
                }
            }
            4 => self.ack(),
            _ => {
                if let Some(backup) = &self.backup {
                    let behind = (self.acked - backup.executed) as u64;
                    let some = self.guest().random().below(behind + 1) as usize;
                    self.replay(some);
                }
            }
        }
    }

    /// The backup receives more of the log.
    fn ack(&mut self) {
        if self.backup.is_some() {
            let more = (self.log.len() - self.acked) as u64;
            self.acked += self.guest().random().below(more + 1) as usize;
            self.live.port.release(self.acked as u64);
        }
    }

    /// The backup executes the next entries.
    fn replay(&mut self, entries: usize) {
        let Some(backup) = &mut self.backup else { return };
        for _ in 0..entries {
            let number = backup.executed as u64;
            match self.log[backup.executed].clone() {
                Entry::Asked(mut requests) => backup.host.port.replayed(number, &mut requests),
                Entry::Ended(mut logged, real) => {
                    backup.host.port.replayed_completed(number, &mut logged).unwrap();
                    assert!(logged == real, "the replayed guest gets what the live one got");
                }
            }
            backup.executed += 1;
        }
        self.live.port.executed(backup.executed as u64);
    }

    /// The live host dies. Entries that the backup has not received are lost.
    pub fn fail_over(&mut self) {
        let lost = (self.log.len() - self.acked) as u64;
        let received = self.acked + self.guest().random().below(lost + 1) as usize;
        self.log.truncate(received);
        self.guests.truncate(received + 1);
        let executed = self.backup.as_ref().expect("a standby").executed;
        let backup = self.backup.take().unwrap();
        // Drop the dead host's port first, to release its lock.
        let dead = std::mem::replace(&mut self.live, backup.host);
        drop(dead);
        let port = self.live.port.clone();
        for (number, entry) in self.log.clone().into_iter().enumerate().skip(executed) {
            match entry {
                Entry::Asked(mut requests) => port.replayed(number as u64, &mut requests),
                Entry::Ended(mut logged, real) => {
                    port.replayed_completed(number as u64, &mut logged).unwrap();
                    assert!(logged == real);
                }
            }
        }
        self.generation += 1;
        self.place = 1 - self.place;
        port.go_live(self.generation, Protection::Unprotected).unwrap();
        self.guest().changed_hands();
    }

    /// The live host takes the other host as its backup while the guest runs.
    pub fn take_backup(&mut self) {
        let host = Host::open(&self.images[1 - self.place], &self.settings).unwrap();
        host.port.configure(&self.config).unwrap();
        assert_eq!(host.needs_copy(), self.separate);
        if self.separate {
            host.port.begin_receiving().unwrap();
            let copy = self.live.port.begin_copy();
            // The guest continues meanwhile.
            for _ in 0..50 {
                self.step();
                if let Some(piece) = copy.next_piece().unwrap() {
                    host.port.receive(&piece).unwrap();
                }
            }
            self.live.port.freeze();
            while let Some(piece) = copy.next_piece().unwrap() {
                host.port.receive(&piece).unwrap();
            }
            assert_eq!(copy.left_bytes(), 0);
            host.port.copied(self.generation).unwrap();
        }
        let entries = self.log.len();
        self.live.port.set_protection(Protection::HeldFrom(entries as u64));
        host.port.resubmit(self.guest().requests_in_flight());
        self.live.port.thaw();
        self.acked = entries;
        self.backup = Some(Backup { host, executed: entries });
    }

    /// The primary hands the machine over to its backup and becomes the new backup.
    pub fn switch(&mut self) {
        self.acked = self.log.len();
        self.live.port.release(self.acked as u64);
        self.live.port.hold();
        self.live.port.quiesce();
        let behind = self.log.len() - self.backup.as_ref().expect("a standby").executed;
        self.replay(behind);
        self.generation += 1;
        self.place = 1 - self.place;
        let backup = self.backup.take().unwrap();
        backup.host.port.go_live(self.generation, Protection::HeldFrom(self.log.len() as u64)).unwrap();
        let old = std::mem::replace(&mut self.live, backup.host);
        old.port.follow(self.generation).unwrap();
        self.backup = Some(Backup { host: old, executed: self.log.len() });
        self.guest().changed_hands();
    }

    /// Completes all requests. The images of both hosts must equal the guest's model.
    pub fn finish(mut self) {
        while self.guest().in_flight() > 0 {
            if self.backup.is_some() {
                self.acked = self.log.len();
                self.live.port.release(self.acked as u64);
                let behind = self.log.len() - self.backup.as_ref().unwrap().executed;
                self.replay(behind);
            }
            let completions = self.live.take();
            self.hear(completions);
        }
        if let Some(backup) = &self.backup {
            let behind = self.log.len() - backup.executed;
            self.replay(behind);
        }
        self.live.port.ended().unwrap();
        let contents = self.guest().contents();
        assert!(std::fs::read(&self.images[self.place]).unwrap() == contents, "the live host's image");
        let config = self.live.port.config();
        drop(self.live);
        let Some(backup) = self.backup else { return };
        assert!(backup.host.port.broken().is_none());
        backup.host.port.ended().unwrap();
        assert!(std::fs::read(&self.images[1 - self.place]).unwrap() == contents, "the standby's image");
        drop(backup);
        // Both images are known to be equal, so a new pair does not copy them.
        let [live, other] = [self.place, 1 - self.place].map(|place| &self.images[place]);
        let again = Host::open(other, &self.settings).unwrap();
        again.port.configure(&config).unwrap();
        assert!(!again.needs_copy());
        drop(again);
        check_opens(live, &self.settings, self.generation);
    }
}

fn check_opens(image: &Path, settings: &str, generation: u64) {
    Host::open(image, settings).unwrap().port.check_generation(Some(generation)).unwrap();
}
