//! Shared memory through which the packets of a [tunnel](super::tunnel) go within one host, one batch at a time.
//!
//! It has a slot for each direction. Packets take a slot only if it is open, and the other end has handled all that the
//! tunnel has carried. That end empties the slot before it handles the tunnel's next message, so nothing overtakes.
//!
//! The VM's process makes the memory, and [hands it over](handover). Each end checks whatever it finds there.

mod handover;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};

use lockstep_machine::machine::packets::Packets;
use nix::libc;
use nix::sys::socket::{MsgFlags, recv, send};
use tokio::io::Interest;
use tokio::net::UnixStream;
use vm_memory::{Bytes, FileOffset, MmapRegion, VolatileMemory, VolatileSlice};

use crate::net::forwarded;

/// The size of a slot. Larger batches are bulk data, for which the tunnel's buffers are better.
const SLOT_BYTES: usize = 32 << 10;
const MEMORY_BYTES: usize = 2 * SLOT_BYTES;
/// The entry reads the bell's bytes only after so many rings. Its socket holds a few hundred.
const RINGS: usize = 32;
/// Offsets in a slot: its state, the length of its batch, the tunnel's messages that were handled, and the batch.
const STATE: usize = 0;
const LENGTH: usize = 4;
const HANDLED: usize = 8;
const BATCH: usize = 64;

/// States of a slot. Only its receiver opens it, and only its sender fills it.
const CLOSED: u32 = 0;
const OPEN: u32 = 1;
const FULL: u32 = 2;

/// See the module.
pub struct Mailbox {
    memory: MmapRegion,
    /// The VM sends a byte through it after it has filled the entry's slot.
    bell: UnixStream,
}

impl Mailbox {
    fn map(file: File, bell: std::os::unix::net::UnixStream) -> io::Result<Self> {
        let memory = MmapRegion::from_file(FileOffset::new(file, 0), MEMORY_BYTES).map_err(io::Error::other)?;
        Ok(Mailbox { memory, bell: UnixStream::from_std(bell)? })
    }

    fn slot(&self, index: usize) -> Slot<'_> {
        Slot(self.memory.get_slice(index * SLOT_BYTES, SLOT_BYTES).expect("the memory has two slots"))
    }

    /// The slot of the guest, which is open only while it waits.
    pub fn guests(&self) -> Slot<'_> {
        self.slot(0)
    }

    /// The slot of the entry.
    pub fn entrys(&self) -> Slot<'_> {
        self.slot(1)
    }

    /// Gives packets to a guest that waits, and wakes it. `false`: they must take the tunnel, as `sent` messages have.
    pub fn post_to_guest(&self, packets: &Packets, sent: u64) -> bool {
        let is_posted = self.guests().post(packets, sent);
        if is_posted {
            self.guests().wake();
        }
        is_posted
    }

    /// The same for the entry.
    pub fn post_to_entry(&self, packets: &Packets, sent: u64) -> io::Result<bool> {
        let is_posted = self.entrys().post(packets, sent);
        if is_posted {
            send(self.bell.as_raw_fd(), &[0], MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL)?;
        }
        Ok(is_posted)
    }

    /// The entry's part: calls `collect` at first, and whenever its slot was filled. Returns when the VM's end is gone.
    pub async fn watch(&self, collect: impl Fn()) -> io::Result<()> {
        loop {
            for _ in 0..RINGS {
                collect();
                if self.bell.ready(Interest::READABLE).await?.is_read_closed() {
                    return Ok(());
                }
                // The runtime reports each further byte, although the earlier ones are unread.
                let _ = self.bell.try_io(Interest::READABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
            }
            let _ = recv(self.bell.as_raw_fd(), &mut [0; 16 * RINGS], MsgFlags::MSG_DONTWAIT);
        }
    }
}

/// One direction. It has one sender, and one receiver at a time.
pub struct Slot<'a>(VolatileSlice<'a>);

