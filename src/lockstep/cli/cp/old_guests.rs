//! Recognises the kernels that take no hard links and attributes.

use std::time::Duration;

use lockstep_admin::lookup::Access;
use lockstep_hypervisor::console_port::Port;

use crate::cli::args::hosts::Hosts;

/// Whether a host says that the guest's kernel is of release 0.5 or earlier, which name no version.
pub(super) async fn has_old_kernel(hosts: &Hosts) -> bool {
    const TIMEOUT: Duration = Duration::from_secs(2);
    let Ok(target) = hosts.find(Access::Control).await else { return false };
    for address in &target.addresses().await.unwrap_or_default() {
        if let Ok(status) = (Port { address, vm: target.registered_name() }).status(TIMEOUT).await
            && status.guest != lockstep_hypervisor::status::GuestState::Starting
        {
            return status.kernel.is_none_or(|kernel| kernel.is_ours && kernel.version.is_none());
        }
    }
    false
}
