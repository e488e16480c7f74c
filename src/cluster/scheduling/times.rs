//! Measures how long each state of the cluster has lasted. An agent's decisions depend only on the view and on these
//! times. Each agent uses its own clock, which stands still while it is suspended or has no connection.

use std::collections::BTreeMap;

use lockstep_hypervisor::status::{PairStatus, Role};
use lockstep_machine::stock::MAX_FILE_BYTES;
use lockstep_replication::phase::Phase;

use super::processors::Kind;
use super::sick_disk;
use crate::records::placement::{Out, Placement, Why};
use crate::records::{Host, Replica};
use crate::state::{Condition, View, Vm};

/// Time limit for a chosen host to begin a transfer (or, if the guest is to boot, for its replica to be ready).
pub(crate) const TIMEOUT_NS: u64 = 3_000_000_000;

/// What each MiB of a stock kernel and its initrd adds to that. The primary that boots them reads them first, perhaps
/// from a slow disk.
const TIMEOUT_PER_MIB_NS: u64 = 30_000_000;

/// What each MiB of a large root image adds. Every replica reads its image first, and its host may have to fetch that.
const IMAGE_TIMEOUT_PER_MIB_NS: u64 = 20_000_000;
const LARGE_IMAGE_MIB: u64 = 256;

/// How many transfers to a host may fail.
pub(crate) const MAX_FAILED_TRANSFERS: u32 = 3;

/// How long a host must have no agent before it counts as gone. An agent that has only lost its session is back
/// earlier.
pub(crate) const GONE_NS: u64 = 200_000_000;

/// How long a host is excluded after a failure. The time doubles with each further failure in a row, up to
/// [`RETRY_DOUBLINGS`] times.
pub(crate) const RETRY_NS: u64 = 3_000_000_000;

/// The most doublings of [`RETRY_NS`].
pub(crate) const RETRY_DOUBLINGS: u32 = 4;

/// How long no host must have a VM before it is restored from its log, in addition to the time after which a standby
/// suspects its primary. A standby that takes over is done earlier.
pub(crate) const LOST_NS: u64 = 3_000_000_000;

/// How long a host's uplink must be down before a guest is moved away.
pub(crate) const CUT_OFF_NS: u64 = 300_000_000;

/// How long a host's disk must be reported as broken, and another one's as sound, before a guest moves between them.
/// Agents probe at different times, so a shorter time would move guests between hosts whose shared storage pauses.
const DISK_NS: u64 = 3_000_000_000;

/// How long a replica may take to leave before the agent checks whether to kill it.
pub(crate) const LEAVING_NS: u64 = 3_000_000_000;

/// Pause before a silent replica is asked again what its guest needs. It may only be starved, but a hung one must not delay
/// every decision.
const ASK_AGAIN_NS: u64 = 10_000_000_000;

/// How long after a crash a guest is booted again. The time doubles with each further crash in a row, up to
/// [`RESTART_DOUBLINGS`] times.
pub(crate) const RESTART_NS: u64 = 1_000_000_000;

/// The most doublings of [`RESTART_NS`].
pub(crate) const RESTART_DOUBLINGS: u32 = 6;

/// How long a guest must run before its next crash counts as the first one.
pub(crate) const STABLE_NS: u64 = 60_000_000_000;

/// The pause before a guest is booted again after this number of crashes in a row.
pub fn restart_pause_ns(crashes: u32) -> u64 {
    RESTART_NS << crashes.saturating_sub(1).min(RESTART_DOUBLINGS)
}

/// The progress of a VM's placement, while it has this number.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Placed {
    number: u64,
    /// When it last made progress.
    since_ns: u64,
    /// The stage at the last poll.
    stage: Stage,
    failed_transfers: u32,
    /// The time limit for the next progress.
    timeout_ns: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The VM has no primary yet, or its primary runs and the chosen standby has not begun to join.
    Bare,
    /// No replica runs the VM, and one asks the arbiter whether it may.
    Asking,
    /// A primary waits for its first standby.
    Booting,
    /// The VM's state is being sent to a standby.
    Transferring,
    /// Nothing is pending.
    Settled,
}

