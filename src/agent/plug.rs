//! Manages the host's network for an agent: creates a TAP device for each guest's card, connects it to the bridge or
//! routes to it, and checks the uplink.
//!
//! The devices are created by `ip` (iproute2), which every host with a bridge has.

use std::net::Ipv4Addr;
use std::process::Stdio;

use lockstep_hypervisor::net::tap;
#[doc(inline)]
pub use lockstep_spec::card::ROUTER;
use nix::net::if_::InterfaceFlags;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The Ethernet address of that router.
const ROUTER_MAC: &str = "52:55:a9:fe:00:01";

/// Why there is no TAP device.
#[derive(Debug, thiserror::Error)]
pub enum PlugError {
    /// `ip` cannot be started.
    #[error("cannot start `ip`, which makes TAP devices: install iproute2")]
    NoIp(#[source] std::io::Error),
    /// `ip` failed.
    #[error("no TAP device {device} in the bridge {bridge}: {message}")]
    Ip {
        /// The device.
        device: String,
        /// The bridge.
        bridge: String,
        /// The error message of `ip`.
        message: String,
    },
}

/// The name of a VM's TAP device on a host. It is always the same, and short enough for a network interface (15 bytes).
pub fn device_of(host: &str, vm: &str) -> String {
    let hash = xxhash_rust::xxh3::xxh3_64(format!("{host}\0{vm}").as_bytes());
    format!("ls{:012x}", hash & 0xffff_ffff_ffff)
}

/// Creates a TAP device and connects it to a bridge. Replaces a device that a killed process has left behind.
pub async fn plug(device: &str, bridge: &str) -> Result<(), PlugError> {
    unplug(device).await;
    // A bridge takes the smallest MTU of its members, and drops longer packets.
    let mtu = tap::mtu(bridge).map_or_else(String::new, |mtu| format!("mtu {mtu}"));
    // Unless it was given one, it also takes their lowest MAC address, which would then be the host's.
    let [a, b, c, d, ..] = xxhash_rust::xxh3::xxh3_64(device.as_bytes()).to_le_bytes();
    let mac = format!("fe:ff:{a:02x}:{b:02x}:{c:02x}:{d:02x}");
    let lines = format!(
        "tuntap add dev {device} mode tap\nlink set dev {device} addrgenmode none address {mac} {mtu}\nlink set dev \
         {device} master {bridge} up\n"
    );
    match ip(&lines).await {
        Ok(None) => Ok(()),
        Ok(Some(message)) => {
            unplug(device).await;
            Err(PlugError::Ip { device: device.into(), bridge: bridge.into(), message })
        }
        Err(error) => Err(PlugError::NoIp(error)),
    }
}

/// Creates the TAP device of a guest with a routed address.
pub(super) async fn plug_routed(device: &str) -> anyhow::Result<()> {
    unplug(device).await;
    let lines = format!(
        "tuntap add dev {device} mode tap\nlink set dev {device} addrgenmode none address {ROUTER_MAC}\naddress add \
         {ROUTER}/32 dev {device} scope link\nlink set dev {device} up\n"
    );
    let Some(message) = ip(&lines).await.map_err(PlugError::NoIp)? else { return Ok(()) };
    unplug(device).await;
    anyhow::bail!("no TAP device {device}: {message}")
}

/// Routes an address to a TAP device.
pub(super) async fn route(device: &str, address: Ipv4Addr) -> anyhow::Result<()> {
    let failure =
        ip(&format!("route replace {address}/32 dev {device} proto static\n")).await.map_err(PlugError::NoIp)?;
    failure.map_or(Ok(()), |message| Err(anyhow::anyhow!("no route to {address}: {message}")))
}

/// Removes that route if it exists.
pub(super) async fn unroute(device: &str, address: Ipv4Addr) {
    let _ = ip(&format!("route delete {address}/32 dev {device}\n")).await;
}

/// Removes a TAP device if it exists.
pub(crate) async fn unplug(device: &str) {
    // The device may not exist.
    let _ = ip(&format!("link delete dev {device}\n")).await;
}

/// Runs some lines through `ip -batch`. Returns its error message if it fails.
async fn ip(lines: &str) -> std::io::Result<Option<String>> {
    let mut child = Command::new("ip")
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // If `ip` has stopped reading, its standard error says why.
        let _ = stdin.write_all(lines.as_bytes()).await;
    }
    let output = child.wait_with_output().await?;
    let message = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    Ok((!output.status.success()).then_some(message))
}

/// Whether an interface is up and has a carrier. Returns false if that cannot be found out.
pub(crate) fn has_carrier(interface: &str) -> bool {
    let wanted = InterfaceFlags::IFF_UP | InterfaceFlags::IFF_LOWER_UP;
    nix::ifaddrs::getifaddrs()
        .is_ok_and(|mut all| all.any(|one| one.interface_name == interface && one.flags.contains(wanted)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_has_a_name_of_its_own_that_the_kernel_takes() {
        let devices = [("a", "vm"), ("b", "vm"), ("a", "vm2"), ("av", "m")].map(|(host, vm)| device_of(host, vm));
        assert!(devices.iter().all(|device| device.len() < 16), "{devices:?}");
        assert_eq!(devices.iter().collect::<std::collections::BTreeSet<_>>().len(), 4);
        assert_eq!(device_of("a", "vm"), devices[0]);
    }

    #[test]
    fn the_loopback_interface_has_a_carrier_and_one_that_is_not_there_has_none() {
        assert!(has_carrier("lo") && !has_carrier("there-is-none"));
    }
}
