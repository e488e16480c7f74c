//! The host's access to the guest's safepoint page.
//!
//! The page has a count, which the guest increments, and a limit, at which the guest rings the doorbell. Any thread of
//! the host can read the count and change the limit without a signal and without slowing the guest down.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::execution_point::ExecutionPoint;
use super::memory::Memory;
use lockstep_abi::safepoint::{
    ALARM_NS, COUNT, HAS_TLB, HIDDEN_EVENTS, HIDDEN_SUBJECTS, LIMIT, SHOWN, SUBJECTS, TICKLESS, TICKLESS_MAGIC,
    TIME_IS_OLD, TIME_READ,
};
use vm_memory::{Address, GuestAddress, GuestMemoryBackend};

/// A limit that no count reaches.
pub const NO_LIMIT: u64 = u64::MAX;

/// Size of a page of guest memory, in bytes.
pub const PAGE: u64 = 4096;

/// A set of [subjects](HIDDEN_SUBJECTS) of events.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Subjects([u64; SUBJECTS as usize / 64]);

impl Subjects {
    pub const ALL: Subjects = Subjects([u64::MAX; _]);

    pub fn of(numbers: impl Iterator<Item = u64>) -> Self {
        let mut subjects = Subjects([0; _]);
        numbers.for_each(|number| subjects.0[(number % SUBJECTS / 64) as usize] |= 1 << (number % 64));
        subjects
    }
}

/// What the guest's kernel shows of threads.
struct Shown {
    /// A value of [`SHOWN`].
    level: u64,
    /// One bit for each event.
    events: u64,
    subjects: Subjects,
}

/// Handle to a guest's safepoint page. The guest sets its address while it runs.
#[derive(Clone)]
pub struct Safepoints {
    inner: Arc<Inner>,
}

struct Inner {
    memory: Memory,
    /// Guest-physical address of the page; 0: none.
    page: AtomicU64,
    /// Exits counted so far, for readers that need a whole execution point.
    exits: AtomicU64,
    /// The guest must stop at its next safepoint, even if a thread changes the limit.
    stop_at_next: Mutex<bool>,
    shown: Mutex<Shown>,
    /// The host has marked the time record as old.
    time_is_old: AtomicBool,
    /// No replay may run the safepoints that the guest passes now.
    is_skipped: AtomicBool,
    /// What the page has at [`HAS_TLB`].
    host_word: Option<u64>,
}

impl Safepoints {
    /// A handle for a guest in `memory` that has not set its page yet.
    pub fn new(memory: Memory) -> Self {
        Self::with_host_word(memory, None)
    }

    pub(super) fn with_host_word(memory: Memory, host_word: Option<u64>) -> Self {
        Safepoints {
            inner: Arc::new(Inner {
                memory,
                page: AtomicU64::new(0),
                exits: AtomicU64::new(0),
                stop_at_next: Mutex::new(false),
                shown: Mutex::new(Shown { level: 0, events: u64::MAX, subjects: Subjects::ALL }),
                time_is_old: AtomicBool::new(false),
                is_skipped: AtomicBool::new(false),
                host_word,
            }),
        }
    }

    /// Sets the safepoint page to `address`, after `passed` safepoints; 0: none. Returns false, without an effect,
    /// unless this is a whole page of guest memory.
    ///
    /// Removes the host's limit from the old page, which then belongs to the guest alone. The new page continues the
    /// count.
    pub fn set_page(&self, address: u64, passed: u64) -> bool {
        let fits = address.is_multiple_of(PAGE)
            && address.checked_add(PAGE - 1).is_some_and(|last| self.inner.memory.address_in_range(GuestAddress(last)));
        if fits {
            let _fixed = self.fixed();
            if let Some(limit) = self.word(LIMIT) {
                limit.store(NO_LIMIT, Ordering::SeqCst);
            }
            let shown = self.shown();
            self.store_shown(&Shown { level: 0, events: u64::MAX, subjects: Subjects::ALL }, shown.level != 0);
            if let Some(is_old) =
                self.word(TIME_IS_OLD).filter(|_| self.inner.time_is_old.swap(false, Ordering::SeqCst))
            {
                is_old.store(0, Ordering::SeqCst);
            }
            let host_word = || self.word(HAS_TLB).zip(self.inner.host_word);
            host_word().inspect(|(word, _)| word.store(0, Ordering::SeqCst));
            self.inner.page.store(address, Ordering::SeqCst);
            host_word().inspect(|(word, value)| word.store(*value, Ordering::SeqCst));
            self.store_shown(&shown, shown.level != 0);
            if let Some(count) = self.word(COUNT) {
                count.fetch_max(passed, Ordering::SeqCst);
            }
        }
        fits
    }

    /// Removes the page. After this returns, the host does not write to it.
    pub(super) fn forget_page(&self) {
        let mut fixed = self.fixed();
        *fixed = false;
        self.inner.page.store(0, Ordering::SeqCst);
    }

    /// Chooses what the kernel of Linux programs shows to the host: a value of [`SHOWN`].
    pub(super) fn show(&self, level: u64) {
        self.show_only(level, u64::MAX, &Subjects::ALL);
    }

    /// The same, with only these events (one bit each) and subjects.
    pub(super) fn show_only(&self, level: u64, events: u64, subjects: &Subjects) {
        let mut shown = self.shown();
        let is_new = (level, events, subjects) != (shown.level, shown.events, &shown.subjects);
        *shown = Shown { level, events, subjects: subjects.clone() };
        self.store_shown(&shown, is_new);
    }

