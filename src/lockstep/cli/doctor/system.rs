//! Checks of how the host's system is set up. Each says something only if there is a reason.

use std::process::Command;

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};

use super::Finding;

pub(super) fn findings() -> impl Iterator<Item = Finding> {
    let rules = Command::new("iptables").arg("--list-rules").output().map(|it| it.stdout).unwrap_or_default();
    let mitigation = std::fs::read_to_string("/sys/devices/system/cpu/vulnerabilities/spec_store_bypass");
    let all = [ports(&String::from_utf8_lossy(&rules)), store_bypass(&mitigation.unwrap_or_default()), file_size()];
    #[cfg(feature = "cluster")]
    let all = [&all[..], &membership()].concat();
    all.into_iter().flatten()
}

#[cfg(feature = "cluster")]
fn membership() -> [Option<Finding>; 2] {
    use lockstep_agent::membership::{check_unit, obstacle};
    [
        obstacle().map(|(name, why)| Finding::failed("cluster", format!("{name}: {why}"), "See docs/guide/hosts.md.")),
        check_unit().err().map(|error| Finding::warning("unit", error.to_string(), "Only a cluster needs a unit.")),
    ]
}

/// Docker's published ports bypass the chain INPUT, and so ufw. Ours are ordinary sockets.
fn ports(rules: &str) -> Option<Finding> {
    let closes =
        |rule: &str| ["-P INPUT DROP", "-A INPUT -j DROP", "-A INPUT -j REJECT"].iter().any(|it| rule.starts_with(it));
    rules.lines().any(closes).then(|| {
        let detail =
            "the firewall drops incoming connections by default. Unlike in Docker, that includes published ports";
        Finding::warning("ports", detail, "Open each of them on every host, for example: ufw allow 8080/tcp.")
    })
}

fn store_bypass(mitigation: &str) -> Option<Finding> {
    mitigation.contains("seccomp").then(|| {
        let detail = "this kernel disables speculative store bypass in all processes with seccomp, which slows guests";
        let remedy = "Linux 5.16 and later do not. For the same here, boot with spec_store_bypass_disable=prctl.";
        Finding::warning("speculation", detail, remedy)
    })
}

fn file_size() -> Option<Finding> {
    let (bytes, _) = getrlimit(Resource::RLIMIT_FSIZE).ok().filter(|(soft, _)| *soft != RLIM_INFINITY)?;
    let detail = format!("files may have only {} MiB. So may volumes, and a guest's memory without KVM", bytes >> 20);
    Some(Finding::warning("limits", detail, "Lift the limit: ulimit -f unlimited."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_firewall_and_a_forced_mitigation_are_named() {
        assert!(ports("-P INPUT DROP\n-P FORWARD DROP\n-N ufw-user-input\n").is_some());
        assert!(ports("-P INPUT ACCEPT\n-P FORWARD DROP\n-A INPUT -s 10.0.0.9/32 -j DROP\n").is_none());
        assert!(store_bypass("Mitigation: Speculative Store Bypass disabled via prctl and seccomp\n").is_some());
        assert!(store_bypass("Mitigation: Speculative Store Bypass disabled via prctl\n").is_none());
    }
}
