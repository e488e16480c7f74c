//! Probes, declines and the defence of an IPv4 address. The client is on a LAN, and the server is another device.

use std::net::Ipv4Addr;

use lockstep_inet::lan::{Settings, read_conflict_note};

use crate::network::{CLIENT, MILLISECOND, Network, SECOND, SERVER, Wire, address, seal};

const OWN: [u8; 6] = [2, 0, 0, 0, 0, CLIENT as u8];
const DEVICE: [u8; 6] = [2, 0, 0, 0, 0, SERVER as u8];
const STRANGER: [u8; 6] = [2, 0, 0, 0, 0, 9];
const DISCOVER: u8 = 1;
const REQUEST: u8 = 3;
const DECLINE: u8 = 4;

fn lan() -> Network {
    let mut network = Network::new(1, Wire { delay_ns: MILLISECOND, ..Wire::default() });
    let inner = Ipv4Addr::new(198, 18, 0, 2);
    network.stacks[CLIENT].join_lan(Settings { inner, mtu: 1500, ports: [].into(), name: b"vm".into() });
    network
}

fn is_arp(frame: &[u8]) -> bool {
    frame[12..14] == [8, 6]
}

fn is_probe(frame: &[u8]) -> bool {
    is_arp(frame) && frame[28..32] == [0; 4]
}

fn arp(operation: u8, hardware: [u8; 6], sender: &[u8], target: &[u8]) -> Vec<u8> {
    [&[0xff; 6][..], &STRANGER, &[8, 6, 0, 1, 8, 0, 6, 4, 0, operation], &hardware, sender, &OWN, target].concat()
}

fn dhcp_kind(frame: &[u8]) -> Option<u8> {
    frame.get(284).copied()
}

/// The answer of a server that leases `offer` for a minute.
fn serve(frame: &[u8], offer: Ipv4Addr) -> Option<Vec<u8>> {
    let kind = if dhcp_kind(frame).filter(|&kind| kind != DECLINE)? == DISCOVER { 2 } else { 5 };
    let mut answer = frame.to_vec();
    answer[6..12].copy_from_slice(&STRANGER);
    answer[26..30].copy_from_slice(&[10, 0, 0, 254]);
    answer[34..43].copy_from_slice(&[0, 67, 0, 68, 1, 52, 0, 0, 2]);
    answer[58..62].copy_from_slice(&offer.octets());
    answer[282..298].copy_from_slice(&[53, 1, kind, 54, 4, 10, 0, 0, 254, 51, 4, 0, 0, 0, 60, 255]);
    seal(&mut answer);
    Some(answer)
}

/// Lets a third machine answer the client's frames, and returns these.
fn run(network: &mut Network, seconds: u64, answer: impl Fn(&[u8]) -> Option<Vec<u8>>) -> Vec<Vec<u8>> {
    let mut sent = Vec::new();
    for _ in 0..100 * seconds {
        network.run_for(SECOND / 100);
        for (_, frame) in network.frames.drain(..).filter(|(side, _)| *side == CLIENT) {
            answer(&frame).iter().for_each(|answer| network.stacks[CLIENT].receive(answer, true));
            sent.push(frame);
        }
    }
    sent
}

fn kinds(sent: &[Vec<u8>]) -> Vec<u8> {
    sent.iter().filter_map(|frame| dhcp_kind(frame)).collect()
}

#[test]
fn a_used_address_is_declined_and_never_claimed() {
    let mut network = lan();
    network.stacks[CLIENT].start_dhcp();
    let sent = run(&mut network, 10, |frame| serve(frame, address(SERVER)));
    assert_eq!(kinds(&sent), [DISCOVER, REQUEST, DECLINE]);
    assert!(sent.iter().all(|frame| is_probe(frame) || !is_arp(frame)));
    assert_eq!(network.stacks[CLIENT].lease(), None);

    run(&mut network, 120, |frame| serve(frame, address(SERVER)));
    assert_eq!(kinds(&run(&mut network, 60, |frame| serve(frame, address(SERVER)))), [DISCOVER, REQUEST, DECLINE]);

    let sent = run(&mut network, 300, |frame| serve(frame, address(CLIENT)));
    assert_eq!(sent.iter().filter(|frame| is_probe(frame)).count(), 3, "renewals need none");
    assert_eq!(network.stacks[CLIENT].lease().unwrap().address, address(CLIENT));
    assert_eq!(network.stacks[CLIENT].conflict(), None);

    let sent = run(&mut network, 70, |frame| serve(frame, address(SERVER)));
    assert!(kinds(&sent).contains(&DECLINE), "a renewal with another address is probed too");
}

#[test]
fn echoes_probes_and_proxies_are_no_conflicts() {
    type Responder = fn(&[u8]) -> Vec<u8>;
    let answers: [Responder; 5] = [
        <[u8]>::to_vec,
        |frame| arp(2, OWN, &frame[38..42], &frame[28..32]),
        |frame| [&[0xff; 6][..], &STRANGER, &frame[12..22], &STRANGER, &frame[28..]].concat(),
        |frame| arp(1, STRANGER, &[0; 4], &frame[38..42]),
        |frame| arp(2, STRANGER, &frame[38..42], &frame[28..32]),
    ];
    for (index, answer) in answers.into_iter().enumerate() {
        let mut network = lan();
        network.stacks[CLIENT].start_dhcp();
        let sent = run(&mut network, 25, |it| if is_arp(it) { Some(answer(it)) } else { serve(it, address(CLIENT)) });
        assert_eq!(kinds(&sent), [DISCOVER, REQUEST], "{index}");
        assert_eq!(sent.iter().filter_map(|frame| read_conflict_note(frame)).max(), Some(None), "{index}");
    }
}

#[test]
fn an_address_is_defended_and_its_rival_named_until_that_leaves() {
    let (mut network, own) = (lan(), address(CLIENT).octets());
    let note = |sent: &[Vec<u8>]| sent.iter().rev().find_map(|frame| read_conflict_note(frame)).unwrap();
    assert_eq!(note(&run(&mut network, 20, |_| None)), None);
    network.stacks[SERVER].configure(address(CLIENT), 24, None);
    for _ in 0..1000 {
        network.stacks[CLIENT].receive(&arp(1, DEVICE, &own, &own), true);
    }
    let sent = run(&mut network, 2, |_| None);
    assert_eq!(sent[0][28..32], own);
    assert!(sent.len() < 20, "{} frames", sent.len());
    assert_eq!([note(&sent), note(&run(&mut network, 100, |_| None))], [Some(DEVICE); 2]);
    network.stacks[SERVER].configure(address(SERVER), 24, None);
    assert_eq!(note(&run(&mut network, 35, |_| None)), None);
    assert!(!run(&mut network, 60, |_| None).iter().any(|frame| is_probe(frame)));
}
