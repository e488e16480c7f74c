//! Tells a guest its fixed address by DHCP (RFC 2131, 2132). A stock kernel does not read lockstep's command line.
//!
//! The lease never ends, so no host has to remember it.

use std::net::{Ipv4Addr, SocketAddrV4};

use lockstep_machine::machine::packets::Packets;

use super::membership::is_member;
use super::packet::{self, Flow, Ip};
use super::{GATEWAY, NAME_SERVERS, PREFIX, names};

/// The server's and the client's end.
const FLOW: Flow = Flow { remote: SocketAddrV4::new(GATEWAY, 67), guest_port: 68 };
/// The bytes before the options, and what those begin with.
const FIXED: usize = 236;
const COOKIE: [u8; 4] = [99, 130, 83, 99];
/// Some clients drop a shorter message.
const SHORTEST: usize = 300;

// Options.
const MASK: u8 = 1;
const ROUTER: u8 = 3;
const DNS: u8 = 6;
const REQUESTED_ADDRESS: u8 = 50;
const LEASE_TIME: u8 = 51;
const TYPE: u8 = 53;
const SERVER: u8 = 54;
const CLIENT: u8 = 61;
const SEARCH: u8 = 119;
const ROUTES: u8 = 121;
const END: u8 = 255;

// Types of messages.
const DISCOVER: u8 = 1;
const OFFER: u8 = 2;
const REQUEST: u8 = 3;
const ACK: u8 = 5;
const NAK: u8 = 6;

/// The value of an option.
fn option(mut options: &[u8], wanted: u8) -> Option<&[u8]> {
    loop {
        options = match options {
            [0, rest @ ..] => rest,
            [code, length, rest @ ..] if *code == wanted => return rest.get(..usize::from(*length)),
            [code, length, rest @ ..] if *code != END => rest.get(usize::from(*length)..)?,
            _ => return None,
        };
    }
}

/// The search domains of a resolv.conf, as many as fit into one option (RFC 3397).
fn search_list(resolv_conf: &str) -> Vec<u8> {
    let mut list = Vec::new();
    for domain in names::search_domains(resolv_conf) {
        let labels = domain.trim_end_matches('.').split('.');
        let name: Vec<u8> = labels.clone().flat_map(|it| [it.len() as u8].into_iter().chain(it.bytes())).collect();
        if labels.clone().all(|label| (1..64).contains(&label.len())) && list.len() + name.len() < 255 {
            list.extend(name.into_iter().chain([0]));
        }
    }
    list
}

/// The answer to a client's message, for the guest with this address. `resolv_conf` is this host's.
fn answer(message: &[u8], guest: Ipv4Addr, resolv_conf: &str) -> Option<Vec<u8>> {
    let (fixed, options) = message.split_first_chunk::<FIXED>().filter(|(fixed, _)| fixed[0] == 1)?;
    let options = options.strip_prefix(&COOKIE)?;
    let kind = match option(options, TYPE)? {
        [DISCOVER] => OFFER,
        [REQUEST] if option(options, REQUESTED_ADDRESS).unwrap_or(&fixed[12..16]) == guest.octets() => ACK,
        // It remembers a lease from elsewhere.
        [REQUEST] => NAK,
        _ => return None,
    };
    // The transaction, the flags and the client's addresses stay.
    let mut answer = [&[2], &fixed[1..44], &[0; FIXED - 44], &COOKIE].concat();
    let gateway = GATEWAY.octets();
    let mut options: Vec<(u8, Vec<u8>)> = option(options, CLIENT).map(|id| (CLIENT, id.into())).into_iter().collect();
    options.splice(..0, [(TYPE, vec![kind]), (SERVER, gateway.into())]);
    if kind != NAK {
        answer[16..20].copy_from_slice(&guest.octets());
        let mask = u32::MAX << if is_member(guest) { 0 } else { 32 - PREFIX };
        options.extend([
            (LEASE_TIME, vec![0xff; 4]),
            (MASK, mask.to_be_bytes().into()),
            (ROUTER, gateway.into()),
            (DNS, NAME_SERVERS.iter().flat_map(Ipv4Addr::octets).collect()),
        ]);
        // A member has no network of its own, so it needs a route to its router first (RFC 3442).
        options.extend(is_member(guest).then(|| (ROUTES, [&[32][..], &gateway, &[0; 5], &gateway].concat())));
        options
            .extend(Some((SEARCH, search_list(resolv_conf))).filter(|(_, list)| is_member(guest) && !list.is_empty()));
    }
    for (code, value) in options {
        answer.extend([code, value.len() as u8].into_iter().chain(value));
    }
    answer.push(END);
    answer.resize(answer.len().max(SHORTEST), 0);
    Some(answer)
}

/// Returns whether this packet is for the DHCP server, and adds its answer.
pub fn serve(ip: &Ip, guest: Ipv4Addr, answers: &mut Packets) -> bool {
    let is_ours = |flow: &Flow| flow.remote.port() == FLOW.remote.port() && (ip.to == GATEWAY || ip.to.is_broadcast());
    let Some(message) = ip.flow().filter(is_ours).and(ip.datagram()) else { return false };
    if let Some(answer) = answer(message, guest, &std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default()) {
        packet::push_datagram(answers, if ip.from == guest { guest } else { Ipv4Addr::BROADCAST }, FLOW, &answer);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::super::GUEST;
    use super::*;

    fn message(options: &[u8]) -> Vec<u8> {
        [&[1, 1, 6, 0, 9, 8, 7, 6][..], &[0; FIXED - 8], &COOKIE, options, &[END]].concat()
    }

    #[test]
    fn a_client_gets_the_fixed_address_and_no_other() {
        let request = |address: [u8; 4]| [&[0, TYPE, 1, REQUEST, REQUESTED_ADDRESS, 4][..], &address].concat();
        for (options, kind, given) in [
            (vec![TYPE, 1, DISCOVER], OFFER, GUEST),
            (request(GUEST.octets()), ACK, GUEST),
            (request([10, 0, 2, 15]), NAK, Ipv4Addr::UNSPECIFIED),
        ] {
            let answer = answer(&message(&options), GUEST, "").unwrap();
            assert_eq!((&answer[4..8], &answer[16..20]), (&[9, 8, 7, 6][..], &given.octets()[..]));
            assert_eq!(option(&answer[FIXED + 4..], TYPE), Some(&[kind][..]));
        }
    }

    #[test]
    fn a_member_gets_the_search_domains_that_fit() {
        let long = [&"x".repeat(60)[..]; 4].join(".");
        let file = format!("search a.example. b..c {long} d\n");
        let answer = answer(&message(&[TYPE, 1, DISCOVER]), Ipv4Addr::new(198, 18, 128, 5), &file).unwrap();
        assert_eq!(option(&answer[FIXED + 4..], SEARCH), Some(&b"\x01a\x07example\0\x01d\0"[..]));
    }

    #[test]
    fn a_message_that_is_cut_off_gets_no_answer() {
        let whole = message(&[CLIENT, 3, 1, 2, 3, TYPE, 1, DISCOVER]);
        assert!((0..whole.len() - 1).all(|length| answer(&whole[..length], GUEST, "").is_none()));
    }
}
