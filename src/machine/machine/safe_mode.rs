//! Safe mode: the log of a guest that cannot be replayed.
//!
//! Whatever the guest runs from one execution point to the next is then logged like a [preemption](super::preemption),
//! together with the exit that has ended it. A replay takes that state, and lets the devices handle the exit. So it
//! executes none of the guest's code, and nothing in that code needs to be deterministic.
//!
//! The guest's kernel asks for it while it has [unchecked code](lockstep_abi::streams::UNCHECKED), and a host forces
//! it after a divergence.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use super::devices::streams::Streams;
use super::memory::Memory;

/// Handle to a machine's safe mode, for all threads.
#[derive(Clone)]
pub struct SafeMode(Arc<Inner>);

struct Inner {
    memory: Memory,
    /// The address of the guest's streams.
    streams: AtomicU64,
    is_forced: AtomicBool,
    is_on: AtomicBool,
    checks_states: AtomicBool,
}

impl SafeMode {
    pub(crate) fn new(memory: Memory) -> Self {
        let (streams, is_forced, is_on, checks_states) = Default::default();
        SafeMode(Arc::new(Inner { memory, streams, is_forced, is_on, checks_states }))
    }

    /// Turns it on from the next execution point until the machine is reset. A host that replays the log inherits that.
    pub fn force(&self) {
        self.set_forced(true);
    }

    /// Whether the guest has last run in safe mode on this host.
    pub fn is_on(&self) -> bool {
        self.0.is_on.load(SeqCst)
    }

    /// The program that the guest's kernel would blame for a divergence, and why.
    pub fn suspect(&self) -> Option<String> {
        let mut streams = Streams::default();
        streams.register(self.0.streams.load(SeqCst), &self.0.memory);
        streams.suspect(&self.0.memory)
    }

    /// Whether a host has [forced](Self::force) it.
    pub fn is_forced(&self) -> bool {
        self.0.is_forced.load(SeqCst)
    }

    /// Sets whether each logged state has a digest of the pages that it does not carry, also outside of the safe mode.
    pub fn set_checks_states(&self, checks_states: bool) {
        self.0.checks_states.store(checks_states, SeqCst);
    }

    pub(super) fn checks_states(&self) -> bool {
        self.0.checks_states.load(SeqCst)
    }

    pub(super) fn set_forced(&self, is_forced: bool) {
        self.0.is_forced.store(is_forced, SeqCst);
    }

    /// vCPU thread, before the guest runs: whether it does so in safe mode, if that `is_possible`.
    /// `traps`: this host traps what the guest's kernel has found. That is enough unless another kind of host may replay it.
    pub(super) fn decide(&self, streams: Streams, is_possible: bool, traps: bool) -> bool {
        let is_on = is_possible
            && (self.is_forced() || (!traps || self.checks_states()) && streams.has_unchecked_code(&self.0.memory));
        self.0.streams.store(streams.address(), SeqCst);
        self.0.is_on.store(is_on, SeqCst);
        is_on
    }
}
