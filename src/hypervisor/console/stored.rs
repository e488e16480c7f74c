//! Stores a guest's console output in files, for `lockstep logs`.
//!
//! A file is a *segment*: output without a gap, named by the guest's boot time and its first position. It has records as
//! the [streams](lockstep_abi::streams) have them. All hosts begin new segments at the same positions, so a reader can
//! merge those of several hosts one [`Segment::group`] at a time. A second file has the segment's
//! [times](super::times).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use lockstep_abi::streams::{ERROR, HEADER_BYTES};
use lockstep_machine::machine::interface::Stream;
use lockstep_os::maxima::maximum;

use super::archive::{Batch, Verified};
use super::buffer::ConsoleBuffer;
use super::times::Times;

/// The environment variable by which an agent names the directory to a replica.
pub const DIRECTORY_VARIABLE: &str = "LOCKSTEP_LOGS";
/// The most output of a segment, in bytes.
const SEGMENT_BYTES: u64 = 256 << 10;
/// The size of the largest file: each byte may be a record.
pub const MAX_FILE_BYTES: u64 = SEGMENT_BYTES * (1 + HEADER_BYTES as u64);
/// The same for the file with its times.
pub const MAX_TIMES_BYTES: u64 = SEGMENT_BYTES * Times::MARK_BYTES as u64;
/// The end of that file's name.
const TIMES: &str = ".times";
/// How many segments of a VM a host keeps.
const KEPT_SEGMENTS: usize = 64;
/// The least time between two looks at the console.
const PAUSE: Duration = Duration::from_millis(100);
/// The same while the guest writes much, and may be waiting for the files.
const BUSY_PAUSE: Duration = Duration::from_millis(10);
/// Readers ask the console when the files have not been up to date for this long.
pub(super) const STUCK_AFTER_NS: u64 = 1_000_000_000;
/// How long the end of a replica waits for its last output to be stored. The disk may hang.
const LAST_PATIENCE: Duration = Duration::from_secs(5);

/// Output of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// When the guest booted, in nanoseconds since 1970 UTC. Positions count from there.
    pub boot: u64,
    /// The position of the first byte.
    pub position: u64,
    /// The stream.
    pub stream: Stream,
    /// The bytes.
    pub bytes: Vec<u8>,
}

impl Piece {
    /// The position after the last byte.
    pub fn end(&self) -> u64 {
        self.position.saturating_add(self.bytes.len() as u64)
    }
}

/// A file with output. The order is that of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    /// See [`Piece::boot`].
    pub boot: u64,
    /// The position of its first byte.
    pub start: u64,
}

impl Segment {
    /// The segment of this file name.
    pub fn parse(name: &str) -> Option<Self> {
        let (boot, start) = name.split_once('-')?;
        let segment =
            Segment { boot: u64::from_str_radix(boot, 16).ok()?, start: u64::from_str_radix(start, 16).ok()? };
        // The positions of its bytes must not overflow.
        (segment.name() == name && segment.start <= u64::MAX - MAX_FILE_BYTES).then_some(segment)
    }

    /// Its file name.
    pub fn name(self) -> String {
        format!("{:016x}-{:016x}", self.boot, self.start)
    }

    /// The name of the file with its times. Release 0.3 writes none.
    pub fn times_name(self) -> String {
        self.name() + TIMES
    }

    /// The segment that a file with either name belongs to.
    pub fn of_file(name: &str) -> Option<Self> {
        Self::parse(name.strip_suffix(TIMES).unwrap_or(name))
    }

    /// Only segments of one group overlap.
    pub fn group(self) -> (u64, u64) {
        (self.boot, self.start / SEGMENT_BYTES)
    }

    /// The output in its file. The last record may still have been on its way there.
    pub fn pieces(self, mut file: &[u8]) -> Vec<Piece> {
        let (mut pieces, mut position) = (Vec::new(), self.start);
        while let Some((header, rest)) = file.split_first_chunk() {
            let header = u32::from_le_bytes(*header);
            let (bytes, stream);
            (bytes, file) = rest.split_at(rest.len().min((header & !ERROR) as usize));
            stream = if header & ERROR == 0 { Stream::Output } else { Stream::Error };
            let piece = Piece { boot: self.boot, position, stream, bytes: bytes.into() };
            position = piece.end();
            pieces.push(piece);
        }
        pieces
    }
}

/// Writes segments.
#[derive(Default)]
struct Writer {
    directory: PathBuf,
    /// The newest segment and its times, and the boot and position at which it ends.
    file: Option<[File; 2]>,
    end: (u64, u64),
    verified: Verified,
}

