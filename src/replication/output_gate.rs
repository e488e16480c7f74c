//! The output gate: it decides whether an output may leave the host. Console output, packets and changes of a shared
//! disk all pass it.
//!
//! The vCPU appends the entry of an output to the log, passes the output to its back end together with the entry's
//! number, and continues. The output may leave once the protocol has released a larger number, while there is no hold,
//! and before the lease ends. If outputs wait for the machine log, its entry must also be durable there. It also
//! waits until what the guest had flushed before it is stable on the disk. The gate does not
//! know whether the machine runs on this host; the back end does.

use std::collections::VecDeque;

/// Whether the outputs of a live machine wait for a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Protection {
    /// Outputs of entries from this number on leave when they are [released](OutputGate::release).
    HeldFrom(u64),
    /// There is no backup: everything leaves at once.
    Unprotected,
}

/// Decides which outputs may leave. A new gate blocks everything. So does the gate of a machine that has ended or that
/// runs on the other host.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OutputGate {
    protection: Protection,
    /// Outputs of entries below this number are released.
    below: u64,
    /// Entries below this number are durable in the machine log. `u64::MAX`: outputs do not wait for that.
    durable: u64,
    /// Outputs of entries from this number on wait for the disk.
    stable: u64,
    on_hold: bool,
    lease_until_ns: u64,
}

impl Default for OutputGate {
    fn default() -> Self {
        let (protection, durable, lease_until_ns) = (Protection::HeldFrom(0), u64::MAX, u64::MAX);
        OutputGate { protection, below: 0, durable, stable: u64::MAX, on_hold: false, lease_until_ns }
    }
}

impl OutputGate {
    /// Whether anything may leave at `now_ns`.
    pub fn is_open(&self, now_ns: u64) -> bool {
        !self.on_hold && now_ns < self.lease_until_ns
    }

    /// Whether the output of the entry with this number may leave at `now_ns`.
    pub fn may_leave(&self, entry: u64, now_ns: u64) -> bool {
        entry < self.below() && self.is_open(now_ns)
    }

    /// The same for an [early packet](crate::dependencies), which does not wait for the machine log.
    pub fn may_leave_early(&self, entry: u64, now_ns: u64) -> bool {
        entry < self.below.min(self.stable) && self.is_open(now_ns)
    }

    /// Outputs of entries below this number are released, and wait neither for the machine log nor for the disk.
    pub fn below(&self) -> u64 {
        self.below.min(self.durable).min(self.stable)
    }

    /// Outputs of entries from this number on wait for the disk.
    pub fn stable(&self) -> u64 {
        self.stable
    }

    /// What the guest has flushed before this entry is stable, and the outputs of later ones wait (`u64::MAX`: none
    /// does). The disk's own gate is not told.
    pub fn set_stable(&mut self, below: u64) {
        self.stable = below;
    }

    /// Entries below this number are durable in the machine log, or nothing waits for that.
    pub fn durable(&self) -> u64 {
        self.durable
    }

    /// Whether there is a backup, and from which entry on it has the log.
    pub fn protection(&self) -> Protection {
        self.protection
    }

    /// Whether outputs wait at all: for a backup, or for the machine log.
    pub fn holds_outputs(&self) -> bool {
        self.protection != Protection::Unprotected || self.durable != u64::MAX
    }

    /// Releases the outputs of entries below this number (`u64::MAX`: all, now and later), and ends a hold.
    pub fn release(&mut self, below: u64) {
        (self.below, self.on_hold) = (below, false);
    }

    /// Withdraws all releases: nothing leaves until the next one.
    pub fn hold(&mut self) {
        (self.below, self.on_hold) = (0, true);
    }

    /// Outputs may leave only before `until_ns`, on the clock of [`boot_clock_ns`](lockstep_machine::os::clock::boot_clock_ns)
    /// (`u64::MAX`: at any time). If this host was stopped, another one may have taken over meanwhile, and late outputs
    /// could contradict its outputs.
    pub fn set_lease(&mut self, until_ns: u64) {
        self.lease_until_ns = until_ns;
    }

    /// Entries below this number are durable in the machine log. The outputs of the others wait (`u64::MAX`: nothing
    /// waits for the machine log).
    pub fn set_durable(&mut self, below: u64) {
        self.durable = below;
    }

    /// The machine runs on this host from now on. A hold remains, and nothing is released until it ends, because the
    /// other host may still run the machine as well.
    pub fn go_live(&mut self, protection: Protection) {
        if self.on_hold {
            self.protection = protection;
        } else {
            self.protect(protection);
        }
    }

    /// The machine has gained or lost its backup. Ends a hold.
    pub fn protect(&mut self, protection: Protection) {
        self.protection = protection;
        self.release(match protection {
            Protection::HeldFrom(entry) => entry,
            Protection::Unprotected => u64::MAX,
        });
    }
}

/// A back end whose outputs pass an [`OutputGate`], or several back ends. The methods are those of the gate.
pub trait Gated {
    /// Changes the gate, then sends the outputs that may leave now.
    fn change_gate(&self, change: &dyn Fn(&mut OutputGate));

    /// See [`OutputGate::release`].
    fn release(&self, below: u64) {
        self.change_gate(&|gate| gate.release(below));
    }

    /// See [`OutputGate::hold`].
    fn hold(&self) {
        self.change_gate(&OutputGate::hold);
    }

    /// See [`OutputGate::set_lease`].
    fn set_lease(&self, until_ns: u64) {
        self.change_gate(&|gate| gate.set_lease(until_ns));
    }

    /// See [`OutputGate::set_durable`].
    fn set_durable(&self, below: u64) {
        self.change_gate(&|gate| gate.set_durable(below));
    }

