//! System V semaphores.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_heap::TryGrow;
use lockstep_runtime::safepoint;

use super::sysv::{self, Kind, NO_WAIT, Object, Table, now_s, pair};
use crate::errno::{Answer, E2BIG, EAGAIN, EFBIG, EIDRM, EINTR, EINVAL, ENOMEM, ENOSPC, ERANGE};
use crate::fs::{READ, WRITE};
use crate::memory::{frames, user};
use crate::process::{self, thread};
use crate::sched::{self, WaitQueue};

/// The semaphores in a set, those in all sets, the operations in a call, and the sets.
static LIMITS: [AtomicU64; 4] =
    [AtomicU64::new(32000), AtomicU64::new(1_024_000_000), AtomicU64::new(500), AtomicU64::new(32000)];
/// How high root may set them.
const HIGHEST_LIMITS: [u64; 4] = [1 << 16, i32::MAX as u64, 1 << 12, sysv::INDICES as u64];
const HIGHEST_VALUE: i32 = 32767;

/// The flag of operations that are undone when the process ends.
const UNDO: u16 = 0x1000;

static SETS: Table<Set> = Table::new();
/// The number of semaphores in all sets.
static TOTAL: AtomicU64 = AtomicU64::new(0);

fn limits() -> [u64; 4] {
    LIMITS.each_ref().map(|limit| limit.load(Relaxed))
}

/// `/proc/sys/kernel/sem`
pub fn describe_limits() -> String {
    let [in_set, in_all, operations, sets] = limits();
    format!("{in_set}\t{in_all}\t{operations}\t{sets}\n")
}

/// Sets the first limits from a text in that format.
pub fn set_limits(text: &str) -> Answer<()> {
    let parse = |(word, most): (&str, u64)| word.parse().ok().filter(|&limit| limit <= most).ok_or(EINVAL);
    let new = text.split_ascii_whitespace().zip(HIGHEST_LIMITS).map(parse).collect::<Answer<Vec<u64>>>()?;
    LIMITS.iter().zip(new).for_each(|(limit, new)| limit.store(new, Relaxed));
    Ok(())
}

#[derive(Clone, Copy, Default)]
struct Semaphore {
    value: i32,
    /// The process that has used it last.
    process: u32,
}

/// `struct sembuf`
#[repr(C)]
#[derive(Clone, Copy)]
struct Operation {
    index: u16,
    /// 0 waits until the value is 0.
    change: i16,
    flags: u16,
}

/// The operations of one call, which happen together.
struct Request {
    operations: Vec<Operation>,
    process: u32,
    /// The number of the caller's [`Undo`].
    undo: u64,
    /// The operation that had to wait.
    blocked: Cell<usize>,
    result: Cell<Option<Answer<()>>>,
    done: WaitQueue,
}

struct Set {
    semaphores: Vec<Cell<Semaphore>>,
    /// What is added to a semaphore when an [`Undo`] is dropped, by their numbers.
    adjustments: RefCell<BTreeMap<(u64, u16), i16>>,
    /// Whoever changes a value executes these, so that none misses a value that lasts only briefly.
    waiting: RefCell<Vec<Rc<Request>>>,
    operated_s: Cell<u64>,
}

impl Set {
    /// Executes all operations of a request, or none. Returns false if it must wait.
    fn attempt(&self, request: &Request) -> Answer<bool> {
        let adjustments = &mut *self.adjustments.borrow_mut();
        // The new value and adjustment of each semaphore so far.
        let mut new: BTreeMap<u16, (i32, i16)> = BTreeMap::new();
        for (position, &Operation { index, change, flags }) in request.operations.iter().enumerate() {
            let (value, adjustment) = new.entry(index).or_insert_with(|| {
                let adjustment = adjustments.get(&(request.undo, index)).copied().unwrap_or(0);
                (self.semaphores[usize::from(index)].get().value, adjustment)
            });
            *value += i32::from(change);
            if *value < 0 || change == 0 && *value != 0 {
                request.blocked.set(position);
                return if u32::from(flags) & NO_WAIT == 0 { Ok(false) } else { Err(EAGAIN) };
            }
            let undone = if flags & UNDO == 0 { 0 } else { change };
            *adjustment = adjustment.checked_sub(undone).filter(|_| *value <= HIGHEST_VALUE).ok_or(ERANGE)?;
        }
        // One call may serve thousands of waiting requests.
        if request.undo != 0 && !frames::admits(0) {
            return Err(ENOMEM);
        }
        for (index, (value, adjustment)) in new {
            self.semaphores[usize::from(index)].set(Semaphore { value, process: request.process });
            match adjustment {
                0 => adjustments.remove(&(request.undo, index)),
                _ => adjustments.insert((request.undo, index), adjustment),
            };
        }
        self.operated_s.set(now_s());
        Ok(true)
    }

