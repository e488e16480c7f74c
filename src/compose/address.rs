//! A VM's own address, as `x-lockstep.address` and `--address` have it.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

/// `IP[/PREFIX]` or `dhcp`, and then any of `,parent=INTERFACE`, `,gw=IP`, `,mac=MAC` and `,routed`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Address {
    /// `None`: it comes from DHCP.
    pub ip: Option<Ipv4Addr>,
    /// The length of the network's prefix. `None`: the hosts' own.
    pub prefix: Option<u8>,
    /// The default gateway. `None`: the hosts' own.
    pub gateway: Option<Ipv4Addr>,
    /// The hosts' interface. `None`: the one on that network.
    pub parent: Option<String>,
    /// The guest's Ethernet address, if it is given.
    pub mac: Option<[u8; 6]>,
    /// Whether the live host is its router. Otherwise it is on the hosts' LAN.
    pub is_routed: bool,
}

pub(crate) fn unicast(text: &str) -> Result<Ipv4Addr, String> {
    match text.parse::<Ipv4Addr>().map(|ip| ip.octets()) {
        Ok([198, 18 | 19, ..]) => Err(format!("{text} is in 198.18.0.0/15, which lockstep needs for its own networks")),
        Ok([0 | 127 | 224.., ..] | [169, 254, ..]) | Err(_) => {
            Err(format!("`{text}` is not the IPv4 address of a machine, such as 192.168.1.50"))
        }
        Ok(octets) => Ok(octets.into()),
    }
}

pub(crate) fn mac(text: &str) -> Result<[u8; 6], String> {
    let byte = |part: &str| u8::from_str_radix(part, 16).ok().filter(|_| part.len() == 2 && !part.starts_with('+'));
    let mac =
        text.split([':', '-']).map(byte).collect::<Option<Vec<u8>>>().and_then(|all| <[u8; 6]>::try_from(all).ok());
    mac.filter(|mac| mac[0] & 1 == 0 && *mac != [0; 6])
        .ok_or(format!("`{text}` is not a unicast MAC address, such as 02:42:c0:a8:01:32"))
}

pub(crate) fn interface(text: &str) -> Result<String, String> {
    let is_valid = text.len() < 16 && crate::field::is_key(text);
    is_valid.then(|| text.into()).ok_or(format!("`{text}` is not the name of an interface"))
}

pub(crate) fn share_subnet(one: Ipv4Addr, other: Ipv4Addr, prefix: u8) -> bool {
    (one.to_bits() ^ other.to_bits()).leading_zeros() >= prefix.into()
}

impl Address {
    /// Refuses settings that contradict each other.
    pub fn check(&self) -> Result<(), String> {
        let Address { ip, prefix, gateway, is_routed, .. } = *self;
        let is_reserved = |ip: Ipv4Addr, prefix: u8| {
            prefix < 31 && ip.to_bits().trailing_zeros().max(ip.to_bits().trailing_ones()) + u32::from(prefix) >= 32
        };
        Err(match (ip, prefix, gateway) {
            (None, ..) if is_routed => "a routed address cannot come from DHCP".into(),
            (None, _, Some(_)) => "DHCP names the gateway: omit gw=".into(),
            (_, Some(_), _) | (_, _, Some(_)) if is_routed => "a routed address has neither a prefix nor gw=".into(),
            (Some(ip), _, Some(gateway)) if ip == gateway => format!("{ip} is the gateway's address"),
            (Some(ip), Some(prefix), _) if is_reserved(ip, prefix) => {
                format!("{ip}/{prefix} stands for a whole subnet")
            }
            (Some(ip), Some(prefix), Some(gateway)) if !share_subnet(ip, gateway, prefix) => {
                format!("the gateway {gateway} is not in the subnet of {ip}/{prefix}")
            }
            _ => return Ok(()),
        })
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (mut words, mut address) = (text.split(',').map(str::trim), Address::default());
        if let Some(first) = words.next().filter(|first| !first.eq_ignore_ascii_case("dhcp")) {
            let (ip, prefix) = first.split_once('/').map_or((first, None), |(ip, prefix)| (ip, Some(prefix)));
            address.ip = Some(unicast(ip).map_err(|why| why + "; write one, or `dhcp`")?);
            let length =
                |text: &str| text.parse().ok().filter(|bits| (1..32).contains(bits)).ok_or("a prefix has 1 to 31 bits");
            address.prefix = prefix.map(length).transpose()?;
        }
        for word in words {
            match word.split_once('=') {
                Some(("parent", name)) => address.parent = Some(interface(name)?),
                Some(("gw", ip)) => address.gateway = Some(unicast(ip)?),
                Some(("mac", text)) => address.mac = Some(mac(text)?),
                None if word == "routed" => address.is_routed = true,
                _ => {
                    return Err(format!(
                        "`{word}` is no setting of an address; there are parent=, gw=, mac= and routed"
                    ));
                }
            }
        }
        address.check().map(|()| address)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            Some(self.ip.map_or("dhcp".into(), |ip| ip.to_string())),
            self.prefix.map(|prefix| format!("/{prefix}")),
            self.parent.as_ref().map(|parent| format!(",parent={parent}")),
            self.gateway.map(|gateway| format!(",gw={gateway}")),
            self.mac.map(|mac| format!(",mac={}", mac.map(|byte| format!("{byte:02x}")).join(":"))),
            self.is_routed.then(|| ",routed".into()),
        ];
        parts.into_iter().flatten().try_for_each(|part| f.write_str(&part))
    }
}
