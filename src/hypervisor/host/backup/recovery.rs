//! How a host that takes over gets what it lacks from the machine log: entries, or the whole machine.

use bytes::Bytes;
use lockstep_machine::log::codec::CUT;
use lockstep_machine::log::entry::{Body, Entry};
use lockstep_machine::log::file::LogReader;
use lockstep_machine::machine::Tracking;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_replication::input::Input;
use lockstep_store::machine_log;
use lockstep_store::machine_log::client::MachineLog;
use lockstep_store::machine_log::snapshots::SnapshotRecord;
use tempfile::NamedTempFile;

use super::Driver;
use crate::host::HostError;
use crate::host::machine_log::{HostLog, MachineLogError, News};
use crate::migration::snapshot;

/// A recovered batch that is being decoded.
pub(super) struct Recovered {
    first: u64,
    count: u32,
    log: Bytes,
    /// The bytes of `log` that are not decoded yet.
    rest: usize,
}

impl Driver<'_> {
    /// Handles news of the machine log.
    pub(super) fn on_machine_log(&mut self, news: News) -> Result<(), HostError> {
        match news {
            News::Snapshot(file, SnapshotRecord { skip_bytes, .. }) => {
                self.load_snapshot(&file)?;
                self.role.skip_bytes = skip_bytes as usize;
                if self.host.machine_log.as_ref().is_some_and(HostLog::is_snapshot_doubtful) {
                    self.role.takeover.distrust_snapshot();
                }
                Ok(())
            }
            News::Entries(batch) => self.on_recovered(batch),
            News::Decided(writer, fate) => {
                self.role.fates.insert(writer, fate);
                self.role.undecided.take().map_or(Ok(()), |batch| self.decode_recovered(batch))
            }
            News::Ready(log) => self.on_log_ready(log),
            News::Fenced(fenced) => self.feed(Input::Fenced { newer: fenced.newer }),
            News::Failed(error) => Err(error.into()),
            // The next role asks for the rest of it.
            News::Progress(_) => {
                self.take_over_ended();
                Ok(())
            }
        }
    }

    /// Makes the machine from a snapshot of its log.
    fn load_snapshot(&mut self, file: &NamedTempFile) -> Result<(), HostError> {
        let mut reader = LogReader::open(file.path()).map_err(MachineLogError::File)?;
        self.host.adopt(reader.boot())?;
        self.host.backends.configure(reader.boot())?;
        let (machine, state) = snapshot::restore(&mut reader, Tracking::On)?;
        match state {
            Some(state) => self.follow_from(machine, &state, boot_clock_ns()),
            None => self.follow_from_boot(machine),
        }
    }

    /// The storage nodes had these entries, and this host did not.
    fn on_recovered(&mut self, batch: machine_log::Batch) -> Result<(), HostError> {
        if !self.role.takeover.on_batch(batch.end(), batch.bytes == CUT) {
            return Ok(());
        }
        let (skip, next) = (std::mem::take(&mut self.role.skip_bytes), self.role.stream.decoder().entries());
        let (end, log) = (batch.end(), batch.bytes.slice(skip.min(batch.bytes.len())..));
        let (first, count) = (batch.first.max(next), end.saturating_sub(batch.first.max(next)) as u32);
        self.role.stream.begin(first, count).map_err(MachineLogError::Entries)?;
        self.role.entries.clear();
        self.decode_recovered(Recovered { first, count, rest: log.len(), log })
    }

    /// Decodes the rest of a batch, and has it replayed. The guest must not get packets whose sender has lost them, so
    /// this waits for the fate of each dependency, and cuts the log at one that is lost.
    fn decode_recovered(&mut self, batch: Recovered) -> Result<(), HostError> {
        let mut rest = &batch.log[batch.log.len() - batch.rest..];
        loop {
            if let Some(entry @ &Entry { body: Body::Dependency(position), .. }) = self.role.entries.last()
                && let Some(log) = &mut self.host.machine_log
            {
                let is_kept = match self.role.fates.get(&position.writer) {
                    // The live guest's outputs wait for these, and one pin then covers all of them.
                    Some(None) => {
                        log.note_dependencies(self.role.stream.decoder().entries() - 1, std::slice::from_ref(entry));
                        Some(true)
                    }
                    fate => fate.and_then(|fate| fate.as_ref()?.keeps(position.entry)),
                };
                match is_kept {
                    Some(true) => {}
                    Some(false) => {
                        tracing::warn!("going back to before the last packets of a neighbour, whose log has lost them");
                        self.role.entries.pop();
                        self.role.takeover.on_batch(batch.first + u64::from(batch.count), true);
                        break;
                    }
                    None => {
                        log.decide(position);
                        self.role.undecided = Some(Recovered { rest: rest.len(), ..batch });
                        return Ok(());
                    }
                }
            }
            let Some(entry) = self.role.stream.next(&mut rest).map_err(MachineLogError::Entries)? else { break };
            self.role.entries.push(entry);
        }
        self.replay(batch.first, batch.count, batch.log, 0);
        Ok(())
    }

    /// This host has the whole log, and writes it from now on.
    fn on_log_ready(&mut self, log: MachineLog) -> Result<(), HostError> {
        let entries = self.role.takeover.skipped_to().unwrap_or(self.role.stream.decoder().entries());
        let Some(machine_log) = &mut self.host.machine_log else { return Ok(()) };
        let next = machine_log.write(log);
        if next != entries {
            return Err(MachineLogError::Gap { next, entries }.into());
        }
        self.go_live();
        Ok(())
    }
}