    /// Executes the waiting requests that are possible now. Those that only wait for zero come first.
    fn serve(&self) {
        let waiting = &mut *self.waiting.borrow_mut();
        loop {
            let attempt = |changes: bool| {
                let mut requests = waiting.iter().enumerate().filter(|(_, request)| request.changes() == changes);
                requests.find_map(|(index, request)| {
                    safepoint();
                    Some((index, self.attempt(request))).filter(|(_, result)| *result != Ok(false))
                })
            };
            let Some((index, result)) = attempt(false).or_else(|| attempt(true)) else { return };
            waiting.remove(index).finish(result.map(drop));
        }
    }

    /// Sets semaphores from `first` on. Earlier operations on them are no longer undone.
    fn assign(&self, first: usize, values: impl ExactSizeIterator<Item = i32>) {
        let (range, process) = (first..first + values.len(), process::current().id);
        self.semaphores[first..].iter().zip(values).for_each(|(place, value)| place.set(Semaphore { value, process }));
        self.adjustments.borrow_mut().retain(|&(_, index), _| !range.contains(&index.into()));
        self.serve();
    }
}

impl Request {
    fn changes(&self) -> bool {
        self.operations.iter().any(|operation| operation.change != 0)
    }

    fn finish(&self, result: Answer<()>) {
        self.result.set(Some(result));
        self.done.wake();
    }
}

impl Kind for Set {
    const STAT_BY_INDEX: u32 = 18;

    fn status(set: &Object<Self>) -> Vec<u64> {
        alloc::vec![set.operated_s.get(), 0, set.changed_s.get(), 0, set.semaphores.len() as u64, 0, 0]
    }

    fn info(sets: Option<&[Rc<Object<Self>>]>) -> Vec<u64> {
        let ([in_set, in_all, operations, most], highest) = (limits().map(|limit| limit as u32), HIGHEST_VALUE as u32);
        let (used, total) = sets.map_or((20, highest), |all| (all.len() as u32, TOTAL.load(Relaxed) as u32));
        let pairs = [(in_all, most), (in_all, in_all), (in_set, operations), (operations, used), (highest, total)];
        pairs.map(|(low, high)| pair(low, high)).into()
    }
}

/// The operations of some threads that must be undone.
struct Undo {
    number: u64,
    process: u32,
    /// The sets that may have adjustments for it.
    sets: RefCell<BTreeSet<u32>>,
}

impl Undo {
    /// Notes that the running thread adjusts a set. Returns the number for its adjustments.
    fn note(set: u32) -> Answer {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let shared = thread::current().semaphore_undo.borrow().clone();
        let undo = shared.get_or_init(|| {
            let number = LAST.fetch_add(1, Relaxed) + 1;
            Box::new(Undo { number, process: process::current().id, sets: RefCell::default() })
        });
        let undo: &Undo = undo.downcast_ref().expect("only semaphores use it");
        let sets = &mut *undo.sets.borrow_mut();
        if sets.insert(set) && sets.len().is_power_of_two() {
            sets.retain(|&id| SETS.find(id).is_ok());
        }
        if frames::has_room(0) { Ok(undo.number) } else { Err(ENOMEM) }
    }
}

impl Drop for Undo {
    fn drop(&mut self) {
        for set in self.sets.take().into_iter().filter_map(|id| SETS.find(id).ok()) {
            let own = (self.number, 0)..=(self.number, u16::MAX);
            for ((_, index), adjustment) in set.adjustments.borrow_mut().extract_if(own, |_, _| true) {
                set.semaphores[usize::from(index)].update(|old| Semaphore {
                    value: (old.value + i32::from(adjustment)).clamp(0, HIGHEST_VALUE),
                    process: self.process,
                });
            }
            set.serve();
        }
    }
}

/// `/proc/sysvipc/sem`
pub fn list() -> Answer<String> {
    let line =
        |set: Rc<Object<Set>>| set.line(&[set.semaphores.len() as u64], &[set.operated_s.get(), set.changed_s.get()]);
    let title = "key semid perms nsems uid gid cuid cgid otime ctime\n";
    SETS.list(title, line)
}

