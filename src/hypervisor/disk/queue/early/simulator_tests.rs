//! Simulates a guest, a primary, a backup and two volumes, with the real queue, gate and search for a prefix. Hosts
//! fail, switch and join, batches break off, and the volumes run full.
//!
//! The power may fail after any record, so each one is checked: the volumes are as an ordinary disk could be after a
//! crash, at a flush that is no older than the newest output. Each rule has an injected bug that must be found.
//! `LOCKSTEP_SEED` repeats one schedule, and `LOCKSTEP_SEEDS` sets the number of schedules.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use lockstep_abi::volumes::SLOT_BYTES;
use lockstep_kernels::random::Random;
use lockstep_machine::machine::blocks::{MAX_REQUEST, Request, SECTOR};
use lockstep_replication::output_gate::{HeldOutputs, OutputGate, Protection};
use seeds::seeds;

use super::*;
use crate::disk::growth::Growing;
use crate::disk::image::{Buffer, Image};
use crate::disk::medium::Medium;
use crate::disk::prefix;
use crate::disk::queue::Job;
use crate::disk::volumes::Volumes;

/// The sectors of each volume.
const SECTORS: u64 = 4;
/// The most requests that the guest has in flight, with its early writes.
const DEPTH: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    /// Outputs do not wait for the disk.
    OutputsPass,
    /// A write reaches the volume before its early completion is acknowledged.
    WriteBeforeAcknowledgement,
    /// The backup forgets a write at its early completion, as release 0.4 would.
    BackupForgets,
    /// A state lacks the early writes.
    StateForgets,
    /// The outputs of a host that was made from a state do not wait for its early writes.
    StateHasNoFlush,
    /// A successor repeats all early writes.
    RepeatsAll,
    /// The writes of a batch reach a volume in another order.
    Unordered,
    /// A change begins before the backup knows that the early writes are stable.
    ChangeOvertakes,
    /// A batch that has failed is not repeated.
    ErrorIsDropped,
    /// Writes complete early on a full volume.
    RoomIsAssumed,
}

#[derive(Clone, Debug)]
enum Entry {
    Request(Request),
    Completions(Completions),
    Output,
}

/// The sectors of a request.
fn sectors(operation: &Operation) -> std::ops::Range<u64> {
    operation.extent().map_or(0..0, |(at, length)| at / SECTOR..(at + length) / SECTOR)
}

/// A sector is filled with its value.
fn value_of(data: &[u8]) -> u64 {
    u64::from_le_bytes(*data.first_chunk().unwrap())
}

/// What the guest knows after some entries.
#[derive(Clone, Default)]
struct Guest {
    next_id: u64,
    in_flight: BTreeMap<u64, Operation>,
    early: BTreeMap<u64, Operation>,
    /// The id and the value of all changes of each sector.
    changes: BTreeMap<u64, Vec<(u64, u64)>>,
    failed: BTreeSet<u64>,
    /// The newest change of each sector that has succeeded.
    done: BTreeMap<u64, u64>,
    /// For each flush: the next id at its time, and `done`.
    flushes: Vec<(u64, BTreeMap<u64, u64>)>,
}

impl Guest {
    fn apply(&mut self, entry: &Entry) -> Result<(), String> {
        match entry {
            Entry::Request(Request { id, operation }) => {
                self.next_id = id + 1;
                self.in_flight.insert(*id, operation.clone());
                let value = if let Operation::Write { data, .. } = operation { value_of(data) } else { 0 };
                if *operation == Operation::Flush {
                    self.flushes.push((*id, self.done.clone()));
                } else if operation.changes() {
                    sectors(operation).for_each(|sector| self.changes.entry(sector).or_default().push((*id, value)));
                }
            }
            Entry::Completions(completions) => completions.iter().try_for_each(|one| self.complete(one))?,
            Entry::Output => {}
        }
        Ok(())
    }

