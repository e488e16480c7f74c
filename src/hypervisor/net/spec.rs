//! The `--net` option: the other end of the link, and the addresses of the card and the guest.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use lockstep_machine::machine::snapshot::NicConfig;

use super::user::membership::Membership;
use super::{tap, user};

/// The link of a network card, and the addresses that the guest is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetSpec {
    /// The other end of the link.
    pub backend: Backend,
    /// Ethernet address; `None`: derived from the VM's name.
    pub mac: Option<[u8; 6]>,
    /// Address and prefix length (`10.9.0.2/24`) for the guest's command line; `None`: the guest uses DHCP.
    pub ip: Option<String>,
    /// Gateway for the guest's command line.
    pub gateway: Option<String>,
    /// The longest IP packet on the guest's link, in bytes; `None`: that of the TAP device.
    pub mtu: Option<u16>,
    /// Whether the card offers checksum and segmentation offloads. A socket does not support them.
    pub offloads: bool,
}

/// The other end of the link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Backend {
    /// The TAP device with this name.
    Tap(String),
    /// The stream socket at this path, to which lockstep connects. Each frame is preceded by its length (4 bytes, big
    /// endian).
    Socket(PathBuf),
    /// No link: this process translates the guest's connections to sockets of the host ([`user`]).
    User,
}

/// What is wrong with a `--net` option.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// Not exactly one of `user`, `tap=` and `socket=`.
    #[error("one of `user`, tap=NAME and socket=PATH is needed")]
    Backend,
    /// Addresses together with `user`.
    #[error("with `user`, the guest's address is fixed: omit ip= and gw=")]
    UserAddress,
    /// An unknown setting.
    #[error("`{0}` is not a network card setting (user, tap=, socket=, mac=, ip=, gw=, dns=, mtu=, offload=)")]
    Unknown(String),
    /// Not a valid Ethernet address for a card.
    #[error("`{0}` is not a unicast Ethernet address (like 52:54:00:12:34:56)")]
    Mac(String),
    /// Not an IPv4 address with a prefix length.
    #[error("`{0}` is neither an IPv4 address with prefix length (like 10.9.0.2/24) nor `dhcp`")]
    Ip(String),
    /// Not a valid MTU for IPv4.
    #[error("`{0}` is not a valid MTU ({MIN_MTU} to 65535 bytes)")]
    Mtu(String),
    /// Neither `on` nor `off`, or `on` for a socket.
    #[error("offload must be `on` or `off` (always off for a socket), not `{0}`")]
    Offload(String),
    /// A gateway or name server that is not an address.
    #[error("`{0}` is not an IPv4 address (like 10.9.0.1), nor an IPv6 address for dns=")]
    Gateway(String),
}

/// The longest IP packet that every host must accept, in bytes.
const MIN_MTU: u16 = 576;
/// The MTU of Ethernet.
const USUAL_MTU: u16 = 1500;

impl NetSpec {
    /// `--net user`.
    pub fn user() -> Self {
        let (ip, gateway) = (Some(format!("{}/{}", user::GUEST, user::PREFIX)), Some(user::GATEWAY.to_string()));
        NetSpec { backend: Backend::User, mac: None, ip, gateway, mtu: None, offloads: true }
    }

    /// The same for a member of a network. It has no other address on its link, so all its packets go to the gateway.
    pub fn member(membership: &Membership) -> Self {
        NetSpec { ip: Some(format!("{}/32", membership.address)), ..NetSpec::user() }
    }

    /// Whether it is the card of a member.
    pub fn is_member(&self) -> bool {
        self.backend == Backend::User && self.ip != NetSpec::user().ip
    }

    /// The network card of the VM `vm`, as the guest sees it.
    pub fn card(&self, vm: &str) -> NicConfig {
        let mac = self.mac.unwrap_or_else(|| {
            let hash = xxhash_rust::xxh3::xxh3_64(vm.as_bytes()).to_le_bytes();
            // Locally administered, with the prefix that QEMU and KVM use, as users expect of a virtual machine.
            [0x52, 0x54, 0x00, hash[0], hash[1], hash[2]]
        });
        let mtu = self.mtu.or_else(|| match &self.backend {
            Backend::Tap(name) => tap::mtu(name),
            Backend::Socket(_) => None,
            Backend::User => self.offloads.then_some(user::MTU),
        });
        NicConfig { mac, mtu: mtu.unwrap_or(USUAL_MTU), offloads: self.offloads }
    }

