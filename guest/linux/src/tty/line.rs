//! The line between the console and the host: the machine's [streams], or the serial port of an
//! older machine, which has one output for both streams and costs an exit for each byte.

use alloc::vec::Vec;
use core::cell::UnsafeCell;
use core::mem::offset_of;
use core::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};

use lockstep_abi::exec::Header;
use lockstep_abi::pv::{STREAMS, STREAMS_FLUSH};
use lockstep_abi::streams::{self, ERROR, HEADER_BYTES, Health, INPUT_BYTES, OUTPUT_BYTES};
use lockstep_runtime::single::Single;
use lockstep_runtime::{console, pv};

use crate::memory::frames::Frame;

/// The program's two outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    /// Standard output.
    Output,
    /// Standard error.
    Error,
}

/// The memory that the machine reads and writes, at safepoints and exits.
#[repr(C, align(4096))]
struct Shared {
    input_written: AtomicU64,
    input_read: AtomicU64,
    input_ended: AtomicU64,
    output_length: AtomicU64,
    has_exec: AtomicU64,
    /// In the second streams, the address of the vitals.
    health: AtomicU64,
    unchecked: AtomicU64,
    suspect: [AtomicU8; streams::SUSPECT_BYTES],
    containers_version: AtomicU64,
    containers: [AtomicU8; streams::CONTAINERS_BYTES],
    input: UnsafeCell<[u8; INPUT_BYTES]>,
    output: UnsafeCell<[u8; OUTPUT_BYTES]>,
}

// SAFETY: there is one processor.
unsafe impl Sync for Shared {}

const _: () = assert!(
    offset_of!(Shared, input_written) as u64 == streams::INPUT_WRITTEN
        && offset_of!(Shared, input_read) as u64 == streams::INPUT_READ
        && offset_of!(Shared, input_ended) as u64 == streams::INPUT_ENDED
        && offset_of!(Shared, output_length) as u64 == streams::OUTPUT_LENGTH
        && offset_of!(Shared, has_exec) as u64 == streams::HAS_EXEC
        && offset_of!(Shared, health) as u64 == streams::HEALTH
        && offset_of!(Shared, health) as u64 == lockstep_abi::vitals::ADDRESS
        && offset_of!(Shared, unchecked) as u64 == streams::UNCHECKED
        && offset_of!(Shared, suspect) as u64 == streams::SUSPECT
        && offset_of!(Shared, containers) as u64 == streams::CONTAINERS
        && offset_of!(Shared, output) as u64 == streams::OUTPUT
        && size_of::<Shared>() == streams::SIZE
);

#[unsafe(link_section = ".bss..unmapped")]
// SAFETY: integers only.
static BOTH: [Shared; 2] = unsafe { core::mem::zeroed() };
const SHARED: DirectMapped = DirectMapped(0);
const EXEC: DirectMapped = DirectMapped(1);

/// One of [`BOTH`] in the direct map. Within the image, they would be most of what a stray store can hit.
struct DirectMapped(usize);

impl core::ops::Deref for DirectMapped {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        let first = Frame(lockstep_runtime::memory::physical(&raw const BOTH[self.0] as u64));
        // SAFETY: the direct map has all RAM, and nothing accesses these bytes by another address.
        unsafe { &*first.data().cast() }
    }
}

struct Line {
    has_streams: bool,
    /// Whether the serial port may still have input: with streams, only what came before them.
    has_serial_input: bool,
    /// A byte from the serial port for which there was no room.
    kept: Option<u8>,
    /// Offset of the last record in the output buffer.
    last_record: usize,
}

static LINE: Single<Line> =
    Single::new(Line { has_streams: false, has_serial_input: true, kept: None, last_record: 0 });

/// Uses the streams if the machine has them.
pub fn init() {
    if pv::present() {
        let address = lockstep_runtime::memory::physical(&raw const BOTH as u64);
        SHARED.has_exec.store(1, Relaxed);
        EXEC.health.store(lockstep_runtime::memory::physical(&raw const crate::vitals::VITALS as u64), Relaxed);
        pv::write(STREAMS, address);
        LINE.borrow_mut().has_streams = pv::read(STREAMS) == address;
    }
}

/// Writes to a stream. The machine takes the bytes at its next exit or tick.
pub fn write(stream: Stream, mut bytes: &[u8]) {
    let line = &mut *LINE.borrow_mut();
    if !line.has_streams {
        return console::write(bytes);
    }
    let mark = if stream == Stream::Error { ERROR } else { 0 };
    while !bytes.is_empty() {
        let mut end = SHARED.output_length.load(Relaxed) as usize;
        if end + HEADER_BYTES >= OUTPUT_BYTES {
            pv::write(STREAMS_FLUSH, 0);
            continue;
        }
        // SAFETY: only this function refers to the buffer, and the machine reads it only at safepoints and exits.
        let output = unsafe { &mut *SHARED.output.get() };
        let last = u32::from_le_bytes(*output[line.last_record..].first_chunk().expect("a header fits"));
        let header = if end > 0 && last & ERROR == mark {
            last
        } else {
            (line.last_record, end) = (end, end + HEADER_BYTES);
            mark
        };
        let (now, later) = bytes.split_at(bytes.len().min(OUTPUT_BYTES - end));
        output[end..][..now.len()].copy_from_slice(now);
        output[line.last_record..][..HEADER_BYTES].copy_from_slice(&(header + now.len() as u32).to_le_bytes());
        SHARED.output_length.store((end + now.len()) as u64, Relaxed);
        bytes = later;
    }
}

