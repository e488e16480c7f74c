//! Restores a member from an earlier image of its disk. While the majority is intact, it catches up. It forms none with
//! a member that has missed the last changes. If that one has been away since the image and cannot know, the third member
//! keeps those changes, and stops.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_ensemble::tree::acl;
use lockstep_ensemble::wire::jute::Write;
use lockstep_ensemble::wire::request::op;
use lockstep_ensemble::wire::stat::write_acl;
use lockstep_kernels::random::Random;
use seeds::seeds;
use tokio::time::{sleep, timeout};

use super::disk::Disk;
use super::member::{MEMBERS, Running, member_with_clock, name};
use super::sessions::{ask_for, receive, send};

/// An error in an implementation, which the checks must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    Nothing,
    /// A member only counts its starts.
    CountsStarts,
    /// A member forgets at a restart which entries were committed.
    ForgetsCommitted,
    /// A member forgets at a restart how far the others were.
    ForgetsPositions,
}

/// The promise that a schedule has broken.
type Outcome = Result<(), &'static str>;

struct Ensemble {
    sim: turmoil::Sim<'static>,
    random: Random,
    disks: [Disk; MEMBERS as usize],
    running: Running,
    /// The nodes whose creation was acknowledged.
    created: BTreeSet<String>,
    clients: usize,
}

impl Ensemble {
    fn new(seed: u64, bug: Bug) -> Self {
        super::print_log();
        let mut sim = turmoil::Builder::new()
            .rng_seed(seed)
            .simulation_duration(Duration::from_secs(600))
            .tick_duration(Duration::from_millis(2))
            .max_message_latency(Duration::from_millis(4))
            .build();
        let (disks, running): ([Disk; _], Running) = Default::default();
        for (id, disk) in (1..).zip(&disks) {
            let (disk, running) = (disk.clone(), running.clone());
            let random = Arc::new(Mutex::new(Random::new(seed ^ u64::from(id) << 40)));
            let has_clock = bug != Bug::CountsStarts;
            sim.host(name(id), move || member_with_clock(id, disk.clone(), random.clone(), running.clone(), has_clock));
        }
        Ensemble { sim, random: Random::new(seed), disks, running, created: BTreeSet::new(), clients: 0 }
    }

    fn disk(&self, id: u32) -> &Disk {
        &self.disks[id as usize - 1]
    }

    fn crash(&mut self, ids: &[u32]) {
        for id in ids {
            self.disks[*id as usize - 1].crash(&mut self.random);
            self.sim.crash(name(*id));
        }
    }

    fn start(&mut self, ids: &[u32]) {
        ids.iter().for_each(|id| self.sim.bounce(name(*id)));
    }

    /// Runs until `work` has ended.
    fn run<T: 'static>(&mut self, work: impl Future<Output = T> + 'static) -> T {
        let (result, done) = std::sync::mpsc::channel();
        self.clients += 1;
        self.sim.client(format!("c{}", self.clients), async move {
            result.send(work.await).expect("a receiver");
            Ok(())
        });
        self.sim.run().unwrap();
        done.recv().unwrap()
    }

    fn pause(&mut self, ms: u64) {
        self.run(async move { sleep(Duration::from_millis(ms)).await });
    }

    /// Creates a node through this member.
    fn create(&mut self, id: u32) -> Outcome {
        let path = format!("/n{}", self.clients);
        let mut frame = Vec::new();
        frame.int(1);
        frame.int(op::CREATE);
        frame.string(&path);
        frame.buffer(&[]);
        write_acl(&acl::OPEN, &mut frame);
        frame.int(0);
        let attempt = async move || {
            let mut stream = ask_for(id, &(0, vec![0; 16]), 60_000).await?;
            receive(&mut stream).await?;
            send(&mut stream, &frame).await?;
            receive(&mut stream).await
        };
        let create = async move {
            while attempt().await.is_err() {
                sleep(Duration::from_millis(50)).await;
            }
        };
        self.run(async { timeout(Duration::from_secs(6), create).await }).map_err(|_| "a member serves nobody")?;
        self.created.insert(path);
        Ok(())
    }

    fn leader(&self) -> u32 {
        *self.running.lock().unwrap().iter().find(|(_, core)| core.leads().is_some()).expect("a leader").0
    }

    fn nodes(&self, id: u32) -> BTreeSet<String> {
        let core = self.running.lock().unwrap()[&id].clone();
        let state = core.replica.state();
        state.tree.contents().map(|(path, _)| path.to_owned()).filter(|path| path.starts_with("/n")).collect()
    }

    /// Checks that each member takes changes, and has exactly the nodes that were created.
    fn ends_well(mut self) -> Outcome {
        (1..=MEMBERS).try_for_each(|id| self.create(id))?;
        self.pause(300);
        (1..=MEMBERS).all(|id| self.nodes(id) == self.created).then_some(()).ok_or("the members differ")
    }
}

/// A member that has the role which the seed chooses, and the two others.
fn roles(ensemble: &Ensemble, seed: u64) -> [u32; 3] {
    let first = ensemble.leader() + (seed % 2) as u32;
    [0, 1, 2].map(|step| (first + step - 1) % MEMBERS + 1)
}

