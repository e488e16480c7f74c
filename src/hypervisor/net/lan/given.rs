//! The settings of an `--address` that only a boot carries out.

use std::net::Ipv4Addr;

use crate::net::user::setting;

/// Those that this host was given. A backup or a copy gets a guest that has its own already.
#[derive(Clone, Copy, Debug, Default)]
pub struct Given {
    /// The length of the prefix.
    pub prefix: Option<u8>,
    /// `gw=`.
    pub gateway: Option<Ipv4Addr>,
    /// `mac=`.
    pub mac: Option<[u8; 6]>,
}

impl Given {
    /// Warns of each that differs from that of the guest with this command line and card.
    pub(in crate::net) fn compare(&self, command_line: &str, mac: [u8; 6]) {
        let text = |mac: [u8; 6]| mac.map(|byte| format!("{byte:02x}")).join(":");
        let (mac, prefix) = (text(mac), setting(command_line, "ip=").and_then(|ip| ip.split('/').nth(1)));
        for (key, given, booted) in [
            ("/", self.prefix.map(|prefix| prefix.to_string()), prefix),
            ("gw=", self.gateway.map(|gateway| gateway.to_string()), setting(command_line, "gw=")),
            ("mac=", self.mac.map(text), Some(mac.as_str())),
        ] {
            if let Some(given) = given.filter(|given| Some(given.as_str()) != booted) {
                let booted = booted.map_or("none".into(), |value| format!("{key}{value}"));
                note!("warning: {key}{given} in --address has no effect: the guest was booted with {booted}");
            }
        }
    }
}
