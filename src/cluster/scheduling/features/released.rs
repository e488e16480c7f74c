//! The features of the releases up to 0.5, whose agents announce none. These lists never change.

use std::sync::LazyLock;

use lockstep_transport::features::{Feature, Features};

use crate::records::Host;

/// The settings that are older than 0.4. An agent that lacks one names it when it is to boot the guest.
const EARLY: &str = "env volume workdir user container host-files-in-root entrypoint stop-signal hostname strace \
    health-cmd health-word health-interval health-timeout health-start-period health-start-interval health-retries \
    no-healthcheck";
const WITH_CONTROL: &str = "images recordings restart-policies";
const WITH_ROUTES: &str = "ports";
const OF_0_4: &str = "tmpfs file-access client-addresses compose-service kernel initrd cpus networks on-demand \
    files-in-volumes";
const OF_0_5: &str = "ulimit sysctl shm-size read-only writable-file no-stdin extra-host search-domain forward-dns \
    internal pod pod-started image argument restart after share";

pub(super) static ALL: LazyLock<Features> =
    LazyLock::new(|| listed([EARLY, WITH_CONTROL, WITH_ROUTES, OF_0_4, OF_0_5]));

fn listed(lists: impl IntoIterator<Item = &'static str>) -> Features {
    lists.into_iter().flat_map(|names| names.split(' ')).map(Feature::of_setting).collect()
}

/// Those that this agent has.
pub(super) fn features(agent: &Host) -> Features {
    let mut numbers = agent.program.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    let lists = [
        (EARLY, true),
        // Releases 0.2 and 0.3 have the same version, but the second has these fields.
        (WITH_CONTROL, agent.control.is_some()),
        (WITH_ROUTES, agent.routes.is_some()),
        (OF_0_4, version >= (0, 4)),
        (OF_0_5, version >= (0, 5)),
    ];
    listed(lists.into_iter().filter_map(|(names, has_them)| has_them.then_some(names)))
}