    fn shown(&self) -> MutexGuard<'_, Shown> {
        self.inner.shown.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `with_filters`: also the hidden events and subjects. A guest that shows nothing may use their bytes itself.
    fn store_shown(&self, shown: &Shown, with_filters: bool) {
        let subjects = (HIDDEN_SUBJECTS..).step_by(8).zip(shown.subjects.0);
        let filters = [(HIDDEN_EVENTS, shown.events)].into_iter().chain(subjects).take_while(|_| with_filters);
        for (offset, value) in filters.map(|(offset, bits)| (offset, !bits)).chain([(SHOWN, shown.level)]) {
            self.word(offset).into_iter().for_each(|word| word.store(value, Ordering::SeqCst));
        }
    }

    /// Held while a limit is written and while the page changes, so that the host never writes a limit to an old page.
    fn fixed(&self) -> MutexGuard<'_, bool> {
        // A panic elsewhere cannot leave an invalid flag.
        self.inner.stop_at_next.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Guest-physical address of the page, if the guest has set one.
    pub fn page(&self) -> Option<u64> {
        Some(self.inner.page.load(Ordering::SeqCst)).filter(|&page| page != 0)
    }

    fn word(&self, offset: u64) -> Option<&AtomicU64> {
        let address = GuestAddress(self.page()?).unchecked_add(offset);
        let host = self.inner.memory.get_host_address(address).ok()?;
        // SAFETY: `set_page` checked that the whole page lies in guest memory, which is mapped as long as
        // `inner.memory` lives and is page aligned, so the word is mapped and aligned. The guest and other threads
        // access it concurrently; all accesses of the host are atomic.
        Some(unsafe { AtomicU64::from_ptr(host.cast::<u64>()) })
    }

    /// Safepoints passed so far; 0 without a page.
    pub fn count(&self) -> u64 {
        self.count_or(0)
    }

    /// Safepoints passed so far; `before` without a page, because then the guest does not count them.
    pub(super) fn count_or(&self, before: u64) -> u64 {
        self.word(COUNT).map_or(before, |word| word.load(Ordering::SeqCst))
    }

    /// vCPU thread, before the guest runs: the guest rings the doorbell at the first safepoint whose count is `limit`
    /// or more.
    pub(crate) fn set_limit(&self, limit: u64) {
        self.store_limit(limit, Some(false));
    }

    /// vCPU thread, before the guest runs: the guest rings the doorbell at its next safepoint. Other threads cannot
    /// change that.
    pub(crate) fn stop_at_next(&self) {
        self.store_limit(0, Some(true));
    }

    /// Any thread, while the guest runs: changes the limit.
    pub fn move_limit(&self, limit: u64) {
        self.store_limit(limit, None);
    }

    fn store_limit(&self, limit: u64, stop_at_next: Option<bool>) {
        let mut fixed = self.fixed();
        let Some(word) = self.word(LIMIT) else { return };
        *fixed = stop_at_next.unwrap_or(*fixed);
        word.store(if *fixed { 0 } else { limit }, Ordering::SeqCst);
    }

    /// Makes the guest ring the doorbell at its next safepoint.
    pub fn ring(&self) {
        let _fixed = self.fixed();
        if let Some(word) = self.word(LIMIT) {
            word.store(0, Ordering::SeqCst);
        }
    }

    /// Marks the time record as old, or as recent.
    pub(crate) fn mark_time(&self, is_old: bool) {
        let _fixed = self.fixed();
        if let Some(word) = self.word(TIME_IS_OLD) {
            self.inner.time_is_old.store(is_old, Ordering::SeqCst);
            word.store(is_old.into(), Ordering::SeqCst);
        }
    }

    /// Whether the guest is about to read a time record that is marked as old, at the safepoint with this count.
    pub(crate) fn reads_old_time(&self, count: u64) -> bool {
        self.inner.time_is_old.load(Ordering::SeqCst)
            && self.word(TIME_READ).is_some_and(|word| word.load(Ordering::SeqCst) == count)
    }

    /// The time of the guest's clock at which it wants an extra tick; `None` if it does not use the alarm.
    pub(crate) fn alarm_ns(&self) -> Option<u64> {
        self.word(ALARM_NS).map(|word| word.load(Ordering::SeqCst)).filter(|&alarm_ns| alarm_ns != 0)
    }

    /// Whether the guest needs no periodic tick while it waits.
    pub(crate) fn is_tickless(&self) -> bool {
        self.word(TICKLESS).is_some_and(|word| word.load(Ordering::SeqCst) == TICKLESS_MAGIC)
    }

    /// Exits counted so far.
    pub fn exits(&self) -> u64 {
        self.inner.exits.load(Ordering::SeqCst)
    }

    /// A recent execution point up to which all events have been delivered; `None` if the guest passes no safepoints,
    /// runs in safe mode, or made an exit during this call. It is one safepoint before the current count, because an
    /// event may still be delivered at the current one.
    pub fn passed(&self) -> Option<ExecutionPoint> {
        let exits = self.exits();
        let polls = self.count().checked_sub(1)?;
        // After the count: if the flag is clear by now, the log has the state that leads past it.
        let is_skipped = self.inner.is_skipped.load(Ordering::SeqCst);
        (!is_skipped && self.exits() == exits).then_some(ExecutionPoint::new(exits, polls))
    }

    /// vCPU thread: sets whether a replay will skip what the guest runs from now on.
    pub(super) fn set_skipped(&self, is_skipped: bool) {
        self.inner.is_skipped.store(is_skipped, Ordering::SeqCst);
    }

    /// vCPU thread, in a replay that skips safepoints: sets their count.
    pub(super) fn set_count(&self, count: u64) {
        self.word(COUNT).into_iter().for_each(|word| word.store(count, Ordering::SeqCst));
    }

    /// vCPU thread: sets the number of exits.
    pub(crate) fn set_exits(&self, exits: u64) {
        self.inner.exits.store(exits, Ordering::SeqCst);
    }
}