    fn complete(&mut self, completion: &Completion) -> Result<(), String> {
        let id = completion.early_id().unwrap_or(completion.id);
        if self.early.remove(&id).is_some() {
            return if completion.outcome == Outcome::Done { Ok(()) } else { Err(format!("early write {id} fails")) };
        }
        let operation = self.in_flight.remove(&id).ok_or(format!("request {id} completes twice"))?;
        for (index, sector) in sectors(&operation).enumerate() {
            match &completion.outcome {
                Outcome::Read(data) => {
                    let last = self.changes.get(&sector).and_then(|all| all.iter().rfind(|(change, _)| *change < id));
                    let is_undefined = last.is_some_and(|(change, _)| self.failed.contains(change));
                    if !is_undefined && value_of(&data[index * SECTOR as usize..]) != last.map_or(0, |last| last.1) {
                        return Err(format!("read {id} finds other data in sector {sector}"));
                    }
                }
                Outcome::Done => _ = self.done.entry(sector).and_modify(|done| *done = id.max(*done)).or_insert(id),
                Outcome::Failed | Outcome::ReadElsewhere { .. } | Outcome::ReadByReference(_) => {
                    _ = self.failed.insert(id)
                }
            }
        }
        if completion.early_id().is_some() {
            self.early.insert(id, operation);
        }
        Ok(())
    }

    /// Whether an ordinary disk could be left so by a crash after at least so many flushes.
    fn could_find(&self, disk: &BTreeMap<u64, u64>, least_flushes: usize) -> bool {
        (least_flushes..=self.flushes.len()).any(|flushes| {
            let next_flush = self.flushes.get(flushes).map_or(u64::MAX, |(id, _)| *id);
            disk.iter().all(|(sector, found)| {
                let flushed = flushes.checked_sub(1).and_then(|last| self.flushes[last].1.get(sector));
                let mut changes = self.changes.get(sector).into_iter().flatten();
                flushed.is_none() && *found == 0
                    || changes.any(|(id, value)| value == found && Some(id) >= flushed && *id < next_flush)
            })
        })
    }
}

/// The storage nodes.
#[derive(Default)]
struct Nodes {
    sectors: BTreeMap<u64, u64>,
    /// The contents after each record since the last check.
    states: Vec<BTreeMap<u64, u64>>,
    /// The connection fails after so many records.
    fails_after: Option<u64>,
    /// While the disks are full: the writes that their headroom has taken.
    full: Option<usize>,
    is_unordered: bool,
}

impl Nodes {
    fn record(&mut self, at: u64, data: &[u8]) -> io::Result<()> {
        if let Some(left) = &mut self.fails_after {
            *left = left.checked_sub(1).ok_or(io::ErrorKind::BrokenPipe)?;
        }
        self.sectors.extend((at / SECTOR..).zip(data.chunks(SECTOR as usize).map(value_of)));
        self.states.push(self.sectors.clone());
        Ok(())
    }
}

/// The volume that begins at this position of the disk.
struct Volume(Arc<Mutex<Nodes>>, u64);

impl Medium for Volume {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        for (sector, bytes) in ((self.1 + at) / SECTOR..).zip(buffer.chunks_mut(SECTOR as usize)) {
            bytes.copy_from_slice(&self.0.lock().unwrap().sectors[&sector].to_le_bytes().repeat(64));
        }
        Ok(buffer.len())
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        let mut nodes = self.0.lock().unwrap();
        if nodes.full.is_some() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        nodes.record(self.1 + at, bytes).map(|()| bytes.len())
    }

    /// [`World::has_room`] decides.
    fn promises_room(&self) -> bool {
        true
    }

    fn write_in_order(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        let (mut nodes, mut records) = (self.0.lock().unwrap(), prefix::join(writes, 3 * SECTOR as usize));
        if nodes.is_unordered {
            records.reverse();
        }
        records.iter().try_for_each(|(at, data)| nodes.record(self.1 + at, data))?;
        nodes.full.iter_mut().for_each(|taken| *taken += writes.len());
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        self.0.lock().unwrap().record(self.1 + at, &vec![0; length as usize])
    }

    fn zero(&self, at: u64, length: u64) -> io::Result<()> {
        self.punch(at, length)
    }

    fn data_from(&self, _: u64) -> io::Result<Option<(u64, u64)>> {
        Ok(None)
    }
}

