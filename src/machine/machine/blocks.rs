//! Disk requests and their completions, in batches of limited size.

/// Bytes of a sector, the unit of all positions (virtio 1.2, 5.2).
pub const SECTOR: u64 = 512;

/// The most bytes that one request reads or writes.
pub const MAX_REQUEST: usize = 256 << 10;

/// The operation of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Read `bytes` from `sector` on.
    Read {
        /// The first sector.
        sector: u64,
        /// How many bytes; a multiple of [`SECTOR`], at most [`MAX_REQUEST`].
        bytes: u32,
    },
    /// Write `data` from `sector` on.
    Write {
        /// The first sector.
        sector: u64,
        /// The bytes; a multiple of [`SECTOR`], at most [`MAX_REQUEST`].
        data: Vec<u8>,
    },
    /// Writes that have completed before this must be on stable storage.
    Flush,
    /// The guest does not need the contents of these sectors any more.
    Discard {
        /// The first sector.
        sector: u64,
        /// How many.
        sectors: u32,
    },
    /// Fill these sectors with zeros.
    WriteZeroes {
        /// The first sector.
        sector: u64,
        /// How many.
        sectors: u32,
        /// Whether the disk may free their space.
        may_unmap: bool,
    },
}

impl Operation {
    /// Whether it may change the disk's contents, or what survives a crash.
    pub fn changes(&self) -> bool {
        !matches!(self, Operation::Read { .. })
    }

    /// The range of the disk in bytes: (position, length). `None` for a flush.
    pub fn extent(&self) -> Option<(u64, u64)> {
        match self {
            Operation::Read { sector, bytes } => Some((sector * SECTOR, u64::from(*bytes))),
            Operation::Write { sector, data } => Some((sector * SECTOR, data.len() as u64)),
            Operation::Flush => None,
            Operation::Discard { sector, sectors } | Operation::WriteZeroes { sector, sectors, .. } => {
                Some((sector * SECTOR, u64::from(*sectors) * SECTOR))
            }
        }
    }
}

/// A disk request. Its range lies within the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Its number, counted from 0 since the machine was created.
    pub id: u64,
    /// The operation.
    pub operation: Operation,
}

/// Disk requests, in the order in which the guest made them. At most [`MAX_COUNT`], which write at most about
/// [`MAX_BYTES`].
pub type Requests = Vec<Request>;

/// The most requests of one batch.
pub const MAX_COUNT: usize = 256;
/// The most bytes that the requests of one batch write. The last request may exceed it.
pub const MAX_BYTES: usize = 1 << 20;

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Success, for all but reads.
    Done,
    /// The data that was read.
    Read(Vec<u8>),
    /// Only in a log: the data is missing, and the replay reads it from the disk.
    ReadElsewhere {
        /// How many.
        bytes: u32,
        /// Their 64-bit XXH3.
        check: u64,
    },
    /// Only in a log: the data is missing, and the replay reads it from a snapshot of a volume.
    ReadByReference(Reference),
    /// An I/O error.
    Failed,
}

impl Outcome {
    /// That of a [`ReadByReference`](Self::ReadByReference).
    pub fn reference(&self) -> Option<Reference> {
        if let Outcome::ReadByReference(reference) = self { Some(*reference) } else { None }
    }
}

/// Where storage nodes have the data of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The number of the volume.
    pub volume: u64,
    /// The epoch and the number of the record that has made the snapshot.
    pub snapshot: (u64, u64),
    /// The position in it, in bytes.
    pub at: u64,
    /// How many bytes.
    pub bytes: u32,
    /// Their 64-bit XXH3.
    pub check: u64,
}

/// A completed request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The request's number.
    pub id: u64,
    /// The result.
    pub outcome: Outcome,
}

/// Marks the number in an [early](Completion::early) completion. The numbers of requests are below 2^61.
const EARLY: u64 = 1 << 63;

/// The most writes that have completed early and are not stable, and their bytes.
pub const MAX_EARLY: (usize, usize) = (512, 4 << 20);

impl Completion {
    /// The guest learns that the write `id` is done before it is stable. For the host, the write stays in flight until
    /// its ordinary completion. A batch has only early completions, or none.
    pub fn early(id: u64) -> Self {
        Completion { id: id | EARLY, outcome: Outcome::Done }
    }

    /// The number of the write, if this is an early completion: its `id` is then no request's.
    pub fn early_id(&self) -> Option<u64> {
        (self.id >> 61 == EARLY >> 61 && self.outcome == Outcome::Done).then_some(self.id & !EARLY)
    }
}

/// Completed requests, in any order. At most [`MAX_COUNT`], with at most [`MAX_REQUEST`] bytes of read data in all.
pub type Completions = Vec<Completion>;
