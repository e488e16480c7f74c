//! Warns of the files that a program has written outside of its volumes. Docker keeps them through a restart.

use std::time::Duration;

use lockstep_abi::exec::pod;
use lockstep_cluster::state::consoles;
use lockstep_hypervisor::console::exec::order::Order;
use lockstep_hypervisor::status::GuestState;
use tokio::time::timeout;

use super::orders::Managed;

/// A guest that does not answer must still be stopped.
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_SHOWN: usize = 3;

/// For a `container` of a VM that is about to end; empty: its only one. `who`: its name for the user.
pub async fn warn(managed: &Managed, vm: &str, container: &str, who: &str) {
    let ask = async {
        let runner = managed.view().ok()?.vms.get(vm)?.runner()?.clone();
        runner.port().status(TIMEOUT).await.ok().filter(|status| status.guest == GuestState::Running)?;
        let hosts = consoles::follow_registered(vm, &managed.arbiter).await.ok()?;
        Order { verb: pod::UNSAVED, container, argument: 0 }.give(Some(vm), hosts, TIMEOUT).await.ok()
    };
    let answer = timeout(TIMEOUT, ask).await.ok().flatten().unwrap_or_default();
    let shown = Vec::from_iter(answer.lines().take(MAX_SHOWN).map(|path| path.replace(char::is_control, "?")));
    if !shown.is_empty() {
        note!(
            "warning: `{who}` loses the files that it has written outside of its volumes: {}{}. Only a volume keeps them",
            shown.join(", "),
            if answer.lines().count() > MAX_SHOWN { ", and more" } else { "" }
        );
    }
}
