//! Chooses the host's processors on which the guest runs.
//!
//! The two kinds of cores of a hybrid processor differ in undefined flags, which guests store in memory. So a guest
//! stays on one kind. Without hardware virtualisation, code that the guest's kernel has not rewritten can also read the
//! number of its processor. While there may be such code ([`NEW_CODE`](lockstep_abi::pv::NEW_CODE)), the guest stays on
//! one processor, unless the back end traps `cpuid` and answers as that one.

use std::arch::x86_64::{__cpuid, __cpuid_count};
use std::cell::Cell;
use std::path::Path;
use std::sync::LazyLock;

use lockstep_abi::cpu::host;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::{Pid, getpid};

use super::backend::Backend;

/// The performance cores of a hybrid processor. Linux has a performance monitor for each kind of core.
static PERFORMANCE_CORES: LazyLock<Vec<usize>> =
    LazyLock::new(|| parse_list(&std::fs::read_to_string("/sys/devices/cpu_core/cpus").unwrap_or_default()));

static IS_SOFTWARE: LazyLock<bool> = LazyLock::new(|| is_software_on(Backend::current()));

/// The calling thread.
const THIS: Pid = Pid::from_raw(0);

thread_local! {
    /// The processor to which [`pin`] has confined this thread, and those that it had before.
    static PINNED: Cell<Option<(usize, CpuSet)>> = const { Cell::new(None) };
}

fn has_vt_x() -> bool {
    __cpuid(1).ecx & 1 << 5 != 0
}

/// The numbers in a list such as `0-7,16`.
fn parse_list(text: &str) -> Vec<usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<usize>().ok()?..=last.parse().ok()?)
    };
    text.trim().split(',').filter_map(range).flatten().collect()
}

/// The `allowed` processors of one kind: the performance cores among them, if there are any.
fn of_one_kind(allowed: Vec<usize>, performance: &[usize]) -> Vec<usize> {
    let (fast, others): (Vec<usize>, Vec<usize>) = allowed.into_iter().partition(|core| performance.contains(core));
    if fast.is_empty() { others } else { fast }
}

/// The processors on which this process runs guests.
fn usable() -> Vec<usize> {
    // The calling thread may be the first one.
    pin(None);
    let Ok(all) = sched_getaffinity(getpid()) else { return Vec::new() };
    of_one_kind((0..CpuSet::count()).filter(|&number| all.is_set(number) == Ok(true)).collect(), &PERFORMANCE_CORES)
}

/// The bits of [`host`] for this process.
pub fn host_kind() -> u32 {
    let is_efficient = !PERFORMANCE_CORES.is_empty() && !usable().iter().any(|core| PERFORMANCE_CORES.contains(core));
    (if *IS_SOFTWARE { host::SOFTWARE } else { 0 }) | if is_efficient { host::EFFICIENCY_CORES } else { 0 }
}

/// Whether guests run without hardware virtualisation.
pub(super) fn is_software() -> bool {
    *IS_SOFTWARE
}

/// The same for any back end. It leaves the choice of this process open.
pub fn is_software_on(backend: Backend) -> bool {
    let has_extensions = has_vt_x() || __cpuid(0x8000_0001).ecx & 1 << 2 != 0;
    backend == Backend::Process || !has_extensions || Path::new("/sys/module/kvm_pvm").exists()
}

/// Whether KVM says that it uses nested page tables, and not shadow ones.
pub(super) fn has_nested_paging() -> bool {
    let path = if has_vt_x() { "/sys/module/kvm_intel/parameters/ept" } else { "/sys/module/kvm_amd/parameters/npt" };
    !is_software() && std::fs::read_to_string(path).is_ok_and(|value| matches!(value.trim(), "Y" | "1"))
}

/// Whether the host has two kinds of cores.
pub fn is_hybrid() -> bool {
    !PERFORMANCE_CORES.is_empty()
}

/// Pins the calling thread to the first processor for guests, or allows all of them again. With hardware
/// virtualisation, KVM answers `cpuid` itself, and the thread may always use all.
pub fn stay_on_first(stays: bool) {
    let mut wanted = CpuSet::new();
    for number in usable().into_iter().take(if stays && *IS_SOFTWARE { 1 } else { usize::MAX }) {
        // Cannot fail: the number is from a set of the same size.
        let _ = wanted.set(number);
    }
    if let Err(error) = sched_setaffinity(THIS, &wanted) {
        tracing::warn!(%error, "the guest may run on any processor, and its replay may diverge");
    }
}

/// What `cpuid` returns on the first processor for guests.
pub(super) fn cpuid_of_first(leaf: u32, subleaf: u32) -> [u32; 4] {
    let before = PINNED.get().map(|(processor, _)| processor);
    stay_on_first(true);
    let answer = __cpuid_count(leaf, subleaf);
    stay_on_first(false);
    pin(before);
    [answer.eax, answer.ebx, answer.ecx, answer.edx]
}

/// Pins the calling thread to one of its processors, or gives it all of them back.
pub(super) fn pin(wanted: Option<usize>) {
    let pinned = PINNED.get();
    if pinned.map(|(processor, _)| processor) == wanted {
        return;
    }
    let Ok(all) = pinned.map_or_else(|| sched_getaffinity(THIS), |(_, all)| Ok(all)) else { return };
    let mut only = CpuSet::new();
    let set = wanted.map_or(Ok(all), |processor| only.set(processor).map(|()| only));
    if set.and_then(|set| sched_setaffinity(THIS, &set)).is_ok() {
        PINNED.set(wanted.map(|processor| (processor, all)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_stays_on_one_kind_of_core() {
        let performance = parse_list("0-3,8\n");
        assert_eq!(of_one_kind((2..12).collect(), &performance), [2, 3, 8]);
        assert_eq!(of_one_kind(vec![4, 5], &performance), [4, 5], "only efficiency cores are allowed");
        assert_eq!(of_one_kind(vec![0, 1], &parse_list("")), [0, 1], "the processor is not hybrid");
    }
}