/// Offers the input to `take` until that takes no more; it returns how many bytes it took.
/// Returns true at the end of the input.
pub fn read(mut take: impl FnMut(&[u8]) -> usize) -> bool {
    while LINE.borrow_mut().has_serial_input {
        let kept = LINE.borrow_mut().kept.take();
        let Some(byte) = kept.or_else(console::read_byte) else {
            let line = &mut *LINE.borrow_mut();
            line.has_serial_input = !line.has_streams;
            break;
        };
        if take(&[byte]) == 0 {
            LINE.borrow_mut().kept = Some(byte);
            return false;
        }
    }
    loop {
        let (read, written) = (SHARED.input_read.load(Relaxed), SHARED.input_written.load(Relaxed));
        if read == written {
            return SHARED.input_ended.load(Relaxed) != 0;
        }
        let start = read as usize % INPUT_BYTES;
        let length = (INPUT_BYTES - start).min((written - read) as usize);
        // SAFETY: these bytes lie in the ring, and the machine does not change them before they count as read.
        match take(unsafe { core::slice::from_raw_parts(SHARED.input.get().cast::<u8>().add(start), length) }) {
            0 => return false,
            taken => SHARED.input_read.store(read + taken as u64, Relaxed),
        }
    }
}

/// Shows the host the result of the health check.
pub fn show_health(health: Option<Health>) {
    SHARED.health.store(health.map_or(0, |health| health as u64), Relaxed);
}

/// Shows the host the states of the containers, as far as they fit.
pub fn show_containers(text: &str) {
    SHARED.containers.iter().zip(text.bytes().chain([0])).for_each(|(place, byte)| place.store(byte, Relaxed));
    SHARED.containers_version.fetch_add(1, Relaxed);
}

/// Lets the host see what is shown now, before it changes again.
pub fn flush() {
    if LINE.borrow_mut().has_streams {
        pv::write(STREAMS_FLUSH, 0);
    }
}

/// Whether a client of `exec` has sent a message.
#[inline]
pub fn has_message() -> bool {
    EXEC.input_read.load(Relaxed) != EXEC.input_written.load(Relaxed)
}

/// The next message of a client of `exec`, and its payload. The host puts only whole and valid ones into the ring.
pub fn receive_message() -> Option<(Header, Vec<u8>)> {
    let (read, written) = (EXEC.input_read.load(Relaxed), EXEC.input_written.load(Relaxed));
    // SAFETY: the machine writes to the ring only at safepoints and exits, and this function has none.
    let ring = unsafe { &*EXEC.input.get() };
    let bytes = |at: u64, length: usize| {
        let (before, from) = ring.split_at(at as usize % INPUT_BYTES);
        let first = length.min(from.len());
        [&from[..first], &before[..length - first]].concat()
    };
    let header = (read < written).then(|| Header::parse(bytes(read, Header::BYTES).first_chunk()?))?;
    let end = header.map_or(written, |header| written.min(read + (Header::BYTES + header.length) as u64));
    EXEC.input_read.store(end, Relaxed);
    header.map(|header| (header, bytes(read + Header::BYTES as u64, header.length)))
}

/// Sends a message to a client of `exec`. The machine takes it at its next exit or tick.
pub fn send_message(header: Header, payload: &[u8]) {
    let length = Header::BYTES + payload.len();
    while EXEC.output_length.load(Relaxed) as usize + length > OUTPUT_BYTES {
        pv::write(STREAMS_FLUSH, 0);
    }
    let start = EXEC.output_length.load(Relaxed) as usize;
    // SAFETY: only this function refers to the buffer, and the machine reads it only at safepoints and exits.
    let output = unsafe { &mut *EXEC.output.get() };
    output[start..][..Header::BYTES].copy_from_slice(&header.to_bytes());
    output[start + Header::BYTES..][..payload.len()].copy_from_slice(payload);
    EXEC.output_length.store((start + length) as u64, Relaxed);
}

/// Changes the number of address spaces with [unchecked code](streams::UNCHECKED).
pub fn count_unchecked(change: i64) {
    SHARED.unchecked.fetch_add(change as u64, Relaxed);
}

/// Shows the host which program [is to blame](streams::SUSPECT) for a divergence.
pub fn show_suspect(text: &str) {
    let padded = text.bytes().chain(core::iter::repeat(0));
    SHARED.suspect.iter().zip(padded).for_each(|(to, byte)| to.store(byte, Relaxed));
}
