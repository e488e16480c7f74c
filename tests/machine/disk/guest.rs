//! A simulated guest that makes random disk requests and checks the results. Overlapping requests take effect in the
//! order in which they were made, so the expected result of a read is known when it is made.
#![allow(dead_code, reason = "each test uses its part")]

use std::collections::BTreeMap;

use lockstep_machine::machine::blocks::{Completions, Operation, Outcome, Request, Requests};
use support::Random;

/// The number of sectors. It is small, so that requests overlap.
pub const SECTORS: u64 = 96;

/// The contents of a sector: zeros, or the mark of a write.
type Value = u64;

/// The guest's state. It can be cloned to save it.
#[derive(Clone)]
pub struct Guest {
    random: Random,
    next_id: u64,
    next_value: Value,
    /// All expected contents of each sector, in order.
    history: Vec<Vec<Value>>,
    /// Requests in flight, with the position in each sector's history at the time of the request.
    in_flight: BTreeMap<u64, (Operation, Vec<usize>)>,
    /// Requests that were in flight at a takeover. Later requests may have been made before them.
    loose: Vec<u64>,
    pub completed: u64,
    /// Whether to make discards, which may leave any contents.
    pub discards: bool,
}

fn sector(number: u64, value: Value) -> [u8; 512] {
    let mut bytes = [0; 512];
    if value > 0 {
        let word = (value << 16 | number).to_le_bytes();
        bytes.chunks_exact_mut(8).for_each(|part| part.copy_from_slice(&word));
    }
    bytes
}

impl Guest {
    pub fn new(seed: u64) -> Self {
        Guest {
            random: Random::new(seed),
            next_id: 0,
            next_value: 1,
            history: vec![vec![0]; SECTORS as usize],
            in_flight: BTreeMap::new(),
            loose: Vec::new(),
            completed: 0,
            discards: true,
        }
    }

    pub fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// The requests in flight, as the device includes them in the machine's state.
    pub fn requests_in_flight(&self) -> Requests {
        self.in_flight.iter().map(|(id, (operation, _))| Request { id: *id, operation: operation.clone() }).collect()
    }

    /// Another host takes over.
    pub fn changed_hands(&mut self) {
        self.loose = self.in_flight.keys().copied().collect();
    }

    fn set(&mut self, first: u64, sectors: u64, value: Value) {
        for number in first..first + sectors {
            self.history[number as usize].push(value);
        }
    }

    /// Makes some requests.
    pub fn ask(&mut self) -> Requests {
        let count = 1 + self.random.below(6);
        (0..count).map(|_| self.ask_one()).collect()
    }

    fn ask_one(&mut self) -> Request {
        let sectors = 1 + self.random.below(12);
        let first = self.random.below(SECTORS - sectors + 1);
        let places =
            self.history[first as usize..][..sectors as usize].iter().map(|history| history.len() - 1).collect();
        let operation = match self.random.below(100) {
            0..45 => Operation::Read { sector: first, bytes: sectors as u32 * 512 },
            45..80 => {
                let value = self.next_value;
                self.next_value += 1;
                self.set(first, sectors, value);
                let data = (first..first + sectors).flat_map(|number| sector(number, value)).collect();
                Operation::Write { sector: first, data }
            }
            80..88 => Operation::Flush,
            88..94 if self.discards => {
                self.set(first, sectors, 0);
                Operation::Discard { sector: first, sectors: sectors as u32 }
            }
            choice => {
                self.set(first, sectors, 0);
                Operation::WriteZeroes { sector: first, sectors: sectors as u32, may_unmap: choice % 2 == 0 }
            }
        };
        let id = self.next_id;
        self.next_id += 1;
        self.in_flight.insert(id, (operation.clone(), places));
        Request { id, operation }
    }

    /// Handles completions and checks the data that was read.
    pub fn hear(&mut self, completions: &Completions) {
        for completion in completions {
            let id = completion.id;
            let Some((operation, places)) = self.in_flight.remove(&id) else {
                panic!("request {id} has come to an end twice, or was not made")
            };
            self.completed += 1;
            match (&operation, &completion.outcome) {
                (Operation::Read { sector: first, bytes }, Outcome::Read(read)) => {
                    assert_eq!(read.len(), *bytes as usize);
                    for (index, found) in read.chunks(512).enumerate() {
                        let number = first + index as u64;
                        let history = &self.history[number as usize];
                        let from = places[index];
                        let to = if self.loose.contains(&id) { history.len() } else { from + 1 };
                        let right = history[from..to].iter().any(|value| sector(number, *value) == found);
                        let word = u64::from_le_bytes(found[..8].try_into().unwrap());
                        assert!(
                            right,
                            "request {id} finds {:#x} in sector {number}, which was to hold one of {:?}",
                            word >> 16,
                            &history[from..to]
                        );
                    }
                }
                (Operation::Read { .. }, other) => panic!("request {id} is a read, and comes to {other:?}"),
                (_, outcome) => assert_eq!(*outcome, Outcome::Done, "request {id}: {operation:?}"),
            }
        }
    }

    /// The expected contents of the disk when no request is in flight.
    pub fn contents(&self) -> Vec<u8> {
        assert!(self.in_flight.is_empty());
        let newest = |(number, history): (usize, &Vec<Value>)| sector(number as u64, *history.last().unwrap());
        self.history.iter().enumerate().flat_map(newest).collect()
    }
}
