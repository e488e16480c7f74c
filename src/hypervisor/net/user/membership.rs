//! Networks between VMs: who is a member, under which names, and whom each member may reach.
//!
//! A VM has one address, however many networks it is in. Two VMs are *neighbours* if they share a network.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use xxhash_rust::xxh3::xxh3_64;

/// The members have the addresses of 198.18.128.0/17.
pub(super) const MEMBERS: Ipv4Addr = Ipv4Addr::new(198, 18, 128, 0);
const ADDRESSES: u32 = 1 << 15;
/// The longest name of a network, and the longest alias, in bytes.
const LONGEST_NAME: usize = 253;
/// Docker's names for what is no network of ours.
const RESERVED: [&str; 3] = ["bridge", "none", "host"];

/// Whether this can be the address of a member.
pub fn is_member(address: Ipv4Addr) -> bool {
    address.to_bits().wrapping_sub(MEMBERS.to_bits()) < ADDRESSES
}

/// All addresses for a VM, the preferred one first. That depends only on its name.
pub fn addresses_for(vm: &str) -> impl Iterator<Item = Ipv4Addr> + use<> {
    let first = xxh3_64(vm.as_bytes()) as u32;
    let address = move |step: u32| Ipv4Addr::from(MEMBERS.to_bits() + first.wrapping_add(step) % ADDRESSES);
    // Some programs take these for broadcasts.
    (0..ADDRESSES).map(address).filter(|address| !matches!(address.octets()[3], 0 | 255))
}

/// Checks an alias.
pub fn check_alias(name: &str) -> Result<(), String> {
    let fits = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
    if name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(fits)
        && name.len() <= LONGEST_NAME
    {
        return Ok(());
    }
    Err(format!(
        "{name:?} is no valid name: use up to {LONGEST_NAME} letters, digits, `_`, `.` and `-`, with a letter or digit \
         first"
    ))
}

/// Checks the name of a network.
pub fn check_network(name: &str) -> Result<(), String> {
    if RESERVED.contains(&name) { Err(format!("`{name}` cannot be the name of a network")) } else { check_alias(name) }
}

/// The networks of a VM, each with its aliases there.
pub type Networks = BTreeMap<String, BTreeSet<String>>;

/// A VM's place in its networks. As settings of `--net`: `member=ADDRESS,network=NAME+ALIAS+ALIAS,network=NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// Its address.
    pub address: Ipv4Addr,
    /// Its networks.
    pub networks: Networks,
}

impl Membership {
    /// That of a VM at its preferred address.
    pub fn new(vm: &str, networks: Networks) -> Self {
        Membership { address: addresses_for(vm).next().expect("there are addresses"), networks }
    }

    /// Finds it among the settings of `--net`.
    pub fn among(settings: &str) -> Result<Option<Self>, String> {
        let values = |name: &'static str| settings.split(',').filter_map(move |setting| setting.strip_prefix(name));
        let mut networks = Networks::new();
        for value in values("network=") {
            let mut names = value.split('+');
            let network = names.next().unwrap_or_default();
            check_network(network)?;
            names.clone().try_for_each(check_alias)?;
            networks.entry(network.into()).or_default().extend(names.map(String::from));
        }
        match (values("member=").next().map(str::parse), networks.is_empty()) {
            (None, true) => Ok(None),
            (Some(Ok(address)), false) if is_member(address) => Ok(Some(Membership { address, networks })),
            _ => Err("member= and network= are set by lockstep itself: use --network NAME".into()),
        }
    }
}

impl FromStr for Membership {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::among(text)?.ok_or_else(|| "it names no network".into())
    }
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "member={}", self.address)?;
        for (network, aliases) in &self.networks {
            write!(f, ",network={network}")?;
            aliases.iter().try_for_each(|alias| write!(f, "+{alias}"))?;
        }
        Ok(())
    }
}

/// A VM that is in a network. For its names, a container of a linked network counts as one too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its name.
    pub vm: String,
    /// Its address and its networks.
    pub membership: Membership,
    /// The console ports of its hosts.
    pub consoles: Vec<String>,
    /// Its last boot can never continue, and no other one has begun.
    pub has_ended: bool,
}

impl Member {
    /// One that is not known to have ended.
    pub fn new(vm: String, membership: Membership, consoles: Vec<String>) -> Self {
        Member { vm, membership, consoles, has_ended: false }
    }
}

/// What a member's tunnels show beside its address. It tells a VM from an earlier one that had the address.
pub(super) fn token(vm: &str) -> u64 {
    xxh3_64(vm.as_bytes())
}

/// The members that one VM may reach, and itself. Each has only the networks that the two share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Neighbours(BTreeMap<Ipv4Addr, Member>);

