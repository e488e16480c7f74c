//! Makes snapshots of a machine from its log, by a replay. The machine itself may run elsewhere, or may be lost.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex, PoisonError, mpsc};

use lockstep_machine::log::entry::{LogPosition, WriterId};
use lockstep_machine::log::file::LogReader;
use lockstep_machine::machine::interface::Halt;
use lockstep_machine::machine::packets::Packets;
use lockstep_machine::machine::pages::Pages;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::os::host_events::Captured;

use super::replay::{self, Replayed};
use crate::console::buffer::ConsoleBuffer;
use crate::console::state::MAX_OUTPUT;
use crate::execution::captures::{Moment, When};
use crate::execution::file_log::{FileSource, Watch};
use crate::execution::references::ReferenceReader;
use crate::execution::{Backends, Network};
use crate::migration::precopy::CopyError;
use crate::migration::snapshot;
use crate::migration::state::GuestState;

/// The replayed machine, which stands still for a snapshot.
pub struct Snapshot<'a> {
    /// Its place in the log.
    pub moment: Moment,
    /// Everything but its memory.
    pub state: GuestState,
    /// For each neighbour's writer, the newest position on which the replay has depended since the last snapshot.
    pub dependencies: Vec<LogPosition>,
    boot: &'a Boot,
    pages: &'a Pages,
}

impl Snapshot<'_> {
    /// Writes the snapshot to `out`, as a log without entries.
    pub fn write(&self, out: impl Write) -> Result<(), CopyError> {
        snapshot::write(out, self.boot, self.pages, &self.state)
    }
}

/// A network that drops packets, and notes their dependencies.
#[derive(Default)]
struct Noted(Mutex<BTreeMap<WriterId, u64>>);

impl Noted {
    fn take_positions(&self) -> Vec<LogPosition> {
        let noted = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        noted.into_iter().map(|(writer, entry)| LogPosition { writer, entry }).collect()
    }
}

impl Network for Noted {
    fn take(&self, _: usize) -> Option<Packets> {
        None
    }

    fn sent(&self, _: u64, _: Packets) {}

    fn replayed_sent(&self, _: u64, _: &Packets) {}

    fn replayed_dependency(&self, LogPosition { writer, entry }: LogPosition) {
        let mut noted = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let newest = noted.entry(writer).or_default();
        *newest = entry.max(*newest);
    }
}

/// Replays the log in `reader`, and calls `each` for every snapshot that is due. An error of `each` ends the replay.
///
/// Digests and outputs are compared with the log, and there is no snapshot after a difference. `reader` may be a stream
/// that waits for more entries. To end the replay then, set [`Watch::abandon`] and end the stream.
pub fn make<R: Read + Send + 'static>(
    mut reader: LogReader<R>,
    when: When,
    references: Option<Arc<ReferenceReader>>,
    watch: &Arc<Watch>,
    progress: impl Fn(u64),
    each: impl FnMut(Snapshot<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<Replayed> {
    let (machine, state) = snapshot::restore_for_replay(&mut reader)?;
    let (boot, pages) = (machine.boot().clone(), machine.pages());
    let console = Arc::new(ConsoleBuffer::new(&boot.name, "this host", MAX_OUTPUT));
    if let Some(state) = &state {
        console.restore(&state.console, state.position.entries());
    }
    let noted = Arc::new(Noted::default());
    let backends = Backends { network: noted.clone(), references, ..Backends::console(console.clone()) };
    // The vCPU thread may not create files. So it waits while this thread makes the snapshot.
    let (to_write, captures) = mpsc::channel::<(Moment, Captured)>();
    let (written, results) = mpsc::channel();
    let receiver = move |moment, captured| {
        // Both ends exist until the machine has ended.
        let sent = to_write.send((moment, captured)).map_err(|_| anyhow::anyhow!("nobody takes it"));
        let result = sent.and_then(|()| results.recv()?);
        result.map_err(|error: anyhow::Error| Halt::Failed { what: "take a snapshot", source: error.into() })
    };
    let each = RefCell::new(each);
    let write_due = |offset| {
        if let Ok((moment, captured)) = captures.try_recv() {
            let Captured { state: machine, position, guest_clock_ns } = captured;
            let state = GuestState { machine: *machine, position, guest_clock_ns, console: console.state(0) };
            let dependencies = noted.take_positions();
            let result = each.borrow_mut()(Snapshot { moment, state, dependencies, boot: &boot, pages: &pages });
            let _ = written.send(result);
        }
        progress(offset);
    };
    let source = FileSource::new(reader, watch.clone()).with_captures(when, receiver);
    replay::run(machine, state.as_ref(), source, backends, watch, write_due)
}
