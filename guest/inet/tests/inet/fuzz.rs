//! Damaged copies of real frames, between random calls. Nothing may panic, loop or leak.

use std::net::IpAddr;

use lockstep_inet::{Device, Endpoint, Envelope, Id, Protocol};
use smoltcp::wire::{Icmpv6Packet, Ipv6Packet, checksum};

use crate::network::{CLIENT, MILLISECOND, Network, PORT, SECOND, SERVER, Wire, address, seal};
use crate::seeds;
use crate::transfer::Transfer;

fn pick<T: Copy>(network: &mut Network, choices: &[T]) -> T {
    choices[network.below(choices.len() as u64) as usize]
}

/// Turns a frame into one of a kind that no stack here sends: a router's announcement, or the answer of a DHCP server.
fn as_stranger(frame: &mut Vec<u8>, kind: u8) {
    if frame.get(36..38) == Some(&[0, 67]) && frame.len() > 300 {
        frame[6..12].copy_from_slice(&[2, 0, 0, 0, 0, 9]);
        frame[26..30].copy_from_slice(&[10, 0, 0, 254]);
        frame[34..43].copy_from_slice(&[0, 67, 0, 68, 1, 52, 0, 0, 2]);
        frame[58..62].copy_from_slice(&address(SERVER).octets());
        let options = [53, 1, kind, 54, 4, 10, 0, 0, 254, 51, 4, 0, 0, 0, 9, 1, 4, 255, 0, 0, 0, 6, 4, 1, 1, 1, 1, 255];
        frame[282..282 + options.len()].copy_from_slice(&options);
    } else if frame.get(54) == Some(&133) {
        frame[38..54].copy_from_slice(&(0xff02 << 112 | 1u128).to_be_bytes());
        frame.truncate(54);
        frame.extend([
            134, 0, 0, 0, 64, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 3, 4, 64, 0xc0, 0, 0, 0, 9, 0, 0, 0, 9, 0, 0, 0, 0,
        ]);
        frame.extend((0x2001_0db8u128 << 96).to_be_bytes());
    }
}

/// Corrects lengths and checksums, so that the damage gets past them.
pub fn repair(frame: &mut [u8]) {
    if frame.len() >= 54 && frame[12..14] == [0x86, 0xdd] {
        let mut packet = Ipv6Packet::new_unchecked(&mut frame[14..]);
        packet.set_payload_len(packet.as_ref().len() as u16 - 40);
        let (from, to) = (packet.src_addr(), packet.dst_addr());
        if frame[20] == 58 && frame.len() >= 58 {
            Icmpv6Packet::new_unchecked(&mut frame[54..]).fill_checksum(&from, &to);
        }
    } else if frame.len() >= 38 && frame[12..15] == [8, 0, 0x45] {
        seal(frame);
        if frame[23] <= 2 {
            frame[36..38].fill(0);
            let sum = !checksum::data(&frame[34..]);
            frame[36..38].copy_from_slice(&sum.to_be_bytes());
        }
    }
}

fn inject(network: &mut Network) {
    let recent = pick(network, &[3, 30, u64::MAX]).min(network.frames.len() as u64);
    let index = network.frames.len() - 1 - network.below(recent) as usize;
    let (from, mut frame) = network.frames[index].clone();
    let to = if frame.get(36..38) == Some(&[0, 67]) { from } else { 1 - from };
    as_stranger(&mut frame, pick(network, &[2, 5, 6]));
    for _ in 0..network.below(4) {
        let span = pick(network, &[80, 120, 320]).min(frame.len() as u64);
        let at = network.below(span) as usize;
        match network.below(8) {
            0 => frame.truncate(at + 1),
            1 => frame.extend((0..at).map(|_| network.below(256) as u8)),
            2 => frame[at] = pick(network, &[0, 1, 0x7f, 0x80, 0xff]),
            3 => frame[at] = frame[at].wrapping_add(pick(network, &[1, 255])),
            _ => frame[at] ^= 1 << network.below(8),
        }
    }
    repair(&mut frame);
    network.stacks[to].receive(&frame, true);
}