impl Growing for Volume {
    fn size_now(&self, _: u64) -> io::Result<u64> {
        Ok(SECTORS * SECTOR)
    }
}

enum Work {
    Job(Job),
    Batch(Batch),
}

struct World {
    bug: Bug,
    random: Random,
    /// Writes have only a few different values, so that a longer prefix may match by chance.
    has_few_values: bool,
    nodes: Arc<Mutex<Nodes>>,
    image: Image,
    buffer: Buffer,
    /// What the last answer of the nodes has promised.
    has_room: bool,
    log: Vec<Entry>,
    acknowledged: usize,
    /// The guest on the primary, and after the acknowledged entries.
    guest: Guest,
    replica: Guest,
    primary: Queue,
    backup: Queue,
    running: Vec<Work>,
    /// Each output with the number of flushes before it: those that wait, and those that a successor would repeat.
    held: HeldOutputs<usize>,
    replayed: Vec<(u64, usize)>,
    /// The flushes before the newest output that has left.
    promised: usize,
    facts: BTreeSet<&'static str>,
}

impl World {
    fn new(seed: u64, bug: Bug) -> Self {
        let all = [0, SLOT_BYTES / SECTOR].into_iter().flat_map(|first| first..first + SECTORS);
        let sectors = all.map(|sector| (sector, 0)).collect();
        let nodes = Arc::new(Mutex::new(Nodes { sectors, is_unordered: bug == Bug::Unordered, ..Nodes::default() }));
        let volume = |at| (String::new(), Box::new(Volume(nodes.clone(), at)) as Box<dyn Growing>);
        let image = Image::new(
            Box::new(Volumes::new([0, SLOT_BYTES].map(volume), &|_| false).unwrap()),
            2 * SLOT_BYTES,
            1,
            false,
        );
        let mut world = World {
            bug,
            random: Random::new(seed),
            has_few_values: seed.is_multiple_of(3),
            nodes,
            image,
            buffer: Buffer::default(),
            has_room: true,
            log: Vec::new(),
            acknowledged: 0,
            guest: Guest::default(),
            replica: Guest::default(),
            primary: Queue::new(Mode::Shared, false, 1),
            backup: Queue::new(Mode::Shared, false, 1),
            running: Vec::new(),
            held: HeldOutputs::default(),
            replayed: Vec::new(),
            promised: 0,
            facts: BTreeSet::new(),
        };
        world.take_over();
        world
    }

