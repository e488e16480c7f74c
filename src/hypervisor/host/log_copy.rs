//! Copies the log of a running pair to a file, without blocking the channel thread. The pair does not depend on the
//! copy. If the copy fails or reaches a limit (disk full or too slow, maximum size), it is given up with a warning.

use std::fs::File;
use std::io::Seek;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};

use lockstep_machine::log::codec::Encoder;
use lockstep_machine::log::file::{LogError, LogWriter};
use lockstep_machine::machine::snapshot::Boot;

use super::LogSettings;
use super::outgoing::Batch;

/// Maximum number of batches that wait for the disk.
const QUEUE: usize = 1024;

/// Batches of a scratch copy are combined up to this size. Nobody reads this copy before it is closed, so the thread
/// that writes it need not wake for each batch of the channel.
const SCRATCH_BYTES: usize = 64 << 10;

/// Why a copy of the log was given up.
#[derive(Debug, thiserror::Error)]
enum GivenUp {
    /// Writing the file failed.
    #[error(transparent)]
    File(#[from] LogError),
    /// Batches came faster than they could be written.
    #[error("the disk cannot keep up with the log")]
    TooSlow,
    /// The copy has reached its maximum size.
    #[error("it has reached its limit of {0} bytes")]
    Limit(u64),
    /// The file could not be replayed.
    #[error("the log has reads by reference; with --log, it has their data")]
    References,
}

/// What a copy starts from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The guest's boot.
    Boot,
    /// The state of a running guest, which follows.
    State,
}

/// The copy of the log.
pub(crate) struct LogCopy {
    path: PathBuf,
    limit_bytes: u64,
    /// The file, while it has no name. The kernel deletes it when this process ends.
    unnamed: Option<File>,
    /// The file, while the initial state is being written.
    file: Option<LogWriter<File>>,
    /// Entries of a scratch copy that are not in the queue yet.
    pending: Batch,
    /// The queue for the entries after the initial state.
    batches: Option<SyncSender<Batch>>,
    writer: Option<JoinHandle<()>>,
    given_up: FailureText,
}

/// Why the copy was given up, as text, if it was.
#[derive(Clone, Default)]
struct FailureText(Arc<OnceLock<String>>);

impl FailureText {
    fn give_up(&self, path: &Path, why: &GivenUp) {
        let mut text = why.to_string();
        let mut source = std::error::Error::source(why);
        while let Some(error) = source {
            text = format!("{text}: {error}");
            source = error.source();
        }
        tracing::warn!(file = %path.display(), "stopped writing the copy of the log: {text}");
        // Only the first reason is stored.
        let _ = self.0.set(text);
    }
}

impl LogCopy {
    /// Ends `copy`, and starts a new one if `log_settings` ask for it.
    pub fn renew(copy: &mut Option<LogCopy>, log_settings: &LogSettings, boot: &Boot, start: Start) {
        if let Some(old) = copy.take() {
            // Close the old copy first, because both write to the same file.
            old.close(false);
        }
        // A copy that is only needed for a divergence is not made if it would have to begin with all of the guest's
        // memory.
        let path = log_settings.file.clone().filter(|_| !(log_settings.scratch && start == Start::State));
        *copy = path.map(|path| Self::begin(path, log_settings, boot, start));
    }

    fn begin(path: PathBuf, log_settings: &LogSettings, boot: &Boot, start: Start) -> Self {
        let (limit_bytes, given_up) = (log_settings.limit_bytes, FailureText::default());
        let pending = Batch::default();
        let mut copy =
            LogCopy { path, limit_bytes, unnamed: None, file: None, pending, batches: None, writer: None, given_up };
        let file = match start {
            Start::State => LogWriter::create_from_state(&copy.path, boot),
            Start::Boot if log_settings.scratch => copy.create_unnamed().and_then(|file| LogWriter::new(file, boot)),
            Start::Boot => LogWriter::create(&copy.path, boot),
        };
        copy.file = copy.unless_failed(file);
        if start == Start::Boot {
            copy.go_on();
        }
        copy
    }

    fn create_unnamed(&mut self) -> Result<File, LogError> {
        let file = tempfile::tempfile_in(self.path.parent().unwrap_or(Path::new(".")));
        let files = file.and_then(|file| Ok((file.try_clone()?, file)));
        let (file, unnamed) = files.map_err(|source| LogError::Create { path: self.path.clone(), source })?;
        self.unnamed = Some(unnamed);
        Ok(file)
    }

    fn unless_failed<T>(&self, result: Result<T, LogError>) -> Option<T> {
        result.map_err(|error| self.given_up.give_up(&self.path, &error.into())).ok()
    }

    /// Adds a piece of the initial state.
    pub fn put_chunk(&mut self, chunk: &[u8]) {
        self.put(|file| file.put_chunk(chunk, 0));
    }

    /// Adds the rest of the initial state. The log continues at its `position`.
    pub fn put_state(&mut self, state: &[u8], position: &Encoder) {
        self.put(|file| file.put_state(state, position, 0));
        self.go_on();
    }

    fn put(&mut self, put: impl FnOnce(&mut LogWriter<File>) -> Result<(), LogError>) {
        if let Some(mut file) = self.file.take() {
            self.file = self.unless_failed(put(&mut file)).map(|()| file);
        }
    }