fn call(network: &mut Network, side: usize, open: &mut Vec<Id>) {
    if open.len() < 6 {
        let protocols = [
            Protocol::Tcp,
            Protocol::Tcp,
            Protocol::Tcp,
            Protocol::Udp,
            Protocol::Echo,
            Protocol::Raw(1),
            Protocol::Raw(6),
            Protocol::Raw(58),
        ];
        let (protocol, v6) = (pick(network, &protocols), pick(network, &[false, true]));
        return open.extend(network.stacks[side].open(protocol, v6));
    }
    let own: Vec<IpAddr> =
        network.stacks.iter().flat_map(|stack| &stack.interface().unwrap().addresses).map(|own| own.ip).collect();
    let others = ["0.0.0.0", "::", "127.0.0.1", "::1", "10.0.0.9", "10.0.0.255", "239.1.1.1", "ff02::9"]
        .map(|ip| ip.parse().unwrap());
    let at = Endpoint {
        ip: pick(network, &[&own[..], &own, &own, &others].concat()),
        port: pick(network, &[0, PORT, PORT, 81]),
    };
    let (id, flag, other) = (pick(network, open), network.below(2) == 0, network.below(2) == 0);
    let mut bytes = vec![0; pick(network, &[0, 1, 8, 3000, 70_000])];
    bytes.iter_mut().take(1).for_each(|kind| *kind = if flag { 8 } else { 128 });
    let (choice, stack) = (network.below(24), &mut network.stacks[side]);
    let is_stream = stack.summary(id).unwrap().protocol == Protocol::Tcp;
    // Most of these calls fail, and may.
    let _ = match choice {
        0 => return stack.close(open.remove(open.iter().position(|&other| other == id).unwrap())),
        1 => stack.bind(id, at),
        2 => stack.listen(id, flag.into()),
        3 | 4 => stack.accept(id).map(|accepted| open.push(accepted)),
        5..=8 => stack.connect(id, at),
        9 if flag => return stack.disconnect(id),
        9 => stack.shutdown(id, other, !other),
        10 => stack.join(id, at.ip, if flag { Device::Card } else { Device::Loopback }),
        11 => {
            return stack.set_options(id, |options| {
                (options.reuse_port, options.broadcast, options.keep_rejections, options.keep_alive) =
                    (flag, flag, flag, other);
                (options.keep_idle_s, options.receive_buffer, options.reset_on_close) =
                    (1, other.then_some(1152), flag && other);
            });
        }
        12 => return drop((stack.readiness(id), stack.take_rejection(id), stack.next_changed())),
        13..=18 if is_stream => stack.send(id, &bytes, other).map(drop),
        13..=18 => stack.send_datagram(id, &bytes, &Envelope { to: other.then_some(at), ..Envelope::default() }),
        _ if is_stream => stack.read(id, &mut bytes).map(drop),
        _ => stack.receive_datagram(id, flag).map(drop),
    };
}

#[test]
fn no_frame_and_no_call_harms_the_stack() {
    for seed in seeds(40) {
        let wire =
            Wire { delay_ns: MILLISECOND, loss: seed % 3 * 50, reordering: 100, offloads: true, ..Wire::default() };
        let mut network = Network::new(seed, wire);
        let listener = network.listen();
        let ends = [false, true].map(|v6| network.connect(listener, v6));
        let mut open = [CLIENT, SERVER].map(|side| ends.map(|ends| ends[side]).to_vec());
        open[SERVER].push(listener);
        if seed % 4 == 0 {
            network.stacks[SERVER].start_dhcp();
        }
        for _ in 0..3000 {
            match network.below(10) {
                side @ (0 | 1) => (0..2).for_each(|_| call(&mut network, side as usize, &mut open[side as usize])),
                2 | 3 => {
                    let ns = pick(&mut network, &[0, 1, 1, 1, 1, 5, 300]) * MILLISECOND;
                    network.run_for(ns);
                }
                _ => inject(&mut network),
            }
        }
        for side in [CLIENT, SERVER] {
            open[side].iter().for_each(|&id| network.stacks[side].close(id));
        }
        network.run_for(2000 * SECOND);
        assert_eq!(network.stacks.each_ref().map(|stack| stack.memory().0), [0; 2]);
        // Forged neighbours are forgotten after a few seconds of use.
        network.wire.loss = 0;
        let listener = network.listen();
        for _ in 0..2 {
            let probe = network.stacks[CLIENT].open(Protocol::Echo, true).unwrap();
            let to = Endpoint { ip: link_local(&network), port: 0 };
            network.stacks[CLIENT]
                .send_datagram(probe, &[128, 0, 0, 0, 0, 0, 0, 0], &Envelope { to: Some(to), ..Envelope::default() })
                .unwrap();
            network.run_for(5 * SECOND);
        }
        let client = network.dial(Endpoint { ip: link_local(&network), port: PORT });
        network.run_until(|network| network.stacks[SERVER].readiness(listener).readable);
        let server = network.stacks[SERVER].accept(listener).unwrap();
        Transfer::new([client, server], [10_000; 2]).finish(&mut network);
    }
}

fn link_local(network: &Network) -> IpAddr {
    network.stacks[SERVER].interface().unwrap().addresses.iter().map(|own| own.ip).find(IpAddr::is_ipv6).unwrap()
}
