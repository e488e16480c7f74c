//! Checks that only look at the host.

use std::fs::OpenOptions;
use std::io::ErrorKind;
use std::process::Command;

use caps::{CapSet, Capability};
use lockstep_abi::cpu::host;
use lockstep_machine::machine::cpu::Level;
use lockstep_machine::machine::vcpu::{self, KvmError, Vcpu};
use lockstep_machine::machine::{Backend, cpuid, memory, processors, requirements};
use lockstep_os::priority::set_realtime_priority;
use lockstep_transport::KeysError;
use nix::libc;

use super::{CheckStatus, Finding};

/// The remedy for a processor that does not meet the [`requirements`]. The error says how to get one that does.
const NO_PROGRAMS: &str = "No container runs here until that is changed.";

fn make_machine() -> anyhow::Result<Vcpu> {
    Ok(Vcpu::new(memory::map(memory::MIN)?, None, &cpuid::template(&vcpu::host_cpuid()?), true)?)
}

/// What KVM offers, and whether the back end makes a machine as lockstep needs it.
pub(super) fn kvm_and_backend() -> [Finding; 2] {
    let backend = Backend::current();
    if backend == Backend::Kvm {
        let kvm = kvm(make_machine().and_then(|_| Ok(vcpu::kvm_runs_programs()?)));
        let is_there = kvm.verdict != CheckStatus::Failed;
        return [kvm, if is_there { Finding::ok("backend", backend.name()) } else { Finding::skipped("backend") }];
    }
    let kvm = match vcpu::usable_kvm() {
        Ok(()) => Finding::ok("kvm", "usable, but not chosen"),
        Err(error) => Finding { verdict: CheckStatus::Warning, ..kvm(Err(error.into())) },
    };
    let detail = format!(
        "{backend}: stock kernels (--kernel) cannot run, and generated code with `rdtsc` needs the slower safe mode"
    );
    let remedy = match requirements::are_met() {
        true => "It needs Linux 5.15 or later, and a container must allow seccomp filters and memfd_create.",
        false => NO_PROGRAMS,
    };
    [
        kvm,
        make_machine().map_or_else(
            |error| Finding::failed("backend", format!("{error:#}"), remedy),
            |_| Finding::ok("backend", detail),
        ),
    ]
}

fn kvm(made: anyhow::Result<()>) -> Finding {
    let error = match made {
        Ok(()) if processors::host_kind() & host::SOFTWARE == 0 => {
            let bits = std::fs::read_to_string("/sys/module/kvm_intel/parameters/eptad").unwrap_or_default();
            return Finding::ok("kvm", describe_hardware(&bits));
        }
        Ok(()) => {
            let detail = "no hardware virtualisation (PVM): stock kernels (--kernel) cannot run, and generated code with \
                          `rdtsc` needs the slower safe mode";
            return Finding::warning(
                "kvm",
                detail,
                "Most programs need neither. For the others, use a host with VT-x or AMD-V.",
            );
        }
        Err(error) => error,
    };
    let remedy = match error.downcast_ref() {
        Some(KvmError::Open(cause)) if matches!(cause.errno(), libc::EACCES | libc::EPERM) => {
            "Join the group of /dev/kvm (sudo usermod -aG kvm $USER) and log in again."
        }
        Some(KvmError::Open(_) | KvmError::NotKvm(_)) if requirements::is_in_vm() => {
            "This host is a VM. For KVM, set its processor type to `host`, and turn on nested virtualisation below it. A \
             container needs --device /dev/kvm."
        }
        Some(KvmError::Open(_) | KvmError::NotKvm(_)) => {
            "Turn on VT-x or AMD-V in the firmware, and load kvm_intel or kvm_amd. A container needs --device /dev/kvm."
        }
        Some(KvmError::Missing(_)) if vcpu::usable_kvm().is_ok() && !requirements::are_met() => NO_PROGRAMS,
        Some(KvmError::Missing(_)) => "Use Linux 5.10 or later.",
        _ => "Stop other hypervisors, such as VirtualBox, and look at `dmesg`.",
    };
    Finding::failed("kvm", format!("{error:#}"), remedy)
}

