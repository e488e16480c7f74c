//! Two stacks on a wire that delays, loses, repeats and reorders frames.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use lockstep_inet::{Card, Endpoint, Error, Id, Link, Offload, Protocol, Stack};
use lockstep_kernels::random::Random;
use smoltcp::wire::{Ipv4Packet, checksum};

pub const MILLISECOND: u64 = 1_000_000;
pub const SECOND: u64 = 1_000_000_000;
pub const CLIENT: usize = 0;
pub const SERVER: usize = 1;
pub const PORT: u16 = 80;

/// What the wire does. Chances are in thousandths.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wire {
    pub delay_ns: u64,
    pub loss: u64,
    pub duplication: u64,
    pub reordering: u64,
    /// The cards split packets and vouch for checksums.
    pub offloads: bool,
    /// A middlebox removes all options of SYNs but the segment size. Needs offloads.
    pub strips_options: bool,
    /// A router refuses longer IPv4 packets, and says so.
    pub mtu: Option<usize>,
}

#[derive(Default)]
struct Sent(Vec<Vec<u8>>);

impl Link for Sent {
    fn has_room(&mut self) -> bool {
        true
    }

    fn send(&mut self, length: usize, offload: Offload, write: impl FnOnce(&mut [u8])) {
        let mut frame = vec![0xaa; length];
        write(&mut frame);
        let Offload::Segments(size) = offload else { return self.0.push(frame) };
        let (headers, data) = frame.split_at(34 + usize::from(frame[46] >> 4) * 4);
        let (size, seq) = (usize::from(size.get()), u32::from_be_bytes(frame[38..42].try_into().unwrap()));
        for (index, part) in data.chunks(size).enumerate() {
            let mut segment = [headers, part].concat();
            segment[38..42].copy_from_slice(&seq.wrapping_add((index * size) as u32).to_be_bytes());
            if (index + 1) * size < data.len() {
                segment[47] &= !9; // Only the last segment has FIN and PSH.
            }
            seal(&mut segment);
            self.0.push(segment);
        }
    }
}

/// Corrects the length and the checksum in the IPv4 header of a frame.
pub fn seal(frame: &mut [u8]) {
    let length = frame.len() as u16 - 14;
    let mut packet = Ipv4Packet::new_unchecked(&mut frame[14..]);
    packet.set_total_len(length);
    packet.fill_checksum();
}

pub fn is_tcp_v4(frame: &[u8]) -> bool {
    frame.len() >= 54 && frame[12..15] == [8, 0, 0x45] && frame[23] == 6
}

pub fn address(side: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, side as u8 + 1)
}

pub struct Network {
    pub stacks: [Stack; 2],
    pub wire: Wire,
    pub now: u64,
    pub random: Random,
    /// Until when each machine stands still. Its frames wait for it.
    pub paused_until: [u64; 2],
    /// All frames that were sent, with their senders.
    pub frames: Vec<(usize, Vec<u8>)>,
    /// By time of arrival and number: the receiver, and the frame.
    travelling: BTreeMap<(u64, usize), (usize, Vec<u8>)>,
    numbered: usize,
}

impl Network {
    pub fn new(seed: u64, wire: Wire) -> Self {
        Self::with_memory(seed, wire, 256 << 20)
    }

    /// `memory`: the server's limit.
    pub fn with_memory(seed: u64, wire: Wire, memory: usize) -> Self {
        let mut random = Random::new(seed);
        let stacks = [CLIENT, SERVER].map(|side| {
            let card = Card {
                hardware: [2, 0, 0, 0, 0, side as u8],
                mtu: 1500,
                checksums: wire.offloads,
                segments: wire.offloads,
            };
            let key = (u128::from(random.next_u64()) << 64 | u128::from(random.next_u64())).to_le_bytes();
            let mut stack = Stack::new(Some(card), [256 << 20, memory][side], &key);
            stack.configure(address(side), 24, None);
            stack
        });
        Network {
            stacks,
            wire,
            now: 0,
            random,
            paused_until: [0; 2],
            frames: Vec::new(),
            travelling: BTreeMap::new(),
            numbered: 0,
        }
    }

    pub fn below(&mut self, limit: u64) -> u64 {
        self.random.next_u64() % limit
    }

    /// The server's IPv4 address, or its IPv6 address on the link.
    pub fn server(&self, v6: bool) -> Endpoint {
        Endpoint { ip: self.stacks[SERVER].interface().unwrap().addresses[usize::from(v6)].ip, port: PORT }
    }

    /// A socket of the server at [`PORT`], for both versions of IP.
    pub fn bind(&mut self, protocol: Protocol) -> Id {
        let id = self.stacks[SERVER].open(protocol, true).unwrap();
        self.stacks[SERVER].bind(id, Endpoint { ip: IpAddr::from([0; 16]), port: PORT }).unwrap();
        id
    }

    pub fn listen(&mut self) -> Id {
        let id = self.bind(Protocol::Tcp);
        self.stacks[SERVER].listen(id, 4096).unwrap();
        id
    }

