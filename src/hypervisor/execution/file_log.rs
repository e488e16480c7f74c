//! Log files for the recorder and the replayer.

use std::fs::File;
use std::io::Read;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use lockstep_machine::log::codec::Encoder;
use lockstep_machine::log::entry::{Body, Entry};
use lockstep_machine::log::file::{Bookmark, LogError, LogReader, LogWriter};
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::Halt;
use lockstep_machine::machine::snapshot::MachineState;
use lockstep_machine::os::host_events::Captured;

use crate::execution::captures::{Moment, When};
use crate::execution::recorder::Log;
use crate::execution::replayer::{Next, Source};

/// A log file that a live machine writes. Dropping this closes the file for all its users.
pub struct FileLog(SharedLog);

/// The same file for another thread, which writes snapshots into it.
#[derive(Clone)]
pub struct SharedLog(Arc<Mutex<Option<LogWriter<File>>>>);

impl SharedLog {
    fn writer(&self) -> MutexGuard<'_, Option<LogWriter<File>>> {
        self.0.lock().expect("no thread panics while it writes the log")
    }

    /// Calls `how` to write to the file before the next entry.
    pub fn write<T>(&self, how: impl FnOnce(&mut LogWriter<File>) -> Result<T, LogError>) -> Result<T, LogError> {
        self.writer().as_mut().map_or(Err(LogError::Closed), how)
    }
}

impl FileLog {
    /// A log that goes to `writer`.
    pub fn new(writer: LogWriter<File>) -> Self {
        FileLog(SharedLog(Arc::new(Mutex::new(Some(writer)))))
    }

    /// A handle for writing snapshots into the file.
    pub fn shared(&self) -> SharedLog {
        self.0.clone()
    }

    /// Closes the file as complete; returns how many entries it has.
    pub fn close(self) -> Result<u64, LogError> {
        let writer = self.0.writer().take().ok_or(LogError::Closed)?;
        let entries = writer.entries();
        writer.close().map(|()| entries)
    }
}

impl Drop for FileLog {
    fn drop(&mut self) {
        // Dropping the writer writes the last entries, even if a [`SharedLog`] still exists.
        drop(self.0.writer().take());
    }
}

impl Log for FileLog {
    const DIGESTS: bool = true;

    fn append(&mut self, entry: &Entry) -> Result<u64, Halt> {
        let written = self.0.write(|writer| {
            let number = writer.append(entry)?;
            if matches!(entry.body, Body::Digest(_)) {
                // So a crash of this process loses at most the entries since the last digest.
                writer.flush()?;
            }
            Ok(number)
        });
        written.map_err(|e| Halt::Failed { what: "write the log", source: Box::new(e) })
    }

    fn position(&self) -> Encoder {
        self.0.writer().as_ref().map_or_else(Encoder::new, |writer| writer.encoder().clone())
    }
}

/// A log file as a source of entries.
pub struct FileSource<R: Read> {
    reader: LogReader<R>,
    next: Option<(u64, Entry)>,
    taken: u64,
    watch: Arc<Watch>,
    listener: Listener,
    /// An entry to change, by its number, and the function that changes it.
    alteration: Option<(u64, Alteration)>,
    captures: Option<Captures>,
    pause: Pause,
    /// The place of the only capture that was wanted. The replay ends there, and the rest of the log is not read.
    stopped_at: Option<Moment>,
}

/// Captures of the machine's state.
struct Captures {
    when: When,
    receiver: Receiver,
    /// The place before the entry that was read last, without the guest's clocks.
    place: Moment,
    position: Encoder,
    /// The place of the last request for the state.
    here: Moment,
    /// The last capture, or the start.
    last: Option<Moment>,
}

/// Called with the machine's state and its place in the log.
type Receiver = Box<dyn FnMut(Moment, Captured) -> Result<(), Halt> + Send>;

/// Called with each entry and its number.
type Listener = Box<dyn FnMut(u64, &Entry) + Send>;

/// Changes an entry.
type Alteration = Box<dyn FnMut(&mut Entry) + Send>;

/// What other threads share with a replay.
#[derive(Debug, Default)]
pub struct Watch {
    /// Set this to stop the replay.
    pub abandon: AtomicBool,
    /// Set this to pause a replay that allows it ([`Pause::on_request`]).
    pub pause: AtomicBool,
    /// Bytes of the log that were read so far.
    pub offset: AtomicU64,
}

/// When the machine's run ends with [`Halt::Requested`], at an execution point. The machine can go on from there.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pause {
    /// As soon as the guest has [reached](ExecutionPoint::has_reached) these counts.
    pub at: Option<ExecutionPoint>,
    /// After this time of the host.
    pub after: Option<Instant>,
    /// When [`Watch::pause`] is set.
    pub on_request: bool,
}

impl Pause {
    /// Whether a replay pauses now, at this execution point.
    #[allow(clippy::disallowed_methods, reason = "a pause does not change the execution")]
    pub fn is_due(&self, at: ExecutionPoint, watch: &Watch) -> bool {
        self.at.is_some_and(|goal| at.has_reached(goal))
            || self.after.is_some_and(|after| after <= Instant::now())
            || self.on_request && watch.pause.load(SeqCst)
    }
}

/// A place to which a [`FileSource`] can return.
pub struct SourceBookmark {
    reader: Bookmark,
    next: Option<(u64, Entry)>,
    taken: u64,
}