fn beside_an_intact_majority(seed: u64, bug: Bug) -> Outcome {
    let mut ensemble = Ensemble::new(seed, bug);
    ensemble.create(1)?;
    let [old, others @ ..] = roles(&ensemble, seed);
    let image = ensemble.disk(old).image();
    ensemble.create(old)?;
    if seed % 2 == 1 {
        ensemble.crash(&[old]);
        ensemble.start(&[old]);
        ensemble.create(old)?;
    }
    // Otherwise one of the others may be behind.
    ensemble.pause(100);
    let stopped = if seed % 4 < 2 { vec![old, others[0], others[1]] } else { vec![old] };
    ensemble.crash(&stopped);
    ensemble.disk(old).restore(&image);
    ensemble.start(&stopped);
    ensemble.create(old)?;
    ensemble.ends_well()
}

/// Changes the tree so that every member that runs stores how far all are now.
fn spread_positions(ensemble: &mut Ensemble, through: u32) -> Outcome {
    ensemble.create(through)?;
    ensemble.pause(1200);
    ensemble.create(through)?;
    ensemble.pause(100);
    Ok(())
}

fn beside_a_lagging_member(seed: u64, bug: Bug) -> Outcome {
    let mut ensemble = Ensemble::new(seed, bug);
    ensemble.create(1)?;
    let [old, current, behind] = roles(&ensemble, seed);
    let image = ensemble.disk(old).image();
    spread_positions(&mut ensemble, old)?;
    ensemble.crash(&[behind]);
    ensemble.create(old)?;
    ensemble.crash(&[old, current]);

    // Without the image, these two are a majority.
    if seed % 4 < 2 {
        ensemble.start(&[old, behind]);
        ensemble.create(behind)?;
        ensemble.start(&[current]);
        return ensemble.ends_well();
    }
    ensemble.disk(old).restore(&image);
    if bug == Bug::ForgetsPositions {
        ensemble.disk(behind).remove_fact("positions");
    }
    ensemble.start(&[old, behind]);
    ensemble.pause(2000);
    if [old, behind].iter().any(|id| ensemble.running.lock().unwrap()[id].leads().is_some()) {
        return Err("the old member is part of a majority");
    }
    ensemble.start(&[current]);
    spread_positions(&mut ensemble, old)?;
    // It counts again.
    ensemble.crash(&[current]);
    ensemble.create(old)?;
    ensemble.start(&[current]);
    ensemble.ends_well()
}

/// The images of a whole cluster are never of one moment.
fn with_most_members(seed: u64) -> Outcome {
    let mut ensemble = Ensemble::new(seed, Bug::Nothing);
    ensemble.create(1)?;
    let images = [1, 2].map(|id| ensemble.disk(id).image());
    spread_positions(&mut ensemble, 3)?;
    ensemble.crash(&[1, 2, 3]);
    (1..).zip(&images).for_each(|(id, image)| ensemble.disk(id).restore(image));
    ensemble.start(&[1, 2, 3]);
    ensemble.ends_well()
}

fn in_the_worst_order(seed: u64, bug: Bug) -> Outcome {
    let mut ensemble = Ensemble::new(seed, bug);
    ensemble.create(1)?;
    let [old, current, behind] = roles(&ensemble, seed);
    ensemble.crash(&[behind]);
    ensemble.create(old)?;
    let (image, before) = (ensemble.disk(old).image(), ensemble.created.clone());
    ensemble.create(old)?;
    // The old member forgets these terms.
    for _ in 0..seed / 2 % 3 {
        ensemble.crash(&[old, current]);
        ensemble.start(&[old, current]);
        ensemble.create(old)?;
    }
    ensemble.pause(1000);
    ensemble.create(old)?;
    ensemble.crash(&[old, current]);
    ensemble.disk(old).restore(&image);
    ensemble.start(&[old, behind]);
    ensemble.created = before;
    (0..1 + seed % 3 * 3).try_for_each(|_| ensemble.create(behind))?;

    if bug == Bug::ForgetsCommitted {
        ensemble.disk(current).remove_fact("committed");
    }
    ensemble.start(&[current]);
    ensemble.pause(1500);
    if ensemble.running.lock().unwrap().contains_key(&current) {
        return Err("the only member with the lost changes goes on");
    }
    // An operator gives them up.
    ensemble.crash(&[current]);
    ensemble.disk(current).wipe();
    ensemble.start(&[current]);
    ensemble.ends_well()
}

#[test]
fn an_old_member_catches_up_with_an_intact_majority() {
    for seed in seeds!(4) {
        assert_eq!(beside_an_intact_majority(seed, Bug::Nothing), Ok(()), "seed {seed}");
    }
    assert_eq!(beside_an_intact_majority(1, Bug::CountsStarts), Err("a member serves nobody"));
}

#[test]
fn an_old_member_forms_no_majority_with_one_that_lags() {
    for seed in seeds!(4) {
        assert_eq!(beside_a_lagging_member(seed, Bug::Nothing), Ok(()), "seed {seed}");
    }
    assert_eq!(beside_a_lagging_member(2, Bug::ForgetsPositions), Err("the old member is part of a majority"));
}

#[test]
fn old_members_count_when_all_are_there() {
    for seed in seeds!(2) {
        assert_eq!(with_most_members(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_member_keeps_the_changes_that_an_old_one_and_one_that_was_behind_have_lost() {
    // In the first two, the old member leads in the term that it has forgotten, and is then elected again.
    for seed in [21, 26].into_iter().chain(seeds!(8)) {
        assert_eq!(in_the_worst_order(seed, Bug::Nothing), Ok(()), "seed {seed}");
    }
    assert_eq!(in_the_worst_order(0, Bug::ForgetsCommitted), Err("the only member with the lost changes goes on"));
}
