//! The features of the releases up to 0.5, whose agents announce none. These lists never change.

use crate::records::Host;

/// The settings that are older than 0.4. An agent that lacks one names it when it is to boot the guest.
const EARLY: &str = "env volume workdir user container host-files-in-root entrypoint stop-signal hostname strace \
    health-cmd health-word health-interval health-timeout health-start-period health-start-interval health-retries \
    no-healthcheck";
const OF_0_4: &str = "tmpfs file-access client-addresses compose-service kernel initrd cpus networks on-demand \
    files-in-volumes";
const OF_0_5: &str = "ulimit sysctl shm-size read-only writable-file no-stdin extra-host search-domain forward-dns \
    internal pod pod-started image argument restart after share";

/// Whether an agent has the feature with this name. `None`: none of those releases has it.
pub(super) fn has(agent: &Host, name: &str) -> Option<bool> {
    let mut numbers = agent.program.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    match name {
        // Releases 0.2 and 0.3 have the same version, but the second has these fields.
        "images" | "recordings" | "restart-policies" => Some(agent.control.is_some()),
        "ports" => Some(agent.routes.is_some()),
        _ => [(EARLY, (0, 0)), (OF_0_4, (0, 4)), (OF_0_5, (0, 5))]
            .into_iter()
            .find(|(names, _)| names.split(' ').any(|known| known == name))
            .map(|(_, first)| version >= first),
    }
}
