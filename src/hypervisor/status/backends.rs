//! The counters of the console, the network, the disk and the log.

use crate::status::histogram::Quantiles;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The console's counters; [`crate::console::buffer::ConsoleBuffer::console_status`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsoleStatus {
    /// Bytes the guest has written.
    pub produced_bytes: u64,
    /// Bytes of them that may leave this host.
    pub released_bytes: u64,
    /// Bytes held back by the output rule.
    pub held_bytes: u64,
    /// Outputs (log entries) held back by the output rule.
    pub outputs_held: u64,
    /// Clients attached now.
    pub clients: u32,
    /// Keyboard bytes queued on this host and not yet in the log.
    pub input_queued_bytes: u64,
    /// Position of the first byte that this host's own live machine wrote, as opposed to its replay; `None` while the
    /// host is not live.
    pub live_from_byte: Option<u64>,
    /// How long outputs were held, from when the guest wrote them until an acknowledgement released them, in
    /// nanoseconds.
    pub output_delay_ns: Quantiles,
}

/// Log entries of one kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogKindStatus {
    /// The kind, as `lockstep log` names it.
    pub kind: String,
    /// How many.
    pub entries: u64,
    /// Their encoded bytes.
    pub bytes: u64,
    /// Entries in the last second.
    pub entries_per_s: u64,
    /// Bytes in the last second.
    pub bytes_per_s: u64,
}

/// The network card's counters; [`crate::net::port::Port::counters`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetStatus {
    /// Packets that reached the guest.
    pub rx_packets: u64,
    /// Their bytes.
    pub rx_bytes: u64,
    /// Packets dropped because this host's queue was full.
    pub rx_dropped: u64,
    /// Packets sent.
    pub tx_packets: u64,
    /// Their bytes.
    pub tx_bytes: u64,
    /// Packets that the network interface did not accept.
    pub tx_dropped: u64,
    /// Packets that wait for their release.
    pub tx_held: u64,
}

impl fmt::Display for NetStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dropped = |count: u64| if count > 0 { format!(", {count} dropped") } else { String::new() };
        write!(
            f,
            "{} packets in ({} bytes{}), {} out ({} bytes{}), {} held",
            self.rx_packets,
            self.rx_bytes,
            dropped(self.rx_dropped),
            self.tx_packets,
            self.tx_bytes,
            dropped(self.tx_dropped),
            self.tx_held
        )
    }
}

/// The disk's counters; [`crate::disk::port::DiskPort::counters`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskStatus {
    /// Reads that this host made.
    pub reads: u64,
    /// Their bytes.
    pub read_bytes: u64,
    /// The bytes of the reads that this host has logged or replayed by reference.
    pub referenced_bytes: u64,
    /// Writes that this host made.
    pub writes: u64,
    /// Their bytes.
    pub written_bytes: u64,
    /// Flushes.
    pub flushes: u64,
    /// Ranges that were discarded or zeroed.
    pub cleared: u64,
    /// Requests that failed here.
    pub errors: u64,
    /// Requests whose completion has not been reported to the guest.
    pub in_flight: u64,
    /// How many of them have changes that wait for the backup or for the lease.
    pub held: u64,
    /// Bytes that must still be copied to a new backup.
    pub to_copy_bytes: u64,
    /// The generation in which the VM went live on another host. This host no longer changes the image.
    pub lost_to_generation: Option<u64>,
    /// What requests wait for, if the server of the image has a problem.
    pub trouble: Option<String>,
    /// The volume of storage nodes that the disk is, if it is one. Of several, the one that lacks copies.
    pub volume: Option<VolumeStatus>,
    /// The named volumes that make up the disk.
    pub volumes: Vec<VolumeUsage>,
}

/// The space of a named volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeUsage {
    /// The volume's name.
    pub name: String,
    /// Its size.
    pub size_bytes: u64,
    /// What its file system uses, as `df` in the guest shows it; `None` until the guest has told this host.
    pub used_bytes: Option<u64>,
    /// What is left for files, likewise.
    pub available_bytes: Option<u64>,
}

/// The copies of a volume, as the store's catalogue has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeStatus {
    /// The volume's name.
    pub name: String,
    /// Storage nodes that have all of it.
    pub copies: usize,
    /// Storage nodes that shall have it.
    pub wanted: usize,
}

impl VolumeStatus {
    /// Whether it has fewer copies than it shall have.
    pub fn is_degraded(&self) -> bool {
        self.copies < self.wanted
    }
}

impl fmt::Display for VolumeStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "volume `{}` has {} of {} copies", self.name, self.copies, self.wanted)
    }
}

impl fmt::Display for DiskStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} reads ({} bytes), {} writes ({} bytes), {} flushes, {} in flight ({} held)",
            self.reads, self.read_bytes, self.writes, self.written_bytes, self.flushes, self.in_flight, self.held
        )?;
        if self.cleared > 0 {
            write!(f, ", {} cleared", self.cleared)?;
        }
        if self.errors > 0 {
            write!(f, ", {} failed", self.errors)?;
        }
        if self.to_copy_bytes > 0 {
            write!(f, ", {} bytes to copy", self.to_copy_bytes)?;
        }
        if let Some(generation) = self.lost_to_generation {
            write!(f, ", lost to generation {generation}")?;
        }
        if let Some(volume) = &self.volume {
            write!(f, ", {volume}")?;
        }
        if let Some(trouble) = &self.trouble {
            write!(f, ", {trouble}")?;
        }
        Ok(())
    }
}
