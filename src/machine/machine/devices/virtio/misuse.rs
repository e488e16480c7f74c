//! Errors of a driver, and invalid device states.
//!
//! After a driver error, the device sets `DEVICE_NEEDS_RESET` and does not use its queues until the driver resets it.
//! Nothing else is affected.

use bincode::{Decode, Encode};

/// What a driver did wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Encode, Decode)]
pub enum Misuse {
    /// QueueReady before FEATURES_OK or after DRIVER_OK.
    #[error("a queue was made ready before the features were agreed on or after the driver was")]
    ReadyOutOfTurn,
    /// QueueReady for a queue that the device does not have, or QueueNotify for one that is not ready.
    #[error("there is no such queue, or it is not ready")]
    NoSuchQueue,
    /// QueueReady with an invalid QueueNum.
    #[error("the size of a queue is not a power of two from 1 to 256")]
    QueueSize,
    /// QueueReady with rings that are not aligned or do not lie in memory.
    #[error("a ring is misaligned or not in memory")]
    RingPlace,
    /// QueueNotify before DRIVER_OK.
    #[error("a queue was notified before the driver was ready")]
    NotifiedTooEarly,
    /// A write to the configuration space, all of which is read-only.
    #[error("the configuration space was written")]
    ConfigWritten,
    /// More chains available than the queue has entries.
    #[error("the available index is further ahead than the queue is long")]
    AvailableIndex,
    /// A loop, more than 256 descriptors, an index beyond the table, more than 4 GiB, or a bad indirect table.
    #[error("a descriptor chain does not end, or its table is broken")]
    Chain,
    /// A buffer that is empty or does not lie in memory.
    #[error("a buffer is empty or not in memory")]
    Buffer,
    /// A device-writable buffer in the transmit queue, a device-readable one in the receive queue, or a readable one
    /// after a writable one.
    #[error("a buffer is for the other direction")]
    Direction,
    /// A disk request without a complete header, or without a byte for its status.
    #[error("a disk request has no whole header or no byte for its status")]
    Request,
    /// A chain was made available again before the device returned it.
    #[error("a chain was made available that the device has not given back")]
    InFlight,
}

/// The state of a device is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// Written by another version.
    #[error("the state of a device has the unknown version {0}")]
    Version(u32),
    /// Features that the device does not offer.
    #[error("the state of a device has features that it does not offer: {0:#x}")]
    Features(u64),
    /// A ready queue that is not valid.
    #[error("the state of a device has an invalid queue: {0}")]
    Queue(Misuse),
    /// A request in flight that is not valid; its number.
    #[error("the state of a disk has an invalid request in flight: {0}")]
    InFlight(u64),
}
