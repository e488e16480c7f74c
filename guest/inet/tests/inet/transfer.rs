//! Programs that send each other known bytes. Like real ones, they sleep until the stack reports their socket.

use lockstep_inet::{Error, Id};

use crate::network::{CLIENT, Network, SERVER};

/// The byte at a position of each stream. A prime period reveals shifts.
fn byte(position: usize) -> u8 {
    (position % 251) as u8
}

pub struct Transfer {
    ends: [Id; 2],
    /// What each side sends in all, has sent, and has received.
    totals: [usize; 2],
    sent: [usize; 2],
    pub received: [usize; 2],
    ended: [bool; 2],
    awake: [bool; 2],
}

impl Transfer {
    pub fn new(ends: [Id; 2], totals: [usize; 2]) -> Self {
        Transfer { ends, totals, sent: [0; 2], received: [0; 2], ended: [false; 2], awake: [true; 2] }
    }

    /// Runs the programs that are awake. Returns whether both have read to the end.
    pub fn run(&mut self, network: &mut Network) -> bool {
        for side in [CLIENT, SERVER] {
            while let Some(id) = network.stacks[side].next_changed() {
                self.awake[side] |= id == self.ends[side];
            }
            if network.paused_until[side] <= network.now && std::mem::take(&mut self.awake[side]) {
                self.write(network, side);
                self.read(network, side);
            }
        }
        self.ended == [true; 2]
    }

    fn write(&mut self, network: &mut Network, side: usize) {
        while self.sent[side] <= self.totals[side] {
            let (sent, most) = (self.sent[side], 1 << network.below(17));
            let bytes: Vec<u8> = (sent..self.totals[side].min(sent + most)).map(byte).collect();
            if bytes.is_empty() {
                self.sent[side] += 1;
                return network.stacks[side].shutdown(self.ends[side], false, true).unwrap();
            }
            match network.stacks[side].send(self.ends[side], &bytes, false) {
                Err(Error::WouldBlock) => return,
                length => self.sent[side] += length.unwrap(),
            }
        }
    }

    fn read(&mut self, network: &mut Network, side: usize) {
        while !self.ended[side] {
            let mut bytes = vec![0; 1 << network.below(15)];
            let length = match network.stacks[side].read(self.ends[side], &mut bytes) {
                Err(Error::WouldBlock) => return,
                length => length.unwrap(),
            };
            let at = self.received[side];
            assert!(bytes[..length].iter().copied().eq((at..at + length).map(byte)), "wrong bytes after {at}");
            (self.received[side], self.ended[side]) = (at + length, length == 0);
        }
        assert_eq!(self.received[side], self.totals[1 - side]);
    }

    /// Runs it to its end, and returns how long that took.
    #[track_caller]
    pub fn finish(&mut self, network: &mut Network) -> u64 {
        network.run_until(|network| self.run(network))
    }
}