/// When each state began.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Times {
    now_ns: u64,
    placed: BTreeMap<String, Placed>,
    /// Excluded hosts, by VM and host: the number of failures, and when the exclusion was seen.
    out: BTreeMap<(String, String), (u32, u64)>,
    absent: BTreeMap<String, u64>,
    /// VMs that no host has.
    lost: BTreeMap<String, u64>,
    /// The generation of each VM at the last poll.
    generations: BTreeMap<String, u64>,
    /// The kind of host that has run each VM last. Its record is gone when a restore needs it.
    runners: BTreeMap<String, Kind>,
    /// What running guests need of their hosts, as far as their replicas have answered.
    needs: BTreeMap<String, PairStatus>,
    /// In which generation they were asked last, and when.
    asked: BTreeMap<String, (u64, u64)>,
    cut_off: BTreeMap<String, u64>,
    /// Hosts whose disks hang or fail, and those whose disks have no fault.
    broken_disks: BTreeMap<String, u64>,
    sound_disks: BTreeMap<String, u64>,
    /// Guests that run, and guests that have ended, by VM and the placement's `boot` value.
    running: BTreeMap<(String, Option<u64>), u64>,
    ended: BTreeMap<(String, Option<u64>), u64>,
    /// When replicas on this host were first told to leave, by VM and process ID.
    leaving: BTreeMap<(String, u32), u64>,
}

/// Whether a VM's first primary waits for its standby, and the guest has not started yet.
pub fn boots(vm: &Vm) -> bool {
    let primary = vm.placement.as_ref().and_then(|placement| placement.is.primary.as_ref());
    let waits = |replica: &Replica| matches!(replica.state, Phase::Waiting | Phase::Claiming | Phase::Preparing);
    vm.replicas.iter().any(|replica| Some(&replica.host) == primary && replica.role == Role::Waiting && waits(replica))
}

/// Whether a replica of the VM is listed that runs it, or could take it over.
pub fn is_somewhere(vm: &Vm) -> bool {
    vm.replicas.iter().any(|replica| match replica.role {
        Role::Primary | Role::Unprotected => !vm.is_over(replica),
        Role::Backup => replica.state != Phase::Connecting,
        Role::Waiting => true,
        Role::Retired => false,
    })
}

/// Whether the host whose replica a VM awaits says that the start of it is queued or under way.
pub fn is_starting(view: &View, name: &str) -> bool {
    let Some((vm, placement)) = view.vms.get(name).and_then(|vm| Some((vm, &vm.placement.as_ref()?.is))) else {
        return false;
    };
    let awaited = if vm.runner().is_some() || boots(vm) { &placement.standby } else { &placement.primary };
    awaited.as_ref().is_some_and(|host| {
        // Such a standby has nothing left to do but reach its primary, and the link may be broken.
        let is_connecting =
            vm.replicas.iter().any(|replica| replica.host == *host && replica.state == Phase::Connecting);
        !is_connecting && view.agent(host).is_some_and(|agent| agent.starting.contains(name))
    })
}

/// Whether a process of a VM may run without a record: one of its hosts lists the process, or has no agent to ask.
fn may_be_unlisted(view: &View, name: &str) -> bool {
    let placement = view.vms.get(name).and_then(|vm| vm.placement.as_ref());
    let may_have_it = |host: &String| view.agent(host).is_none_or(|agent| agent.replicas.iter().any(|vm| vm == name));
    placement.is_some_and(|placement| placement.is.hosts().any(may_have_it))
}

/// Whether a replica may be saving a recording. Its agent learns how the guest has ended only after that.
fn may_be_saving(vm: &Vm) -> bool {
    vm.spec.as_ref().is_some_and(|spec| spec.is.keep.is_some())
        && vm.replicas.iter().any(|replica| replica.role == Role::Retired)
}

fn timeout_ns(vm: &Vm) -> u64 {
    let specified = vm.spec.as_ref().and_then(|spec| Some(spec.is.guest.as_ref()?.image.as_ref()?.id));
    let mib = specified.or_else(|| vm.runner()?.image).map_or(0, |image| image.bytes >> 20);
    mib.saturating_sub(LARGE_IMAGE_MIB).saturating_mul(IMAGE_TIMEOUT_PER_MIB_NS).saturating_add(TIMEOUT_NS)
}

fn boot_timeout_ns(vm: &Vm) -> u64 {
    let guest = vm.spec.as_ref().and_then(|spec| spec.is.guest.as_ref());
    let stock = guest.filter(|guest| guest.is_stock());
    let bytes = stock.and_then(|guest| guest.image.as_ref()).map_or(0, |image| image.id.bytes.min(MAX_FILE_BYTES));
    timeout_ns(vm).max(TIMEOUT_NS + (bytes >> 20) * TIMEOUT_PER_MIB_NS)
}

