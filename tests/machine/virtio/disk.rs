//! A disk driver, and a simple image in memory.

use std::collections::BTreeMap;

use lockstep_machine::machine::blocks::{Completion, Completions, Operation, Outcome, Request, Requests, SECTOR};
use lockstep_machine::machine::devices::virtio::blk::Blk;
use lockstep_machine::machine::snapshot::DiskConfig;
use virtio_bindings::bindings::virtio_blk::*;

use super::{Driver, EVENT_IDX, INDIRECT, VERSION_1, WRITE};

pub const SECTORS: u64 = 4096;
pub const DISK: DiskConfig =
    DiskConfig { sectors: SECTORS, read_only: false, serial: *b"a disk of the tests\0", identity: 7 };
pub const READ_ONLY: DiskConfig = DiskConfig { read_only: true, ..DISK };

pub const SIZE_MAX: u64 = 1 << VIRTIO_BLK_F_SIZE_MAX;
pub const SEG_MAX: u64 = 1 << VIRTIO_BLK_F_SEG_MAX;
pub const RO: u64 = 1 << VIRTIO_BLK_F_RO;
pub const BLK_SIZE: u64 = 1 << VIRTIO_BLK_F_BLK_SIZE;
pub const FLUSH: u64 = 1 << VIRTIO_BLK_F_FLUSH;
pub const DISCARD: u64 = 1 << VIRTIO_BLK_F_DISCARD;
pub const WRITE_ZEROES: u64 = 1 << VIRTIO_BLK_F_WRITE_ZEROES;
/// All features of a writable disk.
pub const ALL: u64 = VERSION_1 | EVENT_IDX | INDIRECT | SIZE_MAX | SEG_MAX | BLK_SIZE | FLUSH | DISCARD | WRITE_ZEROES;

pub const OK: u8 = VIRTIO_BLK_S_OK as u8;
pub const IO_ERROR: u8 = VIRTIO_BLK_S_IOERR as u8;
pub const UNSUPPORTED: u8 = VIRTIO_BLK_S_UNSUPP as u8;
/// The value of a status byte before the device writes it.
pub const UNTOUCHED: u8 = 0xee;

/// The address of the requests' headers and status bytes, 32 bytes for each request.
const HEADERS: u64 = 0x4_0000;

/// The address of the buffers for data.
pub const BUFFERS: u64 = 0x10_0000;

/// A disk and its driver.
pub type DiskDriver = Driver<Blk, 1>;

/// A request that was made available to the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Made {
    pub head: u16,
    pub status: u64,
}

impl DiskDriver {
    /// A driver that has negotiated `features` and has started.
    pub fn ready(config: DiskConfig, features: u64) -> Self {
        let mut driver = Driver::of(Blk::new(config), 256);
        driver.start(features);
        driver
    }

    /// Makes a request available. `number` (below 4096) selects the address of its header and status. The device reads
    /// data `from` these buffers, or writes data `into` them.
    pub fn ask(&mut self, number: u64, kind: u32, sector: u64, from: &[(u64, u32)], into: &[(u64, u32)]) -> Made {
        let header = HEADERS + 32 * number;
        let mut bytes = [0; 16];
        bytes[..4].copy_from_slice(&kind.to_le_bytes());
        bytes[8..].copy_from_slice(&sector.to_le_bytes());
        self.put_bytes(header, &bytes);
        let status = header + 16;
        self.put_bytes(status, &[UNTOUCHED]);
        let mut chain = vec![(header, 16, 0)];
        chain.extend(from.iter().map(|&(address, length)| (address, length, 0)));
        chain.extend(into.iter().map(|&(address, length)| (address, length, WRITE)));
        chain.push((status, 1, WRITE));
        Made { head: self.offer_chain(0, chain.into_iter()), status }
    }

    pub fn status_of(&self, made: Made) -> u8 {
        self.bytes(made.status, 1)[0]
    }

    /// Takes all requests from the device.
    pub fn taken(&mut self) -> Requests {
        let mut all = Requests::new();
        loop {
            let mut requests = Requests::new();
            self.device.take_requests(&self.memory, &mut requests);
            if requests.is_empty() {
                return all;
            }
            all.extend(requests);
        }
    }

    pub fn complete(&mut self, completions: Completions) {
        self.device.complete_requests(&self.memory, completions);
    }
}

/// Carries out a request on an image in memory.
pub fn carry_out(image: &mut [u8], request: &Request) -> Completion {
    let range = request.operation.extent().map_or(0..0, |(at, length)| at as usize..(at + length) as usize);
    let outcome = match &request.operation {
        Operation::Read { .. } => Outcome::Read(image[range].to_vec()),
        Operation::Write { data, .. } => {
            image[range].copy_from_slice(data);
            Outcome::Done
        }
        Operation::Flush => Outcome::Done,
        Operation::Discard { .. } | Operation::WriteZeroes { .. } => {
            image[range].fill(0);
            Outcome::Done
        }
    };
    Completion { id: request.id, outcome }
}

pub fn image() -> Vec<u8> {
    (0..SECTORS * SECTOR).map(|at| (at / SECTOR * 31 + at % 251) as u8).collect()
}

pub fn by_id(requests: &[Request]) -> BTreeMap<u64, Operation> {
    requests.iter().map(|request| (request.id, request.operation.clone())).collect()
}

/// Data that depends on `seed`.
pub fn pattern(seed: u64, length: usize) -> Vec<u8> {
    (0..length as u64)
        .map(|i| (seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(i as u32 % 64) + i) as u8)
        .collect()
}

pub fn done(id: u64) -> Completion {
    Completion { id, outcome: Outcome::Done }
}
