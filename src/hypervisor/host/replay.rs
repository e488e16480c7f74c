//! Replays a log file on this host.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, Instant};

use lockstep_machine::log::file::{LogError, LogReader};
use lockstep_machine::machine::Machine;
use lockstep_machine::machine::interface::{ConsoleInput, EndReason, Halt};

use super::vcpu_thread::VcpuThread;
use crate::execution::captures::Moment;
use crate::execution::file_log::{FileSource, Watch};
use crate::execution::replayer::{Replayer, Tally};
use crate::execution::{Backends, Console};
use crate::migration::snapshot;
use crate::migration::state::GuestState;

/// The result of a replay.
#[derive(Debug)]
pub struct Replayed {
    /// What was replayed.
    pub tally: Tally,
    /// The first entry replayed; 0 unless the replay started from a snapshot.
    pub from: u64,
    /// The number after that of the last entry replayed.
    pub to: u64,
    /// How the guest ended; `None`: the log ends before the guest does.
    pub end: Option<EndReason>,
    /// Whether the log was closed properly.
    pub complete: bool,
    /// Where the replay has ended before the log, because only the snapshot there was wanted.
    pub stopped_at: Option<Moment>,
    /// How long the replay took.
    pub took: Duration,
}

/// Receives what a replayed guest writes to its console: the entry's number and the bytes.
pub struct Listener<F>(pub F);

impl<F: Fn(u64, &[u8]) + Send + Sync> Console for Listener<F> {
    fn output(&self, _: u64, _: &[u8]) {}

    fn take(&self, _: usize) -> Option<ConsoleInput> {
        None
    }

    fn logged(&self, _: &ConsoleInput, _: u64) {}

    fn ended(&self, _: u64, _: &EndReason) {}

    fn replayed_output(&self, entry: u64, bytes: &[u8]) {
        (self.0)(entry, bytes);
    }

    fn replayed_input(&self, _: &ConsoleInput, _: u64) {}
}

/// Replays the log in `path`.
pub fn replay(path: &Path) -> anyhow::Result<Replayed> {
    let nobody = Backends::console(Arc::new(Listener(|_, _: &[u8]| ())));
    replay_from(open(path, None)?, nobody, |source| source, Arc::default(), |_| ())
}

/// Opens a log at its beginning, or at the last snapshot before an entry. Errors contain the file's name.
pub fn open(path: &Path, from_entry: Option<u64>) -> anyhow::Result<LogReader<File>> {
    let opened = match from_entry {
        Some(entry) => LogReader::open_near(path, entry),
        None => LogReader::open(path),
    };
    opened.map_err(|error| match error {
        LogError::Open { .. } => anyhow::Error::new(error), // names the file itself
        error => anyhow::Error::new(error).context(path.display().to_string()),
    })
}

/// Replays the log in `reader` from its current position, with these `backends`. `prepare` can wrap the source, to
/// inspect or change its entries. `progress` is called regularly with the number of bytes of the log that were
/// replayed.
pub fn replay_from<R: Read + Send + 'static>(
    mut reader: LogReader<R>,
    backends: Backends,
    prepare: impl FnOnce(FileSource<R>) -> FileSource<R>,
    watch: Arc<Watch>,
    progress: impl Fn(u64),
) -> anyhow::Result<Replayed> {
    let (machine, state) = snapshot::restore_for_replay(&mut reader)?;
    let source = prepare(FileSource::new(reader, watch.clone()));
    run(machine, state.as_ref(), source, backends, &watch, progress)
}

/// Replays `source` with `machine`, which continues from `state` or boots. `watch` is that of the source.
pub(super) fn run<R: Read + Send + 'static>(
    mut machine: Machine,
    state: Option<&GuestState>,
    source: FileSource<R>,
    backends: Backends,
    watch: &Watch,
    progress: impl Fn(u64),
) -> anyhow::Result<Replayed> {
    machine.show_system_calls(backends.system_calls.clone());
    let (from, clock_ns) = state.map_or((0, 0), |state| (state.position.entries(), state.guest_clock_ns));
    let vcpu = VcpuThread::spawn(move || {
        let mut interface = Replayer::new(source, backends).starting_paused(machine.paused()).from_clock(clock_ns);
        let began = Instant::now();
        let result = machine.run(&mut interface);
        let took = began.elapsed();
        let complete = match result {
            Ok(_) | Err(Halt::EndOfLog(_)) => interface.source_mut().finish(),
            Err(_) => Ok(false),
        };
        let source = interface.source_mut();
        let (to, stopped_at) = (source.taken(), source.stopped_at());
        (result, interface.tally(), complete, to, stopped_at, took)
    })?;
    while !vcpu.finished() {
        progress(watch.offset.load(Relaxed));
        if watch.abandon.load(SeqCst) {
            vcpu.kick();
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    let (result, tally, complete, to, stopped_at, took) =
        vcpu.join().map_err(|_| anyhow::anyhow!("the vCPU thread panicked"))?;
    let end = match result {
        Ok(reason) => Some(reason),
        Err(Halt::EndOfLog(_)) => None,
        Err(halt) => return Err(halt.into()),
    };
    let complete = complete?;
    Ok(Replayed { tally, from, to, end, complete, stopped_at, took })
}