    fn nodes(&self) -> MutexGuard<'_, Nodes> {
        self.nodes.lock().unwrap()
    }

    fn append(&mut self, entry: Entry) -> Result<u64, String> {
        self.guest.apply(&entry)?;
        self.log.push(entry);
        Ok(self.log.len() as u64 - 1)
    }

    fn guest_acts(&mut self) -> Result<(), String> {
        let (id, count) = (self.guest.next_id, self.random.range(1, 3));
        let slot = u64::from(self.random.one_in(4)) * SLOT_BYTES / SECTOR;
        let sector = slot + self.random.range(0, SECTORS - count + 1);
        let value = if self.has_few_values { self.random.range(0, 3) } else { self.log.len() as u64 + 1 };
        let operation = match self.random.range(0, 40) {
            0..7 => {
                let entry = self.append(Entry::Output)?;
                self.held.push(entry, self.guest.flushes.len());
                return Ok(());
            }
            _ if self.guest.in_flight.len() + self.guest.early.len() >= DEPTH => return Ok(()),
            7..17 => Operation::Flush,
            17..20 => Operation::Read { sector, bytes: (count * SECTOR) as u32 },
            20 => Operation::WriteZeroes { sector, sectors: count as u32, may_unmap: true },
            _ => Operation::Write { sector, data: value.to_le_bytes().repeat(64 * count as usize) },
        };
        let (place, request) = (self.image.place(&operation), Request { id, operation });
        let entry = self.append(Entry::Request(request.clone()))?;
        self.primary.set_has_room(self.has_room);
        self.primary.push(entry, request, false);
        self.primary.note_place(id, place);
        if let Some(flush) = self.primary.begin_flush(id) {
            self.primary.finish(&flush, Outcome::Done);
        }
        if self.random.one_in(5) { Ok(()) } else { self.complete() }
    }

    fn complete(&mut self) -> Result<(), String> {
        while let Some(completions) = self.primary.take() {
            let is_early = completions[0].early_id().is_some();
            let entry = self.append(Entry::Completions(completions.clone()))?;
            let lies = self.bug == if is_early { Bug::WriteBeforeAcknowledgement } else { Bug::ChangeOvertakes };
            if lies {
                self.primary.note_entry(0);
            }
            self.primary.completed(entry, &completions);
            if completions.iter().any(|completion| completion.outcome == Outcome::Failed) {
                self.facts.insert("the guest finds no space");
            }
        }
        Ok(())
    }

    fn acknowledge(&mut self, entries: usize) -> Result<(), String> {
        for number in self.acknowledged..entries {
            self.replica.apply(&self.log[number])?;
            let entry = number as u64;
            match &self.log[number] {
                Entry::Request(request) => self.backup.push(entry, request.clone(), true),
                Entry::Completions(completions) => {
                    for completion in completions {
                        match completion.early_id() {
                            Some(id) if self.bug == Bug::BackupForgets => self.backup.logged(id, false),
                            Some(id) => self.backup.logged_early(entry, id),
                            None => self.backup.logged(completion.id, completion.outcome == Outcome::Failed),
                        };
                    }
                    self.backup.note_entry(entry);
                }
                Entry::Output => self.replayed.push((entry, self.replica.flushes.len())),
            }
        }
        self.acknowledged = entries;
        self.primary.gate.release(entries as u64);
        self.held.gate.release(entries as u64);
        self.primary.executed(entries as u64);
        Ok(())
    }

    fn begin_work(&mut self) {
        let batch = self.primary.begin_batch(0).map(Work::Batch);
        self.running.extend(batch.or_else(|| self.primary.begin(0).map(Work::Job)));
    }

    /// Carries out one piece of work. With `breaks`, only a part of it is done.
    fn finish_work(&mut self, breaks: bool) {
        if self.running.is_empty() {
            return;
        }
        let work = self.running.remove(self.random.range(0, self.running.len() as u64) as usize);
        let fails_after = breaks.then(|| self.random.range(0, 4));
        self.nodes().fails_after = fails_after;
        self.has_room = self.nodes().full.is_none() || self.bug == Bug::RoomIsAssumed;
        match work {
            Work::Job(job) => match self.image.perform(&job.operation, &mut self.buffer, &|| Ok(())) {
                _ if breaks => self.primary.put_back(&job),
                outcome => _ = self.primary.finish(&job, outcome.unwrap_or(Outcome::Failed)),
            },
            Work::Batch(batch) => {
                let writes = batch.writes();
                let stable = match batch.gated {
                    Some(_) => self.image.write_in_order(&writes, &mut self.buffer, &|| Ok(())).map(|()| writes.len()),
                    None if self.bug == Bug::RepeatsAll => Ok(0),
                    None => self.image.count_stable(&writes, &mut self.buffer),
                };
                if batch.gated.is_none() && stable.as_ref().is_ok_and(|stable| (1..writes.len()).contains(stable)) {
                    self.facts.insert("the volumes have a part of the early writes");
                }
                let is_dropped = self.bug == Bug::ErrorIsDropped;
                self.primary.finish_batch(
                    &batch,
                    if is_dropped { Some(writes.len()) } else { stable.ok().filter(|_| !breaks) },
                );
            }
        }
        self.primary.set_has_room(self.has_room);
    }

    /// The backup takes over at the acknowledged entry, and the old primary is its backup.
    fn take_over(&mut self) {
        self.primary.not_live();
        while !self.running.is_empty() {
            self.finish_work(true);
        }
        std::mem::swap(&mut self.primary, &mut self.backup);
        self.log.truncate(self.acknowledged);
        self.guest = self.replica.clone();
        (self.backup.gate, self.held) = (OutputGate::default(), HeldOutputs::default());
        self.replayed.iter().for_each(|&(entry, flushes)| self.held.push(entry, flushes));
        self.primary.go_live();
        self.primary.set_owns_image(true);
        self.primary.allow_early(true);
        self.primary.gate.go_live(Protection::HeldFrom(0));
    }

    /// A new backup gets the guest's state, as a snapshot does.
    fn join(&mut self) -> Result<(), String> {
        self.acknowledge(self.log.len())?;
        self.backup = Queue::new(Mode::Shared, false, 1);
        self.backup.set_restored();
        let early = if self.bug == Bug::StateForgets { BTreeMap::new() } else { self.guest.early.clone() };
        let all: BTreeMap<_, _> = self.guest.in_flight.iter().chain(&early).collect();
        for (&id, operation) in all {
            self.backup.push(0, Request { id, operation: operation.clone() }, true);
        }
        early.keys().for_each(|id| _ = self.backup.logged_early(0, *id));
        if self.bug != Bug::StateHasNoFlush {
            self.backup.note_flush(0);
        }
        Ok(())
    }

    /// Lets outputs leave, and checks what a power failure would have left since the last call.
    fn check(&mut self) -> Result<(), String> {
        let states = std::mem::take(&mut self.nodes().states);
        if !states.iter().all(|state| self.replica.could_find(state, self.promised)) {
            return Err("the volumes have no prefix of the flushes, or lack one that was reported".into());
        }
        if self.bug != Bug::OutputsPass {
            self.held.gate.set_stable(self.primary.stable_below());
        }
        while let Some((_, flushes)) = self.held.pop(0) {
            self.promised = self.promised.max(flushes);
            if !self.replica.could_find(&self.nodes().sectors, self.promised) {
                return Err("an output has left before the flush that it follows".into());
            }
        }
        match self.nodes().full {
            Some(taken) if taken > DEPTH => Err("the guest is not told of a full volume".into()),
            Some(_) | None => Ok(()),
        }
    }

    fn step(&mut self) -> Result<(), String> {
        match self.random.range(0, 200) {
            0..80 => self.guest_acts()?,
            80..95 => self.complete()?,
            95..120 => {
                let entries = self.random.range(self.acknowledged as u64, self.log.len() as u64 + 1);
                self.acknowledge(entries as usize)?;
            }
            120..155 => self.begin_work(),
            155..186 => self.finish_work(false),
            186..189 => self.finish_work(true),
            189..193 => {
                self.take_over();
                self.check()?;
                self.join()?;
            }
            193..195 => {
                self.acknowledge(self.log.len())?;
                self.take_over();
            }
            195..197 => self.join()?,
            197 => self.primary.allow_early(self.random.one_in(2)),
            _ => {
                let full = self.random.one_in(3).then_some(0);
                self.nodes().full = full;
            }
        }
        self.check()
    }

    fn run(&mut self) -> Result<(), String> {
        (0..600).try_for_each(|_| self.step())?;
        // Without further faults, everything ends.
        for _ in 0..10 * DEPTH {
            self.acknowledge(self.log.len())?;
            self.begin_work();
            self.finish_work(false);
            self.complete()?;
            self.check()?;
        }
        let is_done = self.guest.in_flight.is_empty() && self.guest.early.is_empty() && self.held.is_empty();
        if is_done && !self.backup.has_early_writes() { Ok(()) } else { Err("something waits for ever".into()) }
    }
}