    /// The addresses, as arguments for the guest's command line.
    pub fn arguments(&self) -> String {
        let ip = self.ip.iter().map(|ip| format!(" ip={ip}"));
        let gateway = self.gateway.iter().map(|gateway| format!(" gw={gateway}"));
        ip.chain(gateway).collect()
    }
}

impl FromStr for NetSpec {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        // An agent writes this form. Members pass each other's packets on unchanged, so their cards have no settings.
        if let Some(Ok(membership)) = text.strip_prefix("user,").map(str::parse::<Membership>)
            && text == format!("user,{membership}")
        {
            return Ok(NetSpec::member(&membership));
        }
        let (mut backend, mut mac, mut ip, mut gateway, mut mtu, mut offloads) = (None, None, None, None, None, None);
        for setting in text.split(',') {
            if setting == "user" {
                backend.replace(Backend::User).map_or(Ok(()), |_| Err(SpecError::Backend))?;
                continue;
            }
            let (name, value) = setting.split_once('=').ok_or_else(|| SpecError::Unknown(setting.into()))?;
            match name {
                "tap" | "socket" if backend.is_some() || value.is_empty() => return Err(SpecError::Backend),
                "tap" => backend = Some(Backend::Tap(value.into())),
                "socket" => backend = Some(Backend::Socket(value.into())),
                "mac" => mac = Some(parse_mac(value).ok_or_else(|| SpecError::Mac(value.into()))?),
                "ip" if value == "dhcp" || is_network(value) => ip = Some(value.into()),
                "ip" => return Err(SpecError::Ip(value.into())),
                "gw" if value.parse::<std::net::Ipv4Addr>().is_ok() => gateway = Some(value.into()),
                "gw" => return Err(SpecError::Gateway(value.into())),
                "dns" => _ = name_server(value)?,
                "mtu" => {
                    let parsed = value.parse().ok().filter(|&mtu| mtu >= MIN_MTU);
                    mtu = Some(parsed.ok_or_else(|| SpecError::Mtu(value.into()))?);
                }
                "offload" if value == "on" || value == "off" => offloads = Some(value == "on"),
                "offload" => return Err(SpecError::Offload(value.into())),
                _ => return Err(SpecError::Unknown(name.into())),
            }
        }
        let backend = backend.ok_or(SpecError::Backend)?;
        let possible = !matches!(backend, Backend::Socket(_));
        let offloads = offloads.unwrap_or(possible);
        if offloads && !possible {
            return Err(SpecError::Offload("on".into()));
        }
        if backend == Backend::User {
            let fixed = ip.is_none() && gateway.is_none();
            return fixed.then(|| NetSpec { mac, mtu, offloads, ..NetSpec::user() }).ok_or(SpecError::UserAddress);
        }
        Ok(NetSpec { backend, mac, ip, gateway, mtu, offloads })
    }
}

/// The name servers (`dns=`) in the text of a `--net` option. They concern only the guest, so a [`NetSpec`] lacks them.
pub fn name_servers(text: &str) -> Result<Vec<IpAddr>, SpecError> {
    text.split(',').filter_map(|setting| setting.strip_prefix("dns=")).map(name_server).collect()
}

fn name_server(text: &str) -> Result<IpAddr, SpecError> {
    text.parse().map_err(|_| SpecError::Gateway(text.into()))
}

/// Parses a unicast address that is not all zero.
fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let mut mac = [0; 6];
    let mut parts = text.split(':');
    for byte in &mut mac {
        let part = parts.next().filter(|part| part.len() == 2)?;
        *byte = u8::from_str_radix(part, 16).ok()?;
    }
    (parts.next().is_none() && mac[0] & 1 == 0 && mac != [0; 6]).then_some(mac)
}

fn is_network(text: &str) -> bool {
    text.split_once('/').is_some_and(|(ip, prefix)| {
        ip.parse::<std::net::Ipv4Addr>().is_ok() && prefix.parse::<u8>().is_ok_and(|bits| bits <= 32)
    })
}