impl Writer {
    /// Writes the released output that is not in a file yet.
    fn catch_up(&mut self, console: &ConsoleBuffer) -> io::Result<()> {
        let room = |position| (SEGMENT_BYTES - position % SEGMENT_BYTES) as usize;
        while let Some(piece) = console.released_after(self.end, room) {
            let continues = (piece.boot, piece.position) == self.end && !piece.position.is_multiple_of(SEGMENT_BYTES);
            // After an error, a new segment follows.
            let [mut file, mut times] = match self.file.take().filter(|_| continues) {
                Some(file) => file,
                None => self.begin(Segment { boot: piece.boot, start: piece.position }, &console.container_names())?,
            };
            let header = piece.bytes.len() as u32 | if piece.stream == Stream::Error { ERROR } else { 0 };
            times.write_all(&console.times_of(&piece).to_bytes())?;
            file.write_all(&[&header.to_le_bytes()[..], &piece.bytes].concat())?;
            (self.file, self.end) = (Some([file, times]), (piece.boot, piece.end()));
            console.pace_by_files(self.end);
        }
        console.pace_by_files(self.end);
        Ok(())
    }

    /// Moves the lines that begin in a segment to the files of their containers.
    fn archive(&mut self, segment: Segment, containers: &[String]) -> io::Result<()> {
        // The agent may have deleted a file to make room.
        let read = |name: String| fs::read(self.directory.join(name)).unwrap_or_default();
        let mut pieces = segment.pieces(&read(segment.name()));
        if let Some(start) = pieces.last().filter(|last| !last.bytes.ends_with(b"\n")).map(Piece::end) {
            let next = Segment { start, ..segment };
            for mut piece in next.pieces(&read(next.name())) {
                let end = piece.bytes.iter().position(|byte| *byte == b'\n');
                piece.bytes.truncate(end.map_or(usize::MAX, |at| at + 1));
                pieces.push(piece);
                if end.is_some() {
                    break;
                }
            }
        }
        let (mut batch, times) = (Batch::new(containers), Times::from_bytes(&read(segment.times_name())));
        for same in pieces.chunk_by(|one, next| one.stream == next.stream) {
            let output = Vec::from_iter(same.iter().map(|piece| &piece.bytes[..])).concat();
            batch.add((segment.boot, same[0].position), same[0].stream, &output, &times);
        }
        batch.store(&self.directory, &mut self.verified)
    }

    fn begin(&mut self, segment: Segment, containers: &[String]) -> io::Result<[File; 2]> {
        fs::create_dir_all(&self.directory)?;
        let mut others = BTreeMap::<Segment, Vec<PathBuf>>::new();
        for entry in fs::read_dir(&self.directory)?.flatten() {
            if let Some(other) = entry.file_name().to_str().and_then(Segment::of_file).filter(|it| *it != segment) {
                others.entry(other).or_default().push(entry.path());
            }
        }
        for (old, files) in others.iter().take(others.len().saturating_sub(maximum(KEPT_SEGMENTS, 2) - 1)) {
            // On a full disk, the newest output matters more.
            if !containers.is_empty()
                && let Err(error) = self.archive(*old, containers)
            {
                tracing::warn!(%error, "cannot keep the services' older output");
            }
            files.iter().try_for_each(fs::remove_file)?;
        }
        let create =
            |name| File::options().write(true).create(true).truncate(true).mode(0o600).open(self.directory.join(name));
        Ok([create(segment.name())?, create(segment.times_name())?])
    }
}

/// What the thread waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Signal {
    /// The console may have new output.
    Changed,
    Finish {
        has_ended: bool,
    },
}

/// Ends the rest of a thread whose files end at `end`.
struct Rest {
    console: Arc<ConsoleBuffer>,
    end: (u64, u64),
    signals: mpsc::Sender<Signal>,
}

impl Wake for Rest {
    fn wake(self: Arc<Self>) {
        // The thread may not run at once, and the guest goes on writing.
        self.console.note_stored();
        self.console.pace_by_files(self.end);
        let _ = self.signals.send(Signal::Changed);
    }
}

/// Makes the thread finish when it is dropped, with this value of `has_ended`.
struct Finish(mpsc::Sender<Signal>, bool);

impl Drop for Finish {
    fn drop(&mut self) {
        // This fails only after a panic of the thread, which was reported.
        let _ = self.0.send(Signal::Finish { has_ended: self.1 });
    }
}