/// Doubles a time limit with each failure of a chosen host. Otherwise hosts that are only slow would never succeed.
fn backed_off(limit_ns: u64, placement: &Placement) -> u64 {
    let failed = placement.out.iter().filter(|out| out.why == Why::Failed && placement.names(&out.host));
    limit_ns.saturating_mul(1 << failed.map(|out| out.times).max().unwrap_or(0).min(RETRY_DOUBLINGS))
}

fn stage(vm: &Vm) -> Stage {
    let standby = vm.placement.as_ref().and_then(|placement| placement.is.standby.as_ref());
    let protector = || vm.runner().and_then(|replica| replica.peer.as_ref());
    match vm.condition() {
        // The old standby protects the VM until the new one has joined.
        Condition::Protected if standby.is_some() && standby != protector() => Stage::Bare,
        Condition::Protected => Stage::Settled,
        Condition::Joining => Stage::Transferring,
        Condition::Unprotected => Stage::Bare,
        Condition::Waiting | Condition::Down if boots(vm) => Stage::Booting,
        Condition::Waiting => Stage::Asking,
        // This matters only if the VM is to be booted: then its primary is still missing.
        Condition::Down => Stage::Bare,
    }
}

impl Times {
    /// Updates the times from a view, at `now_ns` on the caller's clock.
    pub fn poll(&mut self, now_ns: u64, view: &View) {
        self.now_ns = now_ns;
        self.placed.retain(|vm, _| view.vms.get(vm).is_some_and(|vm| vm.placement.is_some()));
        let mut out = BTreeMap::new();
        for (name, vm) in &view.vms {
            let Some(placement) = vm.placement.as_ref().map(|placement| &placement.is) else { continue };
            let stage = stage(vm);
            let fresh = || Placed {
                number: placement.number,
                since_ns: now_ns,
                stage,
                failed_transfers: 0,
                timeout_ns: backed_off(boot_timeout_ns(vm), placement),
            };
            let placed = self.placed.entry(name.clone()).or_insert_with(fresh);
            if placed.number != placement.number {
                *placed = fresh();
            }
            let fell = placed.stage == Stage::Transferring && stage == Stage::Bare;
            placed.failed_transfers += u32::from(fell);
            if placed.stage != stage || matches!(stage, Stage::Transferring | Stage::Settled) || is_starting(view, name)
            {
                placed.since_ns = now_ns;
            }
            placed.stage = stage;
            if vm.runner().is_some() {
                placed.timeout_ns = backed_off(timeout_ns(vm), placement);
            }
            for entry in &placement.out {
                let key = (name.clone(), entry.host.clone());
                let since =
                    self.out.get(&key).filter(|(times, _)| *times == entry.times).map_or(now_ns, |(_, since)| *since);
                out.insert(key, (entry.times, since));
            }
        }
        self.out = out;
        let named = view.vms.values().filter_map(|vm| vm.placement.as_ref()).flat_map(|placement| placement.is.hosts());
        let agent = |host: &String| view.hosts.get(host).and_then(|host| host.record.as_ref());
        let absent: Vec<String> = named.filter(|host| agent(host).is_none()).cloned().collect();
        self.absent = kept(&self.absent, absent, now_ns);
        // A new generation shows that a host has just had the VM. Its record may still be on its way.
        let generations: BTreeMap<_, _> = view.vms.iter().map(|(name, vm)| (name.clone(), vm.generation())).collect();
        self.lost.retain(|vm, _| self.generations.get(vm) == generations.get(vm));
        self.generations = generations;
        self.asked.retain(|vm, (generation, _)| {
            view.vms.get(vm).and_then(Vm::runner).is_some_and(|it| it.generation == *generation)
        });
        self.needs.retain(|vm, _| self.asked.contains_key(vm));
        self.runners.retain(|vm, _| view.vms.contains_key(vm));
        self.runners.extend(
            view.vms.iter().filter_map(|(name, vm)| Some((name.clone(), Kind::of(agent(&vm.runner()?.host)?)))),
        );
        let lost =
            view.vms.iter().filter(|(_, vm)| !is_somewhere(vm) && !may_be_saving(vm)).map(|(name, _)| name.clone());
        self.lost = kept(&self.lost, lost.collect(), now_ns);
        let hosts = |wanted: fn(&Host) -> bool| {
            view.hosts.keys().filter(|host| agent(host).is_some_and(wanted)).cloned().collect()
        };
        self.cut_off = kept(&self.cut_off, hosts(|agent| agent.uplink == Some(false)), now_ns);
        self.broken_disks = kept(&self.broken_disks, hosts(sick_disk::is_broken), now_ns);
        self.sound_disks = kept(&self.sound_disks, hosts(|agent| sick_disk::Sickness::of(agent).is_none()), now_ns);
        let guests = |wanted: fn(&Vm, &Placement) -> bool| {
            let placed = view.vms.iter().filter_map(|(name, vm)| Some((name, vm, &vm.placement.as_ref()?.is)));
            placed
                .filter(|(_, vm, placement)| wanted(vm, placement))
                .map(|(name, _, of)| (name.clone(), of.boot))
                .collect()
        };
        self.running = kept(&self.running, guests(|vm, _| vm.runner().is_some()), now_ns);
        self.ended = kept(&self.ended, guests(|_, placement| placement.ended.is_some()), now_ns);
    }

