//! The shadows of a machine's stubs, and the log of written pages, which other threads read while the guest runs.
//!
//! A stub can write a page only if the log has it already. So taking the log also takes the right to write from all stubs.

use std::fs::File;
use std::ptr::NonNull;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::unistd::Pid;
use vm_memory::{FileOffset, MmapRegion};

use super::physical::Physical;
use super::shadow::Shadow;
use super::storm::Opened;
use super::stub;

/// How long another thread waits for the guest to leave its stub.
const PATIENCE: Duration = Duration::from_millis(20);

/// The address spaces of a guest.
pub struct Spaces {
    state: Mutex<State>,
    /// The guest has left its stub, or the threads that have waited for that are done.
    changed: Condvar,
    extra: Arc<File>,
    pub(in crate::machine) opened: Arc<Opened>,
}

pub(super) struct State {
    pub memory: Physical,
    /// By the numbers of their stubs.
    pub shadows: Vec<Shadow>,
    /// The host may have written page tables.
    pub is_stale: bool,
    /// The stub that runs the guest now.
    running: Option<(usize, Pid)>,
    /// Its shadow must be protected when it has stopped.
    is_protection_due: bool,
    /// The threads that wait for it to stop.
    waiting: usize,
    /// The last pages that were protected, and whether no stub can have written them since.
    watched: (Vec<usize>, bool),
}

impl State {
    /// Makes the next write to each page fault. A stub that still runs keeps its rights, so its pages count as written.
    fn protect(&mut self) {
        let running = self.running.map(|(stub, _)| stub);
        for (stub, shadow) in self.shadows.iter_mut().enumerate() {
            match running == Some(stub) {
                true => shadow.mark_writable(&mut self.memory),
                false => shadow.protect(),
            }
        }
        self.is_protection_due |= running.is_some();
    }

    /// Unmaps all pages from all stubs. The guest must not run.
    pub fn clear(&mut self) {
        self.shadows.iter_mut().for_each(Shadow::clear);
    }

    /// The guest enters a stub, without the lock.
    pub fn enter(&mut self, stub: usize, process: Pid) {
        self.running = Some((stub, process));
        self.watched.1 &= self.memory.protected == self.watched.0;
    }
}

impl Spaces {
    pub(super) fn new(memory: Physical, extra: Arc<File>) -> Self {
        let opened = memory.opened.clone();
        let state = State {
            memory,
            shadows: Vec::new(),
            is_stale: false,
            running: None,
            is_protection_due: false,
            waiting: 0,
            watched: Default::default(),
        };
        Spaces { state: Mutex::new(state), changed: Condvar::new(), extra, opened }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        // After a panic of the vCPU's thread, the guest does not run again.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The guest has left its stub. The threads that wait for that come first.
    pub(super) fn leave(&self) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        if let Some((stub, _)) = state.running.take()
            && std::mem::take(&mut state.is_protection_due)
        {
            state.shadows[stub].protect();
        }
        if state.waiting > 0 {
            self.changed.notify_all();
        }
        self.changed.wait_while(state, |state| state.waiting > 0).unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state while the guest is in no stub, unless it takes too long to leave it.
    fn while_stopped<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        if let Some((_, process)) = state.running {
            stub::kick(process);
            state.waiting += 1;
            let waited = self.changed.wait_timeout_while(state, PATIENCE, |state| state.running.is_some());
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            state.waiting -= 1;
            self.changed.notify_all();
        }
        change(&mut state)
    }

    /// Turns the log of written pages on or off.
    pub fn log_written_pages(&self, log: bool) {
        self.while_stopped(|state| {
            let begins = log && !state.memory.is_logged();
            state.memory.log_written_pages(log);
            self.opened.reset(false);
            if begins {
                state.protect();
            }
        });
    }

    /// The pages that the guest may have written, one bit each, and those of them that copiers do not need now. Unless it
    /// `empties` the log, the guest keeps its right to write them, and must not run.
    pub fn read_log(&self, empties: bool) -> (Vec<u64>, Vec<usize>) {
        if !empties {
            return (self.lock().memory.written_pages(), self.opened.pages());
        }
        self.while_stopped(|state| {
            if state.running.is_some() {
                self.opened.reset(true);
            }
            let log = (state.memory.take_written_pages(), state.memory.take_unchanged());
            if state.memory.is_logged() {
                state.protect();
            }
            log
        })
    }

    /// Opens no regions before this time.
    pub fn log_exactly_until(&self, end: std::time::Instant) {
        self.lock().memory.storm.suspended_until = Some(end);
    }

    /// The host has written pages that may be page tables.
    pub fn forget_translations(&self) {
        self.lock().is_stale = true;
    }

    /// Makes runs fail before they write to these pages, or ends that. The guest must not run.
    pub fn protect(&self, pages: &[usize], is_protected: bool) {
        let mut state = self.lock();
        state.memory.protected = if is_protected { pages.into() } else { Vec::new() };
        if is_protected && (state.watched.0 != pages || !state.watched.1) {
            state.watched = (pages.into(), true);
            state.protect();
        }
    }

    /// Gives the guest memory at an address that has none. The guest must not run.
    pub fn add_debugger_memory(&self, address: u64, bytes: usize) -> Option<MmapRegion> {
        let offset = self.lock().memory.add_debugger_memory(address, bytes as u64)?;
        MmapRegion::from_file(FileOffset::from_arc(self.extra.clone(), offset), bytes).ok()
    }

    /// Where this process can change a byte of an image for this guest. The guest must not run.
    pub fn writable_in_image(&self, address: u64) -> Option<NonNull<u8>> {
        let mut state = self.lock();
        let (byte, is_new) = state.memory.copy_of_image(address)?;
        if is_new {
            state.clear();
        }
        Some(byte)
    }
}
