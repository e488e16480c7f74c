//! Routes, source addresses and the MTU from the advertisements of IPv6 routers.

use std::net::{IpAddr, Ipv6Addr};

use lockstep_inet::{Endpoint, Hop};

use crate::fuzz::repair;
use crate::network::{CLIENT, Network, PORT, SECOND, Wire};
use crate::seeds;

const HIGH: u8 = 0x08;
const RESERVED: u8 = 0x10;
const LOW: u8 = 0x18;
const INTERNET: &str = "2600::9";

fn octets(ip: &str) -> [u8; 16] {
    ip.parse::<Ipv6Addr>().unwrap().octets()
}

fn prefix(network: &str, flags: u8, valid_s: u32, preferred_s: u32) -> Vec<u8> {
    [&[3, 4, 64, flags][..], &valid_s.to_be_bytes(), &preferred_s.to_be_bytes(), &[0; 4], &octets(network)].concat()
}

fn route(network: &str, bits: u8, flags: u8, lifetime_s: u32) -> Vec<u8> {
    [&[24, 2, bits, flags][..], &lifetime_s.to_be_bytes(), &octets(network)[..8]].concat()
}

fn mtu(bytes: u32) -> Vec<u8> {
    [[5, 1, 0, 0], bytes.to_be_bytes()].concat()
}

fn advertise(network: &mut Network, router: u16, flags: u8, lifetime_s: u16, options: &[Vec<u8>]) {
    let head = [0x33, 0x33, 0, 0, 0, 1, 2, 0, 0, 0, 0, 9, 0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, 58, 255];
    let ends = [octets(&format!("fe80::{router:x}")), octets("ff02::1")].concat();
    let mut frame =
        [&head[..], &ends, &[134, 0, 0, 0, 64, flags], &lifetime_s.to_be_bytes(), &[0; 8], &options.concat()].concat();
    repair(&mut frame);
    network.stacks[CLIENT].receive(&frame, true);
}

/// The prefix of the source address, and the next hop.
fn way(network: &Network, to: &str) -> String {
    let Ok(route) = network.stacks[CLIENT].route(to.parse().unwrap()) else { return "none".into() };
    let IpAddr::V6(source) = route.source else { panic!("{route:?}") };
    let hop = if let Hop::Neighbour(hop) = route.hop { format!(" via {hop}") } else { String::new() };
    format!("{}{hop}", Ipv6Addr::from(source.to_bits() >> 64 << 64))
}

fn home() -> Network {
    let mut network = Network::new(1, Wire::default());
    advertise(&mut network, 1, 0, 1800, &[prefix("2001:db8:1::", 0xc0, 9000, 9000)]);
    network
}

#[test]
fn a_border_router_gets_only_the_packets_for_its_devices() {
    let mut network = home();
    let options = [prefix("fd00:1::", 0xc0, 200, 200), route("fd00:2::", 64, 0, 100), prefix("fd00:3::", 0x80, 100, 0)];
    advertise(&mut network, 2, 0, 0, &options);
    for (to, expected) in [
        (INTERNET, "2001:db8:1:: via fe80::1"),
        ("fd00:2::9", "fd00:1:: via fe80::2"),
        ("fd00:3::9", "fd00:1:: via fd00:3::9"),
        ("fe80::9", "fe80:: via fe80::9"),
        ("ff02::fb", "fe80::"),
        ("ff05::fb", "2001:db8:1::"),
    ] {
        assert_eq!(way(&network, to), expected);
    }
    for (seconds, expected) in [(100, "fd00:1:: via fe80::1"), (100, "2001:db8:1:: via fe80::1"), (1600, "none")] {
        network.run_for(seconds * SECOND);
        assert_eq!(way(&network, "fd00:2::9"), expected);
    }
}

#[test]
fn routes_are_ranked_by_reachability_length_and_preference() {
    let mut network = home();
    for (router, flags, lifetime_s, option, best) in [
        (2, 0, 900, vec![], 1),
        (2, HIGH, 900, vec![], 2),
        (3, 0, 0, route("2600::", 16, RESERVED, 900), 2),
        (3, 0, 0, route("2600:ff::", 16, LOW, 900), 3),
        (3, 0, 0, route("2600::", 16, LOW, 0), 2),
    ] {
        advertise(&mut network, router, flags, lifetime_s, &[option]);
        assert_eq!(way(&network, INTERNET), format!("2001:db8:1:: via fe80::{best}"));
    }
    network.dial(Endpoint { ip: INTERNET.parse().unwrap(), port: PORT });
    network.run_for(4 * SECOND);
    assert_eq!(way(&network, INTERNET), "2001:db8:1:: via fe80::1");
    advertise(&mut network, 2, HIGH, 900, &[]);
    assert_eq!(way(&network, INTERNET), "2001:db8:1:: via fe80::2");
}

#[test]
fn a_deprecated_address_is_avoided_and_makes_room() {
    let mut network = home();
    for day in 2..40 {
        let new = format!("2001:db8:{day}::");
        advertise(&mut network, 1, 0, 1800, &[prefix(&new, 0xc0, 9000, 10)]);
        assert_eq!(way(&network, INTERNET), format!("{new} via fe80::1"));
        network.run_for(10 * SECOND);
        assert_eq!(way(&network, INTERNET), "2001:db8:1:: via fe80::1");
    }
    advertise(&mut network, 1, 0, 1800, &[prefix("2001:db8:1::", 0xc0, 0, 0)]);
    let stack = &network.stacks[CLIENT];
    assert_eq!(stack.lifetimes(&stack.interface().unwrap().addresses[2]), [0, 7200]);
}

#[test]
fn a_possible_mtu_holds_for_ipv6() {
    let mut network = home();
    for (advertised, expected) in [(1492, 1492), (1279, 1492), (9000, 1492), (1500, 1500)] {
        advertise(&mut network, 1, 0, 1800, &[mtu(advertised)]);
        let mtus = [INTERNET, "10.0.0.9"].map(|to| network.stacks[CLIENT].route(to.parse().unwrap()).unwrap().mtu);
        assert_eq!(mtus, [expected, 1500]);
    }
}

#[test]
fn a_flood_of_damaged_advertisements_is_bounded() {
    for seed in seeds(2) {
        let mut network = Network::new(seed, Wire::default());
        for router in 1..3000 {
            let bits = format!("fd00:{router}::");
            let mut options = [prefix(&bits, 0xc0, 90, 90), route(&bits, 64, 0, 90), mtu(1400)];
            for option in &mut options {
                let limit = [5, 256][network.below(2) as usize];
                option[network.below(8) as usize] = network.below(limit) as u8;
            }
            advertise(&mut network, router, 0, 90, &options);
            network.run_for(SECOND / 10);
            let stack = &network.stacks[CLIENT];
            assert!(stack.advertised_routes().len() <= 96 && stack.interface().unwrap().addresses.len() <= 16);
        }
    }
}