    /// Takes a time in which this host was starved out of the timeouts that blame a host or a replica. Those may only have
    /// waited for a processor, or for an answer of this host.
    pub fn discount(&mut self, starved_ns: u64, view: &View) {
        if starved_ns == 0 {
            return;
        }
        let placed = self.placed.values_mut().map(|placed| &mut placed.since_ns);
        // After a power cut, no process is left that could be slow, and the restores must not wait.
        let lost = self.lost.iter_mut().filter(|(vm, _)| may_be_unlisted(view, vm)).map(|(_, since_ns)| since_ns);
        for since_ns in placed.chain(lost).chain(self.absent.values_mut()).chain(self.leaving.values_mut()) {
            *since_ns += starved_ns;
        }
    }

    /// Updates the times of the replicas on this host that are to leave.
    pub fn observe_leaving(&mut self, leaving: impl IntoIterator<Item = (String, u32)>) {
        self.leaving = kept(&self.leaving, leaving.into_iter().collect(), self.now_ns);
    }

    /// No times, but these answers of the replicas.
    pub fn with_needs(needs: BTreeMap<String, PairStatus>) -> Self {
        Times { needs, ..Times::default() }
    }

    /// True once in each generation, and then after each `ASK_AGAIN_NS` until the replica has answered.
    pub fn begins_to_ask(&mut self, vm: &str, runner: &Replica) -> bool {
        let is_due = |(_, at_ns): &(u64, u64)| !self.needs.contains_key(vm) && self.long(Some(at_ns), ASK_AGAIN_NS);
        let begins = self.asked.get(vm).is_none_or(is_due);
        if begins {
            self.asked.insert(vm.into(), (runner.generation, self.now_ns));
        }
        begins
    }

    /// Remembers what the replicas report of their pairs, by VM.
    pub fn note_needs(&mut self, needs: BTreeMap<String, PairStatus>) {
        self.needs.extend(needs);
    }

    pub(super) fn needs(&self, vm: &str) -> Option<&PairStatus> {
        self.needs.get(vm)
    }

    /// The kind of host on which a VM has run last.
    pub fn last_runner(&self, vm: &str) -> Option<&Kind> {
        self.runners.get(vm)
    }

    fn long(&self, since_ns: Option<&u64>, wanted_ns: u64) -> bool {
        since_ns.is_some_and(|since| self.now_ns.saturating_sub(*since) >= wanted_ns)
    }

    /// Whether a VM's placement has made no progress within its time limit.
    pub(crate) fn is_late(&self, vm: &str) -> bool {
        self.placed.get(vm).is_some_and(|placed| {
            placed.failed_transfers >= MAX_FAILED_TRANSFERS
                || (placed.stage != Stage::Settled && self.long(Some(&placed.since_ns), placed.timeout_ns))
        })
    }

    /// Whether a host that has a replica, or is to have one, has lost its agent.
    pub fn is_gone(&self, host: &str) -> bool {
        self.long(self.absent.get(host), GONE_NS)
    }