impl Neighbours {
    /// Those of the VM with this name and address. There are none unless it is among `all` itself.
    pub fn of(vm: &str, address: Ipv4Addr, all: &[Member]) -> Self {
        let own = all.iter().find(|member| member.vm == vm && member.membership.address == address);
        let shared = |member: &Member| {
            let (own, mut member) = (&own?.membership.networks, member.clone());
            member.membership.networks.retain(|network, _| own.contains_key(network));
            (!member.membership.networks.is_empty()).then_some((member.membership.address, member))
        };
        Neighbours(all.iter().filter_map(shared).collect())
    }

    pub fn get(&self, address: Ipv4Addr) -> Option<&Member> {
        self.0.get(&address)
    }

    /// Whether the VM at this address has ended, or is removed. A VM that is not listed itself knows neither.
    pub fn has_ended(&self, address: Ipv4Addr) -> bool {
        !self.0.is_empty() && self.get(address).is_none_or(|member| member.has_ended)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.0.values()
    }

    /// The other VMs of the smallest network that the one at `own` shares. A proxy's network may have nearly all.
    pub fn closest(&self, own: Ipv4Addr) -> Vec<String> {
        let mut networks = BTreeMap::<_, Vec<_>>::new();
        for member in self.iter().filter(|member| member.membership.address != own) {
            member
                .membership
                .networks
                .keys()
                .for_each(|name| networks.entry(name).or_default().push(member.vm.clone()));
        }
        networks.into_values().min_by_key(Vec::len).unwrap_or_default()
    }

    /// The addresses of `NAME` or `NAME.NETWORK`. Of several VMs with one alias, those that are down count last.
    pub fn addresses_of(&self, name: &str) -> Vec<Ipv4Addr> {
        let is_named = |member: &&Member| {
            member.membership.networks.iter().any(|(network, aliases)| {
                let is_it = |own: &String| {
                    name.eq_ignore_ascii_case(own) || name.eq_ignore_ascii_case(&format!("{own}.{network}"))
                };
                aliases.iter().chain([&member.vm]).any(is_it)
            })
        };
        let (down, up): (Vec<_>, Vec<_>) = self.iter().filter(is_named).partition(|member| member.consoles.is_empty());
        if up.is_empty() { down } else { up }.iter().map(|member| member.membership.address).collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A member at 198.18.128.`last`.
    pub fn member(vm: &str, last: u8, networks: &str) -> Member {
        let networks: String = networks.split(' ').map(|network| format!(",network={network}")).collect();
        Member::new(vm.into(), format!("member=198.18.128.{last}{networks}").parse().unwrap(), vec!["host:1".into()])
    }

    #[test]
    fn a_membership_is_read_as_it_is_written() {
        let text = "member=198.18.200.7,network=back+db+db.local,network=front";
        assert_eq!(text.parse::<Membership>().unwrap().to_string(), text);
        assert_eq!(Membership::among("user,mtu=1500"), Ok(None));
        for wrong in ["network=a", "member=198.18.200.7", "member=10.0.0.1,network=a", "member=198.18.200.7,network=a+"]
        {
            assert!(Membership::among(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_vm_may_get_any_address_and_no_other() {
        let all: BTreeSet<_> = addresses_for("db").collect();
        assert_eq!(all.len(), 128 * 254);
        assert!(all.into_iter().all(is_member));
        assert!(["198.18.127.255", "198.19.0.0", "198.18.0.2"].iter().all(|other| !is_member(other.parse().unwrap())));
    }

    #[test]
    fn the_closest_neighbours_are_those_of_the_smallest_shared_network() {
        let all =
            [member("web", 1, "all back own"), member("db", 2, "back"), member("a", 3, "all"), member("b", 4, "all")];
        let own = all[0].membership.address;
        assert_eq!(Neighbours::of("web", own, &all).closest(own), ["db"]);
    }

    #[test]
    fn a_vm_knows_only_the_names_of_its_own_networks() {
        let stopped = Member { consoles: Vec::new(), ..member("old", 4, "back+sql+older") };
        let all =
            [member("proxy", 1, "front"), member("web", 2, "front back+app"), member("db", 3, "back+sql"), stopped];
        let lasts = |vm: usize, name: &str| {
            let neighbours = Neighbours::of(&all[vm].vm, all[vm].membership.address, &all);
            neighbours.addresses_of(name).iter().map(|address| address.octets()[3]).collect::<Vec<_>>()
        };
        assert_eq!([lasts(0, "WEB"), lasts(0, "web.front"), lasts(2, "app.back")], [[2]; 3]);
        assert_eq!([lasts(0, "db"), lasts(0, "app"), lasts(0, "web.back"), lasts(2, "proxy")], [[0u8; 0]; 4]);
        assert_eq!([lasts(1, "sql"), lasts(1, "older")], [[3], [4]]);
        assert_eq!(Neighbours::of("a copy of web", all[1].membership.address, &all), Neighbours::default());
    }
}