impl Slot<'_> {
    fn word(&self, offset: usize) -> &AtomicU32 {
        self.0.get_atomic_ref(offset).expect("the offset is aligned, and within the slot")
    }

    fn handled(&self) -> &AtomicU64 {
        self.0.get_atomic_ref(HANDLED).expect("the offset is aligned, and within the slot")
    }

    fn change(&self, from: u32, to: u32) -> bool {
        self.word(STATE).compare_exchange(from, to, SeqCst, SeqCst).is_ok()
    }

    fn post(&self, packets: &Packets, sent: u64) -> bool {
        let fits = packets.bytes().len() + 4 * packets.len() <= SLOT_BYTES - BATCH;
        if !fits || self.word(STATE).load(SeqCst) != OPEN || self.handled().load(SeqCst) != sent {
            return false;
        }
        let batch = forwarded::encode(packets);
        self.word(LENGTH).store(batch.len() as u32, SeqCst);
        self.0.write_slice(&batch, BATCH).is_ok() && self.change(OPEN, FULL)
    }

    /// The receiver has handled one more message of the tunnel.
    pub fn note_handled(&self) {
        self.handled().fetch_add(1, SeqCst);
    }

    /// Lets the sender fill it.
    pub fn open(&self) {
        self.change(CLOSED, OPEN);
    }

    /// Takes that back, unless it is too late.
    pub fn close(&self) {
        self.change(OPEN, CLOSED);
    }

    /// Takes its packets, which leaves it closed.
    pub fn collect(&self) -> Option<Packets> {
        if self.word(STATE).load(SeqCst) != FULL {
            return None;
        }
        let mut batch = vec![0; (self.word(LENGTH).load(SeqCst) as usize).min(SLOT_BYTES - BATCH)];
        self.0.read_slice(&mut batch, BATCH).expect("the length is limited to the slot");
        self.word(STATE).store(CLOSED, SeqCst);
        Some(forwarded::decode(&batch))
    }

    /// Sleeps while it is open, but no longer than until a signal or a [`wake`](Self::wake).
    pub fn sleep(&self) {
        self.futex(libc::FUTEX_WAIT, OPEN);
    }

    pub fn wake(&self) {
        self.futex(libc::FUTEX_WAKE, 1);
    }

    fn futex(&self, operation: libc::c_int, value: u32) {
        let (word, no_timeout) = (self.word(STATE).as_ptr(), std::ptr::null::<libc::timespec>());
        // SAFETY: the word is valid and aligned, and the kernel only reads it.
        unsafe { libc::syscall(libc::SYS_futex, word, operation, value, no_timeout) };
    }
}

#[cfg(test)]
mod tests {
    use lockstep_machine::machine::packets::HEADER;
    use lockstep_transport::invitation::Reception;

    use super::*;

    fn packets(byte: u8, length: usize) -> Packets {
        let mut packets = Packets::new();
        assert!(packets.push(&vec![byte; HEADER + length]));
        packets
    }

    fn both_ends() -> (Mailbox, Mailbox) {
        let reception = Reception::open().unwrap();
        (Mailbox::offer(reception.invitation).unwrap(), Mailbox::take(reception).unwrap())
    }

    #[tokio::test]
    async fn packets_take_only_an_open_slot_and_overtake_no_message_of_the_tunnel() {
        let ((vm, entry), first) = (both_ends(), packets(1, 60));
        assert!(!entry.post_to_guest(&first, 0), "the guest does not wait");
        vm.guests().open();
        assert!(!entry.post_to_guest(&first, 1), "a message is on its way");
        vm.guests().note_handled();
        assert!(!entry.post_to_guest(&packets(1, SLOT_BYTES), 1));
        assert!(entry.post_to_guest(&first, 1));
        assert!(!entry.post_to_guest(&packets(2, 60), 1), "it is full");
        vm.guests().close();
        vm.guests().sleep();
        assert_eq!([vm.guests().collect(), vm.guests().collect()], [Some(first), None]);
    }

    #[tokio::test]
    async fn the_entry_hears_every_ring_and_the_end() {
        const BATCHES: usize = 2000;
        let ((vm, entry), collected) = (both_ends(), tokio::sync::watch::Sender::new(0));
        let collect = || {
            let count = entry.entrys().collect().iter().count();
            entry.entrys().open();
            collected.send_modify(|collected| *collected += count);
        };
        let post = async {
            for posted in 1..=BATCHES {
                assert!(vm.post_to_entry(&packets(1, 60), 0).unwrap());
                collected.subscribe().wait_for(|collected| *collected == posted).await.unwrap();
            }
            drop(vm);
        };
        tokio::join!(biased; entry.watch(collect), post).0.unwrap();
    }

    #[tokio::test]
    async fn a_slot_with_any_contents_does_no_harm() {
        let (vm, entry) = both_ends();
        vm.entrys().0.write_slice(&[0xff; SLOT_BYTES], 0).unwrap();
        vm.entrys().word(STATE).store(FULL, SeqCst);
        assert_eq!(entry.entrys().collect(), Some(Packets::new()));
    }
}