    /// Whether no host has had a VM for so long that none will take it over. `timeout_ms`: the pair's time-out.
    pub fn is_lost(&self, vm: &str, timeout_ms: u64) -> bool {
        self.long(self.lost.get(vm), timeout_ms.saturating_mul(1_000_000).saturating_add(LOST_NS))
    }

    /// Whether a VM's guest has run for so long that earlier crashes no longer count.
    pub(crate) fn is_stable(&self, vm: &str, placement: &Placement) -> bool {
        self.long(self.running.get(&(vm.to_owned(), placement.boot)), STABLE_NS)
    }

    /// Whether the pause after a crash or a loss is over. There is none after the first loss.
    pub(crate) fn may_restart(&self, vm: &str, placement: &Placement) -> bool {
        let since = match placement.ended {
            Some(_) => self.ended.get(&(vm.to_owned(), placement.boot)),
            None => self.lost.get(vm),
        };
        let ends = placement.ends_in_a_row();
        ends == 0 || self.long(since, restart_pause_ns(ends))
    }

    /// Whether a host's uplink has been down for too long.
    pub fn is_cut_off(&self, host: &str) -> bool {
        self.long(self.cut_off.get(host), CUT_OFF_NS)
    }

    /// Whether the disk of the host `from` has hung or failed for too long, while that of `to` has worked.
    pub(super) fn has_better_disk(&self, from: &str, to: &str) -> bool {
        self.long(self.broken_disks.get(from), DISK_NS) && self.long(self.sound_disks.get(to), DISK_NS)
    }

    /// Whether a host that was excluded after a failure may be tried again.
    pub(crate) fn may_try_again(&self, vm: &str, out: &Out) -> bool {
        let (times, since) = match self.out.get(&(vm.to_owned(), out.host.clone())) {
            Some((times, since)) if *times == out.times => (*times, since),
            _ => return false,
        };
        self.long(Some(since), RETRY_NS << times.saturating_sub(1).min(RETRY_DOUBLINGS))
    }

    /// Whether a replica on this host has taken too long to leave.
    pub fn is_overdue(&self, vm: &str, pid: u32) -> bool {
        self.long(self.leaving.get(&(vm.to_owned(), pid)), LEAVING_NS)
    }
}

fn kept<K: Ord>(before: &BTreeMap<K, u64>, now: Vec<K>, now_ns: u64) -> BTreeMap<K, u64> {
    now.into_iter()
        .map(|key| {
            let since = before.get(&key).copied().unwrap_or(now_ns);
            (key, since)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use lockstep_image::roots::RootId;
    use lockstep_spec::{Guest, Image, VmSpec};

    use super::*;
    use crate::state::Versioned;

    #[test]
    fn a_silent_replica_is_asked_again_until_it_answers() {
        let (mut view, mut times) = (View::default(), Times::default());
        let runner = Replica { role: Role::Primary, generation: 1, ..Replica::default() };
        view.vms.insert("vm".into(), Vm { replicas: vec![runner.clone()], ..Vm::default() });
        let asks = [0, 1, 10, 11, 99].map(|seconds| {
            times.poll(seconds * 1_000_000_000, &view);
            times.note_needs(BTreeMap::from_iter((seconds > 10).then(|| ("vm".into(), PairStatus::default()))));
            times.begins_to_ask("vm", &runner)
        });
        assert_eq!(asks, [true, false, true, false, false]);
    }

    #[test]
    fn a_large_kernel_or_image_gets_more_time_to_start() {
        for (option, mib, is_late_after_10_s) in
            [("--kernel=/vmlinuz", 500, false), ("--container", 500, true), ("--container", 1000, false)]
        {
            let image = Some(Image { id: RootId { bytes: mib << 20, digest: 0 }, origin: None, is_file: false });
            let guest = Some(Guest {
                image,
                options: lockstep_spec::options::Options::parse(&[option.into()]).unwrap().into(),
                ..Guest::default()
            });
            let spec = Some(Versioned { is: VmSpec { guest, ..VmSpec::default() }, version: 0 });
            let (mut view, mut times) = (View::default(), Times::default());
            view.vms.insert("vm".into(), Vm { spec, placement: Some(Versioned::default()), ..Vm::default() });
            let late = [0, 10, 20].map(|seconds| {
                times.poll(seconds * 1_000_000_000, &view);
                times.is_late("vm")
            });
            assert_eq!(late, [false, is_late_after_10_s, true], "{option}");
        }
    }
}