/// Stores the output until it gets [`Signal::Finish`].
fn store(
    console: &Arc<ConsoleBuffer>,
    mut writer: Writer,
    signals: &mpsc::Sender<Signal>,
    inbox: &mpsc::Receiver<Signal>,
) {
    let (mut signal, mut was_live, mut has_failed) = (Signal::Changed, false, false);
    loop {
        // It notices all changes from here on.
        let changed = pin!(console.changed());
        let (is_live, before) = (console.is_live(), writer.end.1);
        if is_live || was_live || signal == (Signal::Finish { has_ended: true }) {
            let written = writer.catch_up(console);
            if let (Err(error), false) = (&written, has_failed) {
                tracing::warn!(%error, "cannot store the guest's output in {}", writer.directory.display());
            }
            has_failed = written.is_err();
        }
        if !has_failed {
            console.note_stored();
        }
        if signal != Signal::Changed {
            return;
        }
        was_live = is_live;
        let pause = if writer.end.1.abs_diff(before) < SEGMENT_BYTES { PAUSE } else { BUSY_PAUSE };
        signal = inbox.recv_timeout(pause).unwrap_or(Signal::Changed);
        if signal == Signal::Changed && !has_failed {
            let waker =
                Waker::from(Arc::new(Rest { console: console.clone(), end: writer.end, signals: signals.clone() }));
            console.note_resting();
            match changed.poll(&mut Context::from_waker(&waker)).is_ready() {
                true => console.note_stored(),
                false => signal = inbox.recv().expect("this thread has a sender"),
            }
        }
    }
}

/// A thread that stores a console's output while this host runs the guest. The output rule holds for the files too.
pub struct Storing {
    finish: Finish,
    /// Closes when the thread ends. The lock only makes this type `Sync`.
    ended: Mutex<mpsc::Receiver<()>>,
}

impl Storing {
    /// Starts to write into this directory.
    pub fn start(console: Arc<ConsoleBuffer>, directory: PathBuf) -> io::Result<Self> {
        let ((signals, inbox), (runs, ended)) = (mpsc::channel(), mpsc::channel());
        let finish = Finish(signals.clone(), false);
        console.note_stored();
        std::thread::Builder::new().name("logs".into()).spawn(move || {
            let _runs = runs;
            store(&console, Writer { directory, ..Writer::default() }, &signals, &inbox);
        })?;
        Ok(Storing { finish, ended: Mutex::new(ended) })
    }

    /// Writes the rest. If the guest `has_ended`, a backup stores its output too.
    pub fn finish(mut self, has_ended: bool) {
        self.finish.1 = has_ended;
        drop(self.finish);
        let ended = self.ended.into_inner().unwrap_or_else(PoisonError::into_inner);
        if ended.recv_timeout(LAST_PATIENCE) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!("the guest's last output is not stored: the disk does not answer");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_segments_are_kept_with_their_streams() {
        let directory = tempfile::tempdir().unwrap();
        let console = ConsoleBuffer::new("vm", "host", 1 << 20);
        console.set_boot(7);
        let mut writer = Writer { directory: directory.path().into(), ..Writer::default() };
        let streams = [Stream::Output, Stream::Error];
        for entry in 0..200 {
            console.write_replayed(entry, streams[entry as usize % 2], &[entry as u8; 100_000]);
            writer.catch_up(&console).unwrap();
        }
        let names = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut segments: Vec<Segment> = names.map(|name| Segment::of_file(&name).unwrap()).collect();
        assert_eq!(segments.len(), 2 * KEPT_SEGMENTS);
        segments.sort();
        segments.dedup();
        assert_eq!(segments.len(), KEPT_SEGMENTS);
        let mut position = segments[0].start;
        for segment in segments {
            for piece in segment.pieces(&fs::read(directory.path().join(segment.name())).unwrap()) {
                let entry = position / 100_000;
                assert_eq!((piece.boot, piece.position, piece.stream), (7, position, streams[entry as usize % 2]));
                assert_eq!([piece.bytes[0], piece.bytes[piece.bytes.len() - 1]], [entry as u8; 2]);
                position = piece.end();
            }
        }
        assert_eq!(position, 20_000_000);
    }

    proptest::proptest! {
        #[test]
        fn any_file_has_no_more_output_than_bytes(file in proptest::collection::vec(0u8.., 0..200), start: u64) {
            let pieces = Segment { boot: 0, start }.pieces(&file);
            assert!(pieces.iter().map(|piece| piece.bytes.len()).sum::<usize>() <= file.len());
        }
    }
}