    /// The initial state is written. Starts the thread that writes the entries.
    fn go_on(&mut self) {
        let Some(file) = self.file.take() else { return };
        let (batches, inbox) = sync_channel(QUEUE);
        let (path, limit_bytes, given_up) = (self.path.clone(), self.limit_bytes, self.given_up.clone());
        let body = move || {
            write(file, &inbox, limit_bytes, &given_up).unwrap_or_else(|why| given_up.give_up(&path, &why));
        };
        let writer = thread::Builder::new().name("log file".into()).spawn(body);
        self.writer = self.unless_failed(writer.map_err(LogError::Write));
        self.batches = Some(batches);
    }

    /// Why the copy was given up, if it was.
    pub fn given_up(&self) -> Option<&str> {
        self.given_up.0.get().map(String::as_str)
    }

    /// The next entries have reads by reference. Only a scratch copy gets those.
    pub fn give_up_for_references(&mut self) {
        if self.batches.is_some() {
            self.given_up.give_up(&self.path, &GivenUp::References);
            self.batches = None;
        }
    }

    /// Adds a batch without waiting.
    pub fn append(&mut self, batch: Batch) {
        if self.unnamed.is_none() {
            self.queue(batch);
        } else if self.pending.count > 0 && self.pending.bytes.len() + batch.bytes.len() <= SCRATCH_BYTES {
            self.pending.count += batch.count;
            self.pending.bytes.extend(batch.bytes);
        } else {
            let full = std::mem::replace(&mut self.pending, batch);
            self.queue(full);
        }
    }

    fn queue(&mut self, batch: Batch) {
        let Some(batches) = self.batches.as_ref().filter(|_| batch.count > 0) else { return };
        match batches.try_send(batch) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => {
                // Give up first, so that the thread does not mark the incomplete file as complete.
                self.given_up.give_up(&self.path, &GivenUp::TooSlow);
                self.batches = None;
            }
            // The thread has already reported the reason.
            Err(TrySendError::Disconnected(_)) => self.batches = None,
        }
    }

    /// Writes the remaining entries and closes the file. Returns its path if it is complete. A scratch copy is only
    /// saved if this host has `diverged`.
    pub fn close(mut self, diverged: bool) -> Option<PathBuf> {
        if self.unnamed.is_some() && !diverged {
            // Waiting for the writer would block on a hung disk, and so would closing a file without a name.
            let _ = thread::Builder::new().name("log file".into()).spawn(move || drop(self));
            return None;
        }
        let pending = std::mem::take(&mut self.pending);
        self.queue(pending);
        self.batches = None;
        let ended_well = self.writer.take().is_some_and(|writer| writer.join().is_ok());
        if !ended_well || self.given_up().is_some() {
            return None;
        }
        if let Some(mut log) = self.unnamed.take() {
            let named = log
                .rewind()
                .and_then(|()| std::io::copy(&mut log, &mut super::exit_report::create_private(&self.path)?));
            self.unless_failed(named.map_err(LogError::Write))?;
        }
        Some(self.path)
    }
}

fn write(
    mut file: LogWriter<File>,
    inbox: &Receiver<Batch>,
    limit_bytes: u64,
    given_up: &FailureText,
) -> Result<(), GivenUp> {
    while let Ok(batch) = inbox.recv() {
        for batch in std::iter::once(batch).chain(inbox.try_iter()) {
            file.append_encoded(batch.first, batch.count, &batch.bytes)?;
        }
        file.flush()?;
        if file.written_bytes() > limit_bytes {
            return Err(GivenUp::Limit(limit_bytes));
        }
    }
    if given_up.0.get().is_none() {
        file.close()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockstep_machine::log::entry::{Body, Entry};
    use lockstep_machine::log::file::LogReader;
    use lockstep_machine::machine::execution_point::ExecutionPoint;

    fn boot() -> Boot {
        Boot {
            name: "vm".into(),
            memory_bytes: 64 << 20,
            command_line: "shell".into(),
            boot_time_ns: 0,
            net: None,
            disk: None,
            root: None,
            cpuid: Vec::new(),
            image: vec![1; 10],
        }
    }

    /// A batch of `count` entries that follow those of `encoder`.
    fn batch(encoder: &mut Encoder, count: u64) -> Batch {
        let mut batch = Batch { first: encoder.entries(), count: count as u32, ..Batch::default() };
        for at in encoder.entries()..encoder.entries() + count {
            encoder.encode(&Entry { at: ExecutionPoint::new(at, at), body: Body::Tick }, &mut batch.bytes).unwrap();
        }
        batch
    }

    /// When a host receives the guest a second time, it copies the log to the same file. The new copy must not contain
    /// anything of the first one.
    #[test]
    fn a_new_copy_takes_the_place_of_the_one_before() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("log");
        let log_settings =
            LogSettings { digest_every_ns: 0, file: Some(file.clone()), scratch: false, limit_bytes: 1 << 20 };
        for (first, second) in [(0, 100), (1000, 10)] {
            let mut copy = None;
            LogCopy::renew(&mut copy, &log_settings, &boot(), Start::Boot);
            copy.as_mut().unwrap().append(batch(&mut Encoder::new(), first));
            LogCopy::renew(&mut copy, &log_settings, &boot(), Start::Boot);
            let mut copy = copy.unwrap();
            copy.append(batch(&mut Encoder::new(), second));
            assert_eq!(copy.close(false), Some(file.clone()));
            let mut log = LogReader::open(&file).unwrap();
            assert_eq!(log.by_ref().map(Result::unwrap).count() as u64, second);
            assert!(log.complete());
        }
    }
}