/// `semget`
pub fn get(key: u32, count: u32, flags: u32) -> Answer {
    let ([in_set, in_all, _, sets], count) = (limits(), u64::from(count));
    if count > in_set {
        return Err(EINVAL);
    }
    let create = || {
        let mut semaphores = Vec::new();
        match count {
            0 => return Err(EINVAL),
            _ if TOTAL.load(Relaxed) + count > in_all => return Err(ENOSPC),
            _ if !frames::has_room(8 * count) || semaphores.try_grow(count as usize).is_err() => return Err(ENOMEM),
            _ => semaphores.resize(count as usize, Cell::default()),
        }
        TOTAL.fetch_add(count, Relaxed);
        Ok(Set { semaphores, adjustments: RefCell::default(), waiting: RefCell::default(), operated_s: Cell::new(0) })
    };
    SETS.get((key, flags), sets, |set| count <= set.semaphores.len() as u64, create)
}

impl Drop for Set {
    fn drop(&mut self) {
        TOTAL.fetch_sub(self.semaphores.len() as u64, Relaxed);
    }
}

/// `semtimedop`
pub fn operate(id: u32, at: u64, count: u32, deadline_ns: Option<u64>) -> Answer {
    if count == 0 || u64::from(count) > limits()[2] {
        return Err(if count == 0 { EINVAL } else { E2BIG });
    }
    let operation = |index: u32| user::get(at.wrapping_add(6 * u64::from(index)));
    let operations = (0..count).map(operation).collect::<Answer<Vec<Operation>>>()?;
    let set = SETS.find(id)?;
    if operations.iter().any(|operation| usize::from(operation.index) >= set.semaphores.len()) {
        return Err(EFBIG);
    }
    let undo = if operations.iter().any(|operation| operation.flags & UNDO != 0) { Undo::note(id)? } else { 0 };
    let (process, done) = (process::current().id, WaitQueue::new());
    let request = Rc::new(Request { operations, process, undo, blocked: Cell::new(0), result: Cell::new(None), done });
    set.permit(if request.changes() { WRITE } else { READ })?;
    if set.attempt(&request)? {
        set.serve();
        return Ok(0);
    }
    set.waiting.borrow_mut().push(request.clone());
    let result = sched::wait(&[&request.done], deadline_ns, || request.result.get());
    set.waiting.borrow_mut().retain(|other| !Rc::ptr_eq(other, &request));
    result.map_err(|_| EINTR)?.ok_or(EAGAIN)?.map(|()| 0)
}

/// `semctl`
pub fn control(id: u32, index: u32, command: u32, argument: u64) -> Answer {
    const GET_PROCESS: u32 = 11;
    const GET_VALUE: u32 = 12;
    const GET_ALL: u32 = 13;
    const COUNT_TAKERS: u32 = 14;
    const COUNT_ZERO_WAITERS: u32 = 15;
    const SET_VALUE: u32 = 16;
    const SET_ALL: u32 = 17;
    let checked = |value: i32| if (0..=HIGHEST_VALUE).contains(&value) { Ok(value) } else { Err(ERANGE) };
    let set = match command {
        sysv::REMOVE => {
            let set = SETS.hide(id)?;
            SETS.remove(&set);
            set.waiting.take().iter().for_each(|request| request.finish(Err(EIDRM)));
            return Ok(0);
        }
        sysv::SET => return user::get(argument).and_then(|new| SETS.find(id)?.set(new)),
        GET_PROCESS..=SET_ALL => SETS.find(id)?,
        _ => return SETS.report(id, command, argument),
    };
    set.permit(if command >= SET_VALUE { WRITE } else { READ })?;
    let (semaphore, bytes) =
        (set.semaphores.get(index as usize).map(Cell::get).ok_or(EINVAL), 2 * set.semaphores.len());
    match command {
        GET_PROCESS => return Ok(semaphore?.process.into()),
        GET_VALUE => return Ok(semaphore?.value as u64),
        GET_ALL => {
            for (place, semaphore) in user::output(argument, bytes)?.chunks_exact_mut(2).zip(&set.semaphores) {
                place.copy_from_slice(&(semaphore.get().value as u16).to_le_bytes());
            }
            return Ok(0);
        }
        COUNT_TAKERS | COUNT_ZERO_WAITERS => {
            let waiting = semaphore.map(|_| set.waiting.borrow())?;
            let blocked = waiting.iter().map(|request| request.operations[request.blocked.get()]);
            let counts = |it: &Operation| u32::from(it.index) == index && (it.change < 0) == (command == COUNT_TAKERS);
            return Ok(blocked.filter(counts).count() as u64);
        }
        SET_VALUE => set.assign(
            index as usize,
            core::iter::once(checked(argument as i32).and_then(|value| semaphore.map(|_| value))?),
        ),
        _ => {
            let values = user::input(argument, bytes)?.as_chunks().0.iter().map(|&it| u16::from_le_bytes(it).into());
            values.clone().try_for_each(|value| checked(value).map(drop))?;
            set.assign(0, values);
        }
    }
    set.changed_s.set(now_s());
    Ok(0)
}