    /// Begins a connection of the client.
    pub fn dial(&mut self, to: Endpoint) -> Id {
        let id = self.stacks[CLIENT].open(Protocol::Tcp, to.ip.is_ipv6()).unwrap();
        assert_eq!(self.stacks[CLIENT].connect(id, to), Err(Error::InProgress));
        id
    }

    /// Both ends of a new connection.
    pub fn connect(&mut self, listener: Id, v6: bool) -> [Id; 2] {
        let client = self.dial(self.server(v6));
        let (began, loss) = (self.now, self.wire.loss);
        self.run_until(|network| {
            // Like Linux, a listener gives up after six tries. Rarely, the wire would lose them all.
            if network.now - began > 10 * SECOND {
                network.wire.loss = 0;
            }
            network.stacks[SERVER].readiness(listener).readable
        });
        self.wire.loss = loss;
        assert_eq!(self.stacks[CLIENT].connect(client, self.stacks[CLIENT].remote(client).unwrap()), Ok(()));
        [client, self.stacks[SERVER].accept(listener).unwrap()]
    }

    fn deliver(&mut self, after_ns: u64, to: usize, frame: Vec<u8>) {
        self.numbered += 1;
        self.travelling.insert((self.now + after_ns, self.numbered), (to, frame));
    }

    fn carry(&mut self, from: usize, mut frame: Vec<u8>) {
        assert!(frame.len() <= 1514, "a frame of {} bytes", frame.len());
        self.frames.push((from, frame.clone()));
        let wire = self.wire;
        if let Some(mtu) = wire.mtu.filter(|mtu| frame.len() - 14 > *mtu && frame[12..14] == [8, 0]) {
            assert!(frame[20] & 0x40 != 0, "the router would have to split a packet");
            let mut icmp = [&[3, 4, 0, 0, 0, 0], &(mtu as u16).to_be_bytes()[..], &frame[14..42]].concat();
            let sum = !checksum::data(&icmp);
            icmp[2..4].copy_from_slice(&sum.to_be_bytes());
            let ip = [0x45, 0, 0, 0, 0, 0, 0, 0, 64, 1, 0, 0, 10, 0, 0, 254];
            let mut answer = [&frame[6..12], &[2, 0, 0, 0, 0, 9, 8, 0], &ip, &frame[26..30], &icmp].concat();
            seal(&mut answer);
            return self.deliver(wire.delay_ns, from, answer);
        }
        if wire.strips_options && is_tcp_v4(&frame) && frame[47] & 2 != 0 {
            frame[58..].fill(1);
        }
        // A dead neighbour is another test.
        let is_transport = frame[12..14] != [8, 6] && (frame[12..14] != [0x86, 0xdd] || frame[20] != 58);
        for _ in 0..1 + u64::from(self.below(1000) < wire.duplication) {
            let late = if self.below(1000) < wire.reordering { self.below(2 * wire.delay_ns + 1) } else { 0 };
            if self.below(1000) >= wire.loss || !is_transport && wire.loss < 1000 {
                self.deliver(wire.delay_ns + late, 1 - from, frame.clone());
            }
        }
    }

    /// Lets the machines do what is due.
    pub fn flush(&mut self) {
        for side in [CLIENT, SERVER] {
            if self.paused_until[side] <= self.now {
                let (stack, mut sent) = (&mut self.stacks[side], Sent::default());
                stack.advance(self.now);
                while stack.expire() || stack.loop_back() || stack.transmit(&mut sent) {}
                sent.0.into_iter().for_each(|frame| self.carry(side, frame));
            }
        }
    }

    /// Goes on to the next event, but not beyond `limit`. Returns false if there is none before.
    pub fn step(&mut self, limit: u64) -> bool {
        self.flush();
        let timers = [CLIENT, SERVER].map(|side| match self.paused_until[side] {
            end if end > self.now => Some(end),
            _ => self.stacks[side].deadline(),
        });
        let next = timers.into_iter().flatten().chain(self.travelling.keys().next().map(|key| key.0)).min();
        let Some(next) = next.filter(|&next| next <= limit) else { return false };
        self.now = self.now.max(next);
        while let Some(first) = self.travelling.first_entry().filter(|first| first.key().0 <= self.now) {
            let (to, frame) = first.remove();
            if self.paused_until[to] > self.now {
                self.deliver(self.paused_until[to] - self.now, to, frame);
            } else {
                self.stacks[to].advance(self.now);
                self.stacks[to].receive(&frame, self.wire.offloads);
            }
        }
        self.flush();
        true
    }

    pub fn run_for(&mut self, ns: u64) {
        let end = self.now + ns;
        while self.step(end) {}
        self.now = end;
        self.flush();
    }

    /// Returns how long it took.
    #[track_caller]
    pub fn run_until(&mut self, mut done: impl FnMut(&mut Self) -> bool) -> u64 {
        let began = self.now;
        self.flush();
        while !done(self) {
            assert!(
                self.step(began + 7200 * SECOND),
                "nothing happens any more, after {} ms",
                (self.now - began) / MILLISECOND
            );
        }
        self.now - began
    }

    /// The number of sockets that a machine has.
    pub fn sockets(&self, side: usize) -> usize {
        self.stacks[side].ids().filter_map(|id| self.stacks[side].summary(id)).count()
    }
}
