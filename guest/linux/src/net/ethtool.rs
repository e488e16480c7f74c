//! `SIOCETHTOOL`: what a device says about its link and its driver.

use lockstep_inet::Device;

use crate::errno::{Answer, EOPNOTSUPP};
use crate::memory::user;

const ETHTOOL_GSET: u32 = 1;
const ETHTOOL_GDRVINFO: u32 = 3;
const ETHTOOL_GLINK: u32 = 10;

/// `struct ethtool_cmd`. As with Linux's driver, a virtio card has no known speed, duplex mode or port.
fn settings() -> [u8; 44] {
    /// The offsets of the speed's two halves, of the duplex mode and of the port.
    const UNKNOWN: [usize; 6] = [12, 13, 28, 29, 14, 15];
    let mut settings = [0; 44];
    settings[0] = ETHTOOL_GSET as u8;
    UNKNOWN.into_iter().for_each(|at| settings[at] = 0xff);
    settings
}

/// `struct ethtool_drvinfo`
fn driver() -> [u8; 196] {
    const NAME: &[u8] = b"virtio_net";
    let mut driver = [0; 196];
    driver[0] = ETHTOOL_GDRVINFO as u8;
    driver[4..][..NAME.len()].copy_from_slice(NAME);
    driver
}

/// Answers the request at this address.
pub(super) fn answer(device: Device, at: u64) -> Answer<()> {
    match (user::get::<u32>(at)?, device) {
        (ETHTOOL_GLINK, _) => user::put(at, [ETHTOOL_GLINK, 1]),
        (ETHTOOL_GSET, Device::Card) => user::put(at, settings()),
        (ETHTOOL_GDRVINFO, Device::Card) => user::put(at, driver()),
        _ => Err(EOPNOTSUPP),
    }
}
