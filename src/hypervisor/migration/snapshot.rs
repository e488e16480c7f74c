//! Snapshots of a machine on this host, and machines created from them. For an operator, a snapshot is a
//! log that starts with the machine's state and has no entries. A recorder adds snapshots between the entries of its
//! log.

use std::io::{self, Read, Write};
use std::thread;
use std::time::Duration;

use lockstep_machine::any::{AnyBlank, AnyError};
use lockstep_machine::log::entry::Body;
use lockstep_machine::log::file::{LogError, LogReader, LogWriter, StateFrame};
use lockstep_machine::machine::interface::Control;
use lockstep_machine::machine::pages::Pages;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::machine::snapshot::RootImageId;
use lockstep_machine::machine::{Machine, Revision, Tracking};
use lockstep_os::priority::set_ordinary_priority;
use tokio::sync::mpsc;

use super::VmHandle;
use super::precopy::{self, CopyError, Destination, LastPart, Still};
use super::state::GuestState;
use super::target::{RestoreError, Target};
use crate::execution::file_log::SharedLog;

/// The machine is paused for the last round when at most this many bytes are left.
const FEW_BYTES: u64 = 1 << 20;
/// Maximum number of rounds before that, however much is left.
const MOST_ROUNDS: u32 = 8;
/// Maximum number of frames that wait for a slow client.
const WAITING: usize = 4;

/// Writes chunks to a log.
struct Written<F> {
    write: F,
    compress: bool,
}

impl<F: FnMut(&[u8]) -> Result<(), LogError>> Destination for Written<F> {
    fn runs_on(&mut self, rounds: u32, left_bytes: u64) -> bool {
        rounds == 0 || rounds < MOST_ROUNDS && left_bytes > FEW_BYTES
    }

    fn compresses(&self) -> bool {
        self.compress
    }

    fn send(&mut self, chunk: Vec<u8>) -> Result<(), CopyError> {
        Ok((self.write)(&chunk)?)
    }
}

/// Takes a snapshot of `vm`. `write` receives chunks while the machine runs, and `at_stop` captures the rest (see
/// [`precopy::copy`]).
pub fn take<T: Send + 'static>(
    vm: &VmHandle,
    compress: bool,
    write: impl FnMut(&[u8]) -> Result<(), LogError>,
    at_stop: impl FnOnce(Still<'_>) -> Result<T, CopyError> + Send + 'static,
) -> Result<T, CopyError> {
    precopy::copy(vm, None, &mut Written { write, compress }, at_stop)?.0
}

/// Takes a snapshot on a separate thread. Returns the frames of a log that starts with it. If the last frame is not a
/// close frame, the snapshot has failed.
pub fn stream(vm: VmHandle) -> io::Result<mpsc::Receiver<Vec<u8>>> {
    let (frames, to_send) = mpsc::channel(WAITING);
    thread::Builder::new().name("snapshot".into()).spawn(move || {
        set_ordinary_priority();
        if let Err(error) = send(&vm, Frames(frames)) {
            tracing::warn!(error = &error as &dyn std::error::Error, "no snapshot");
        }
        super::heap::release_free_memory();
    })?;
    Ok(to_send)
}

fn send(vm: &VmHandle, frames: Frames) -> Result<(), CopyError> {
    let mut log = LogWriter::from_state(frames, &vm.boot)?;
    let last = take(vm, false, |chunk| log.put_chunk(chunk, 0), |still| still.take())?;
    put_last(&mut log, &last, 0)?;
    Ok(log.close()?)
}

fn put_last<W: Write>(log: &mut LogWriter<W>, last: &LastPart, snapshot: u32) -> Result<(), LogError> {
    last.chunks.iter().try_for_each(|chunk| log.put_chunk(chunk, snapshot))?;
    log.put_state(&last.state.to_bytes(), &last.state.position, snapshot)
}

/// Sends the frames of a log to a channel. Each `write` call gets one complete frame.
struct Frames(mpsc::Sender<Vec<u8>>);