#[test]
fn the_volumes_always_have_a_prefix_with_every_flush_that_an_output_follows() {
    let seeds = seeds!(500);
    let mut facts = BTreeSet::new();
    for seed in seeds {
        let mut world = World::new(seed, Bug::None);
        assert_eq!(world.run(), Ok(()), "seed {seed}");
        if seeds.is_fixed(seed) {
            facts.append(&mut world.facts);
        }
    }
    assert!(facts.len() == 2 || !seeds.has_statistics(), "{facts:?}");
}

#[test]
fn every_injected_bug_is_found() {
    use Bug::*;
    for bug in [
        OutputsPass,
        WriteBeforeAcknowledgement,
        BackupForgets,
        StateForgets,
        StateHasNoFlush,
        RepeatsAll,
        Unordered,
        ChangeOvertakes,
        ErrorIsDropped,
        RoomIsAssumed,
    ] {
        let found = (0..5000).find_map(|seed| Some((seed, World::new(seed, bug).run().err()?)));
        let (seed, what) = found.unwrap_or_else(|| panic!("{bug:?} is not found"));
        println!("{bug:?}, seed {seed}: {what}");
    }
}

#[test]
fn beyond_the_limits_the_guest_waits() {
    for (bytes, most) in [(SECTOR as usize, MAX_EARLY.0), (MAX_REQUEST, MAX_EARLY.1 / MAX_REQUEST)] {
        let queue = &mut World::new(0, Bug::None).primary;
        queue.set_has_room(true);
        queue.gate.protect(Protection::Unprotected);
        let take_all = |queue: &mut Queue| {
            let take = || queue.take().inspect(|completions| _ = queue.completed(1, completions));
            std::iter::from_fn(take).flatten().filter(|completion| completion.early_id().is_some()).count()
        };
        for id in 0..=most as u64 {
            queue.push(0, Request { id, operation: Operation::Write { sector: 0, data: vec![0; bytes] } }, false);
            queue.note_place(id, Place::Stored);
        }
        assert_eq!(take_all(queue), most);
        let batch = queue.begin_batch(0).unwrap();
        queue.finish_batch(&batch, Some(most));
        assert!(queue.has_awaited_completions());
        assert_eq!(take_all(queue), 1);
        let batch = queue.begin_batch(0).unwrap();
        queue.finish_batch(&batch, Some(1));
        assert!(queue.has_done() && !queue.has_awaited_completions(), "nothing waits behind the last write");
    }
}

#[test]
fn the_guest_is_only_as_many_switches_of_volumes_ahead_as_the_disks_make_in_time() {
    let queue = &mut World::new(0, Bug::None).primary;
    queue.set_has_room(true);
    queue.gate.protect(Protection::Unprotected);
    // Two writes to each volume in turn.
    for id in 0..100 {
        let sector = id / 2 % 2 * super::SLOT_BYTES / SECTOR;
        queue.push(0, Request { id, operation: Operation::Write { sector, data: vec![0; SECTOR as usize] } }, false);
        queue.note_place(id, Place::Stored);
    }
    for (volumes, flush_ms) in [(1, 3), (4, 20), (1, 20)] {
        while queue.take().inspect(|completions| _ = queue.completed(1, completions)).is_some() {}
        assert!(queue.waits_for_early_writes());
        let batch = queue.begin_batch(0).unwrap();
        assert_eq!(batch.writes().len(), 2 * volumes);
        queue.note_duration(&batch, std::time::Duration::from_millis(flush_ms * volumes as u64));
        queue.finish_batch(&batch, Some(2 * volumes));
    }
}
