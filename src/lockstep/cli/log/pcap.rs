//! `lockstep log --pcap`: writes the packets of a recorded run to a file for Wireshark.
//!
//! Received packets are in the log. For sent packets, the log contains only their number and a checksum, so the
//! recorded guest is replayed and sends them again. The log has no times for packets. Each packet gets the last time
//! that the guest had read from its clock, so several packets can have the same time, and the times never decrease.

use std::fs::File;
use std::io::{self, BufWriter};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context;
use lockstep_hypervisor::execution::{Backends, Network};
use lockstep_hypervisor::host::replay::{Listener, open, replay_from};
use lockstep_hypervisor::net::pcap::PcapWriter;
use lockstep_machine::log::entry::{Body, Entry};
use lockstep_machine::machine::packets::{HEADER, Packets};

use crate::cli::replay::until_signal;

/// The packets found so far.
struct Extract<W> {
    pcap: PcapWriter<W>,
    /// The last value of the guest's clock, and the difference between the wall clock and it.
    clock_ns: u64,
    wall_offset_ns: u64,
    /// The first error of a write. Nothing is written after it.
    failed: Option<io::Error>,
}

impl<W: io::Write> Extract<W> {
    fn new(to: W, boot_time_ns: u64) -> io::Result<Self> {
        Ok(Extract { pcap: PcapWriter::new(to)?, clock_ns: 0, wall_offset_ns: boot_time_ns, failed: None })
    }

    fn entry(&mut self, entry: &Entry) {
        match &entry.body {
            Body::Clock(ns) => self.clock_ns = *ns,
            Body::WallClock(ns) => self.wall_offset_ns = *ns,
            Body::Packets(packets) => self.packets(packets),
            Body::Answer(_)
            | Body::Tick
            | Body::Preemption(_)
            | Body::Dependency(_)
            | Body::Console(_)
            | Body::Output { .. }
            | Body::Sent { .. }
            | Body::DiskRequests { .. }
            | Body::Disk(_)
            | Body::Control(_)
            | Body::Digest(_)
            | Body::End(_) => {}
        }
    }

    fn packets(&mut self, packets: &Packets) {
        let time_ns = self.wall_offset_ns.saturating_add(self.clock_ns);
        for packet in packets.iter() {
            if self.failed.is_none() {
                self.failed = self.pcap.packet(time_ns, &packet[HEADER..]).err();
            }
        }
    }

    fn finish(&mut self) -> io::Result<()> {
        match self.failed.take() {
            Some(error) => Err(error),
            None => self.pcap.get_mut().flush(),
        }
    }
}

/// Writes the packets that the replayed guest sends to the capture.
struct Sent<W>(Arc<Mutex<Extract<W>>>);

impl<W: io::Write + Send> Network for Sent<W> {
    fn take(&self, _: usize) -> Option<Packets> {
        None
    }

    fn sent(&self, _: u64, _: Packets) {}

    fn replayed_sent(&self, _: u64, packets: &Packets) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).packets(packets);
    }
}

/// Writes the packets of the log in `file` to `out`.
pub fn extract(file: &Path, out: &Path, received_only: bool) -> anyhow::Result<()> {
    let writing = || format!("cannot write {}", out.display());
    let mut log = open(file, None)?;
    let to = BufWriter::new(File::create(out).with_context(writing)?);
    let mut extract = Extract::new(to, log.boot().boot_time_ns).with_context(writing)?;
    if received_only {
        while let Some(entry) = log.next_entry().with_context(|| file.display().to_string())? {
            extract.entry(&entry);
        }
        return extract.finish().with_context(writing);
    }
    drop(log);
    let extract = Arc::new(Mutex::new(extract));
    let watch = until_signal()?;
    let seen = {
        let extract = extract.clone();
        move |_, entry: &Entry| extract.lock().unwrap_or_else(PoisonError::into_inner).entry(entry)
    };
    let behind = Backends {
        network: Arc::new(Sent(extract.clone())),
        ..Backends::console(Arc::new(Listener(|_, _: &[u8]| ())))
    };
    let replayed = replay_from(open(file, None)?, behind, |source| source.with_listener(seen), watch, |_| ());
    // Packets that were found before an error are valid.
    extract.lock().unwrap_or_else(PoisonError::into_inner).finish().with_context(writing)?;
    replayed
        .map(|_| ())
        .context("cannot replay the guest to get the packets that it sent (--pcap-received-only needs no replay)")
}