/// `eptad`: that parameter of `kvm_intel`. With it, the processor's walks count as writes to the guest's page tables.
fn describe_hardware(eptad: &str) -> &'static str {
    match eptad.trim() {
        "Y" => {
            "hardware virtualisation; preemptions and checkpoints also carry each page table in use (kvm_intel.eptad)"
        }
        _ => "hardware virtualisation",
    }
}

/// Whether the kernel is recent enough, and has no known fault.
pub(super) fn kernel() -> Finding {
    judge_kernel(std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim())
}

fn judge_kernel(release: &str) -> Finding {
    let mut numbers = release.split(|letter: char| !letter.is_ascii_digit()).map(|number| number.parse().unwrap_or(0));
    let version: [u32; 3] = std::array::from_fn(|_| numbers.next().unwrap_or(0));
    let named = format!("Linux {release}");
    if version == [0; 3] {
        Finding::warning("kernel", "its version is unknown", "Mount /proc.")
    } else if version < [5, 10, 0] {
        Finding::failed("kernel", format!("{named} may lack KVM's filter of MSRs"), "Use Linux 5.10 or later.")
    } else if ([5, 17, 0]..=[5, 19, 11]).contains(&version) {
        let detail = format!("{named} loses registers when it moves a guest that an earlier lockstep has booted");
        Finding::warning("kernel", detail, "Use Linux 5.19.12 or later, or boot such guests again.")
    } else {
        Finding::ok("kernel", named)
    }
}

/// What guests get of the processor.
pub(super) fn processor() -> Finding {
    let Ok(offered) = vcpu::host_cpuid() else { return Finding::skipped("processor") };
    let cpu = cpuid::offered(&offered);
    let cores = match (processors::is_hybrid(), processors::host_kind() & host::EFFICIENCY_CORES != 0) {
        (false, _) => "",
        (true, false) => ", on the performance cores",
        (true, true) => ", on the efficiency cores",
    };
    let detail = format!("{}; guests get {cpu}{cores}", cpuid::CpuKind::of(&cpuid::template(&offered)));
    if cpu.level == Level::V1 {
        let remedy = "Images of RHEL 9 and its relatives need x86-64-v2. In a VM, ask for the host's processor model.";
        return Finding::warning("processor", detail, remedy);
    }
    Finding::ok("processor", detail)
}

/// Whether heartbeats can get real-time priority.
pub(super) fn priority() -> Finding {
    if std::thread::spawn(set_realtime_priority).join().unwrap_or(false) {
        return Finding::ok("priority", "heartbeats run in real time");
    }
    let detail = "heartbeats have no real-time priority, so a busy host may be taken for dead";
    Finding::warning("priority", detail, "Run it as root or with CAP_SYS_NICE, or raise --timeout.")
}

/// Whether guests can get a TAP device.
pub(super) fn network() -> Finding {
    if let Err(error) = OpenOptions::new().read(true).write(true).open("/dev/net/tun") {
        let remedy = "Load the module `tun`; a container needs --device /dev/net/tun. Or use --net socket=PATH.";
        return Finding::warning("network", format!("cannot open /dev/net/tun: {error}"), remedy);
    }
    if caps::has_cap(None, CapSet::Effective, Capability::CAP_NET_ADMIN).unwrap_or(false) {
        return Finding::ok("network", "TAP devices can be made");
    }
    let remedy = "Make one as root: ip tuntap add tap0 mode tap user $USER. Agents run as root.";
    Finding::warning("network", "this user cannot make TAP devices", remedy)
}