impl Write for Frames {
    fn write(&mut self, frame: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(frame.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(frame.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes a snapshot of a machine that stands still to `out`: the machine that booted from `boot`, with the memory
/// `pages` and otherwise `state`.
pub fn write<W: Write>(out: W, boot: &Boot, pages: &Pages, state: &GuestState) -> Result<(), CopyError> {
    let mut log = LogWriter::from_state(out, boot)?;
    precopy::copy_still(pages, &mut Written { write: |chunk: &[u8]| log.put_chunk(chunk, 0), compress: true })?;
    log.put_state(&state.to_bytes(), &state.position, 0)?;
    Ok(log.close()?)
}

/// Adds a snapshot of `vm` to `log` at this interval, until the machine has ended or the log is closed.
pub(crate) fn take_every(every: Duration, vm: VmHandle, log: SharedLog) -> io::Result<()> {
    thread::Builder::new().name("snapshots".into()).spawn(move || {
        set_ordinary_priority();
        for snapshot in 1.. {
            thread::sleep(every);
            let last_log = log.clone();
            let at_stop = move |still: Still<'_>| {
                let last = still.take()?;
                // Write on the vCPU thread, so that the snapshot comes before the next entry.
                Ok(last_log.write(|log| put_last(log, &last, snapshot))?)
            };
            match take(&vm, true, |chunk| log.write(|log| log.put_chunk(chunk, snapshot)), at_stop) {
                Ok(()) => {}
                Err(CopyError::Ended | CopyError::Log(LogError::Closed)) => return,
                // The next snapshot may succeed.
                Err(error) => tracing::warn!(error = &error as &dyn std::error::Error, "no snapshot in the log"),
            }
            super::heap::release_free_memory();
        }
    })?;
    Ok(())
}

/// Creates the machine with which the log in `reader` starts. If the log starts with a snapshot, also returns the rest
/// of the guest's state. The reader then continues with the first entry after it.
pub fn restore<R: Read>(
    reader: &mut LogReader<R>,
    tracking: Tracking,
) -> Result<(Machine, Option<GuestState>), RestoreError> {
    restore_as(Revision::of(reader.boot()), reader, tracking)
}

/// The same for a machine that only replays the log: it behaves as the revision that recorded it.
pub(crate) fn restore_for_replay<R: Read>(
    reader: &mut LogReader<R>,
) -> Result<(Machine, Option<GuestState>), RestoreError> {
    restore_as(reader.revision(), reader, Tracking::On)
}

fn restore_as<R: Read>(
    revision: Revision,
    reader: &mut LogReader<R>,
    tracking: Tracking,
) -> Result<(Machine, Option<GuestState>), RestoreError> {
    if !reader.state_comes() {
        return Ok((Machine::of_revision(revision, reader.boot(), tracking).map_err(AnyError::from)?, None));
    }
    let mut target = Target::new(AnyBlank::new(reader.boot(), tracking)?, reader.boot(), None)?;
    let state = read(reader, |chunk| target.apply(chunk))?;
    Ok((target.finish(&state)?.with_revision(revision), Some(state)))
}

/// Skips the snapshot with which the log in `reader` starts, if there is one.
pub fn skip<R: Read>(reader: &mut LogReader<R>) -> Result<Option<GuestState>, RestoreError> {
    if reader.state_comes() { read(reader, |_| Ok(())).map(Some) } else { Ok(None) }
}

/// The images that a replay of the log in `reader` needs, as far as it can be read.
pub fn images<R: Read>(reader: &mut LogReader<R>) -> Vec<RootImageId> {
    let mut images = Vec::from_iter(reader.boot().root);
    let Ok(state) = skip(reader) else { return images };
    images.extend(state.iter().flat_map(|state| state.machine.devices.attachments().images()));
    while let Ok(Some(entry)) = reader.next_entry() {
        if let Body::Control(Control::Attach(image)) = entry.body
            && !images.contains(&image)
        {
            images.push(image);
        }
    }
    images
}

/// Copies the snapshot with which the log in `reader` starts to the beginning of `log`.
pub fn copy<R: Read, W: Write>(reader: &mut LogReader<R>, log: &mut LogWriter<W>) -> Result<(), RestoreError> {
    let state = read(reader, |chunk| Ok(log.put_chunk(chunk, 0)?))?;
    Ok(log.put_state(&state.to_bytes(), &state.position, 0)?)
}

fn read<R: Read>(
    reader: &mut LogReader<R>,
    mut each: impl FnMut(&[u8]) -> Result<(), RestoreError>,
) -> Result<GuestState, RestoreError> {
    let state = loop {
        match reader.next_state_frame()? {
            StateFrame::Chunk(bytes) => each(bytes)?,
            StateFrame::State(bytes) => break GuestState::from_bytes(bytes)?,
        }
    };
    reader.go_on_from(&state.position)?;
    Ok(state)
}