impl FileSource<File> {
    /// The place before the entry that the machine takes next.
    pub(crate) fn bookmark(&self) -> SourceBookmark {
        SourceBookmark { reader: self.reader.bookmark(), next: self.next.clone(), taken: self.taken }
    }

    /// Goes on from a bookmark of the same file.
    pub fn seek(&mut self, bookmark: &SourceBookmark) -> Result<(), LogError> {
        (self.next, self.taken) = (bookmark.next.clone(), bookmark.taken);
        self.reader.seek(&bookmark.reader)
    }
}

impl<R: Read> FileSource<R> {
    /// The entries of `reader` from its current position on.
    pub fn new(reader: LogReader<R>, watch: Arc<Watch>) -> Self {
        FileSource {
            taken: reader.entries(),
            reader,
            next: None,
            watch,
            listener: Box::new(|_, _| ()),
            alteration: None,
            captures: None,
            pause: Pause::default(),
            stopped_at: None,
        }
    }

    /// The number after that of the last entry that the machine has taken.
    pub fn taken(&self) -> u64 {
        self.taken
    }

    /// Calls `listener` with each entry that the machine takes, and its number.
    pub fn with_listener(mut self, listener: impl FnMut(u64, &Entry) + Send + 'static) -> Self {
        self.listener = Box::new(listener);
        self
    }

    /// Changes entry `number` with `alter`.
    pub fn with_alteration(mut self, number: u64, alter: impl FnMut(&mut Entry) + Send + 'static) -> Self {
        self.alteration = Some((number, Box::new(alter)));
        self
    }

    /// Captures the machine's state at these places, and passes it to `receiver` while the machine stands still.
    pub(crate) fn with_captures(
        mut self,
        when: When,
        receiver: impl FnMut(Moment, Captured) -> Result<(), Halt> + Send + 'static,
    ) -> Self {
        let (place, here, position) = Default::default();
        self.captures = Some(Captures { when, receiver: Box::new(receiver), place, position, here, last: None });
        self
    }

    /// Sets when the replay pauses.
    pub(crate) fn set_pause(&mut self, pause: Pause) {
        self.pause = pause;
    }

    /// Where the replay has ended before the log, because only one capture was wanted.
    pub(crate) fn stopped_at(&self) -> Option<Moment> {
        self.stopped_at
    }

    /// Reads the rest of the log after the machine has ended, and returns whether the log was closed properly. The
    /// machine itself reads nothing after the entry of its end.
    pub fn finish(&mut self) -> Result<bool, LogError> {
        if self.stopped_at.is_some() {
            return Ok(false);
        }
        while self.reader.next_entry()?.is_some() {}
        Ok(self.reader.complete())
    }
}

impl<R: Read> Source for FileSource<R> {
    fn next(&mut self, at: ExecutionPoint) -> Result<Next<'_>, Halt> {
        if self.pause.is_due(at, &self.watch) {
            return Err(Halt::Requested(at));
        }
        let pause = self.pause.at.map(|goal| ExecutionPoint::new(goal.exits.max(at.exits), goal.polls));
        self.next_entry(at).map(|(number, entry)| match pause {
            Some(pause) if pause < entry.at => Next::ClearUpTo(pause),
            _ => Next::Entry(number, entry),
        })
    }

    fn next_entry(&mut self, at: ExecutionPoint) -> Result<(u64, &Entry), Halt> {
        if self.next.is_none() {
            if let Some(captures) = &mut self.captures {
                captures.position = self.reader.position();
                let (frame, skip_bytes) = (self.reader.frame_start(), self.reader.skip_bytes());
                let log_bytes = self.reader.entry_bytes();
                captures.place = Moment { entry: self.taken, frame, skip_bytes, log_bytes, ..Moment::default() };
            }
            let mut entry =
                self.reader.next_entry().map_err(|e| Halt::Failed { what: "read the log", source: Box::new(e) })?;
            if let (Some(entry), Some((number, alter))) = (&mut entry, &mut self.alteration)
                && *number == self.taken
            {
                alter(entry);
            }
            self.next = entry.map(|entry| (self.taken, entry));
            self.watch.offset.store(self.reader.offset(), Relaxed);
        }
        if self.watch.abandon.load(SeqCst) {
            return Err(Halt::Requested(at));
        }
        self.next.as_ref().map(|(number, entry)| (*number, entry)).ok_or(Halt::EndOfLog(at))
    }

    fn take(&mut self) -> Option<Entry> {
        let (_, entry) = self.next.take()?;
        (self.listener)(self.taken, &entry);
        self.taken += 1;
        Some(entry)
    }

    fn abandoned(&self) -> bool {
        self.watch.abandon.load(SeqCst)
    }

    fn wants_state(&mut self, clock_ns: u64, wall_offset_ns: u64) -> bool {
        let Some(captures) = &mut self.captures else { return false };
        captures.here = Moment { clock_ns, wall_ns: clock_ns.saturating_add(wall_offset_ns), ..captures.place };
        captures.when.is_due(captures.last.get_or_insert(captures.here), &captures.here)
    }

    fn captured(&mut self, at: ExecutionPoint, state: Box<MachineState>) -> Result<(), Halt> {
        let Some(captures) = &mut self.captures else { return Ok(()) };
        let here = captures.here;
        let position = captures.position.clone();
        (captures.receiver)(here, Captured { state, position, guest_clock_ns: here.clock_ns })?;
        captures.last = Some(here);
        if captures.when.goes_on() {
            return Ok(());
        }
        self.stopped_at = Some(here);
        Err(Halt::EndOfLog(at))
    }
}