/// Whether a firewall like Docker's keeps packets from routed and bridged guests. `None`: there is none, or this user
/// cannot see it.
pub(super) fn firewall() -> Option<Finding> {
    const DROPS: &str = "the chain FORWARD of iptables drops packets by default";
    const ADMIT: &str = "Published ports and addresses on the LAN work regardless. For routed guests: iptables -I \
                         FORWARD -i ls+ -j ACCEPT, and the same with -o. For a bridge: \
                         iptables -I FORWARD -i br0 -o br0 -j ACCEPT.";
    let rules = String::from_utf8(Command::new("iptables").arg("--list-rules").output().ok()?.stdout).ok()?;
    rules.lines().find(|rule| *rule == "-P FORWARD DROP")?;
    let is_dockers = |bridge: &str| bridge.starts_with("docker") || bridge.starts_with("br-") && bridge.len() == 15;
    let admitted = rules.lines().filter_map(|rule| match Vec::from_iter(rule.split(' '))[..] {
        ["-A", _, "-o", "ls+", "-j", "ACCEPT"] => Some("routed guests"),
        ["-A", _, "-i", from, "-o", to, "-j", "ACCEPT"] if from == to && !is_dockers(from) => Some(from),
        _ => None,
    });
    Some(match Vec::from_iter(admitted).join(", ") {
        none if none.is_empty() => {
            Finding::warning("firewall", format!("{DROPS}, also those of routed and bridged guests"), ADMIT)
        }
        admitted => Finding::ok("firewall", format!("{DROPS}, and has rules for {admitted}")),
    })
}

/// Whether this host can prove to others who it is.
pub(super) fn keys() -> Finding {
    const ISSUE: &str = "`lockstep cluster init`, `join` and `login` make keys. Or make them with `lockstep keys init` \
                         and `lockstep keys issue`, and copy this host's file there.";
    let settings = lockstep_transport::settings();
    if settings.insecure_plaintext {
        let detail = "whoever reaches the network can read and change VMs (--insecure-plaintext)";
        return Finding::warning("keys", detail, "Use keys: see `lockstep help keys`.");
    }
    match lockstep_transport::check_keys() {
        Ok(path) => Finding::ok("keys", path.display().to_string()),
        Err(KeysError::Read { path, source }) if source.kind() == ErrorKind::NotFound && settings.keys.is_none() => {
            Finding::warning("keys", format!("there is no {}, so other hosts cannot be reached", path.display()), ISSUE)
        }
        Err(KeysError::Read { path, source }) => {
            let remedy = "Name this host's file with --keys, and let this user read it.";
            Finding::failed("keys", format!("cannot read {}: {source}", path.display()), remedy)
        }
        Err(KeysError::Exposed(path)) => {
            Finding::failed("keys", format!("every user can read {path}"), &format!("chmod 600 {path}"))
        }
        Err(error @ KeysError::Invalid { .. }) => Finding::failed("keys", error.to_string(), ISSUE),
        Err(KeysError::NotBuilt) => Finding::warning(
            "keys",
            "this program has no TLS, so other hosts cannot be reached",
            "Build it with its default features.",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::CheckStatus;
    use super::*;

    #[test]
    fn the_accessed_and_dirty_bits_of_ept_are_named() {
        assert_eq!(["Y\n", "N\n", ""].map(|eptad| describe_hardware(eptad).contains("eptad")), [true, false, false]);
    }

    #[test]
    fn kernels_are_judged_by_their_numbers() {
        for (release, verdict) in [
            ("5.4.0-150-generic", CheckStatus::Failed),
            ("5.10.0-28-amd64", CheckStatus::Ok),
            ("5.19.0-50-generic", CheckStatus::Warning),
            ("5.19.12", CheckStatus::Ok),
            ("6.1-rc1", CheckStatus::Ok),
            ("", CheckStatus::Warning),
        ] {
            assert_eq!(judge_kernel(release).verdict, verdict, "{release}");
        }
    }
}