    /// See [`OutputGate::protect`].
    fn set_protection(&self, protection: Protection) {
        self.change_gate(&|gate| gate.protect(protection));
    }
}

/// Outputs that wait at their gate, in the order in which the guest made them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HeldOutputs<T> {
    /// The gate.
    pub gate: OutputGate,
    /// Entry number and output; entry numbers ascend.
    queue: VecDeque<(u64, T)>,
}

impl<T> Default for HeldOutputs<T> {
    fn default() -> Self {
        HeldOutputs { gate: OutputGate::default(), queue: VecDeque::new() }
    }
}

impl<T> HeldOutputs<T> {
    /// Queues the output of the entry with number `entry`.
    ///
    /// # Panics
    /// If `entry` is below that of the previous output: outputs have to come in the order of the log. (Without a log
    /// all outputs have the same number.)
    pub fn push(&mut self, entry: u64, output: T) {
        assert!(self.queue.back().is_none_or(|(last, _)| *last <= entry), "outputs come in the order of the log");
        self.queue.push_back((entry, output));
    }

    /// Takes the next output, if it may leave at `now_ns`.
    pub fn pop(&mut self, now_ns: u64) -> Option<(u64, T)> {
        self.pop_early(now_ns, |_| false)
    }

    /// The same if some outputs [may leave early](OutputGate::may_leave_early). They keep their place in the queue.
    pub fn pop_early(&mut self, now_ns: u64, is_early: impl Fn(&T) -> bool) -> Option<(u64, T)> {
        self.queue.pop_front_if(|(entry, output)| match is_early(output) {
            true => self.gate.may_leave_early(*entry, now_ns),
            false => self.gate.may_leave(*entry, now_ns),
        })
    }

    /// Removes all outputs, released or not, without sending them.
    pub fn take(&mut self) -> VecDeque<(u64, T)> {
        std::mem::take(&mut self.queue)
    }

    /// Released outputs of entries below this number have been taken with [`pop`](Self::pop), as far as they were
    /// queued.
    pub fn left_below(&self) -> u64 {
        self.queue.front().map_or(self.gate.below(), |(entry, _)| self.gate.below().min(*entry))
    }

    /// How many outputs wait here.
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    /// Whether no output waits here.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_output_leaves_when_its_entry_is_released_and_not_before() {
        let mut held = HeldOutputs::default();
        held.push(3, 'a');
        held.push(7, 'b');
        held.gate.release(3);
        assert_eq!(held.pop(0), None);
        held.gate.release(4);
        assert_eq!((held.pop(0), held.pop(0)), (Some((3, 'a')), None));
        assert_eq!(held.left_below(), 4);
        held.gate.release(8);
        assert_eq!(held.left_below(), 7, "released, and not taken");
        held.gate.hold();
        assert_eq!(held.pop(0), None, "released but not taken, then held");
        held.gate.release(u64::MAX);
        held.push(9, 'c');
        assert_eq!((held.pop(0), held.pop(0), held.pop(0)), (Some((7, 'b')), Some((9, 'c')), None));
    }

    #[test]
    fn a_machine_that_goes_live_on_hold_waits_for_the_end_of_the_hold() {
        let mut gate = OutputGate::default();
        gate.release(5);
        gate.hold();
        gate.go_live(Protection::Unprotected);
        assert_eq!((gate.may_leave(4, 0), gate.is_open(0), gate.below()), (false, false, 0));
        gate.protect(Protection::Unprotected);
        assert!(gate.may_leave(9, 0));
    }

    #[test]
    fn an_output_waits_for_the_machine_log_whoever_has_released_it() {
        let mut held = HeldOutputs::default();
        held.gate.set_durable(4);
        held.gate.protect(Protection::Unprotected);
        held.push(3, 'a');
        held.push(4, 'b');
        assert_eq!((held.pop(0), held.pop(0), held.left_below()), (Some((3, 'a')), None, 4));
        held.gate.set_durable(5);
        held.gate.hold();
        assert_eq!(held.pop(0), None);
        held.gate.release(5);
        assert_eq!(held.pop(0), Some((4, 'b')));
    }

    #[test]
    fn an_early_output_waits_for_all_but_the_machine_log_and_counts_as_left_only_with_that() {
        let mut held = HeldOutputs::default();
        let pop = |held: &mut HeldOutputs<char>| held.pop_early(0, char::is_ascii_uppercase).map(|(_, output)| output);
        held.gate.set_durable(1);
        held.gate.set_stable(2);
        [(2, 'A'), (3, 'B'), (4, 'c'), (5, 'D')].into_iter().for_each(|(entry, output)| held.push(entry, output));
        held.gate.release(3);
        assert_eq!(pop(&mut held), None, "the disk");
        held.gate.set_stable(u64::MAX);
        assert_eq!([pop(&mut held), pop(&mut held)], [Some('A'), None], "the backup");
        held.gate.release(6);
        assert_eq!(([pop(&mut held), pop(&mut held)], held.left_below()), ([Some('B'), None], 1));
    }

    #[test]
    fn released_outputs_leave_before_the_lease_ends_whoever_has_released_them() {
        let mut gate = OutputGate::default();
        gate.protect(Protection::Unprotected);
        gate.set_lease(10);
        assert_eq!((gate.may_leave(5, 9), gate.may_leave(5, 10)), (true, false));
        gate.protect(Protection::HeldFrom(5));
        assert_eq!((gate.may_leave(4, 9), gate.may_leave(5, 9), gate.may_leave(4, 10)), (true, false, false));
        gate.set_lease(20);
        assert!(gate.may_leave(4, 10));
    }
}
