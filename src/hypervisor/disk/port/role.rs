//! Changes the disk's role: going live, handing over, ending, and the metadata files that record it.

use std::sync::PoisonError;
use std::time::Duration;

use lockstep_replication::output_gate::{Gated, OutputGate, Protection};
use lockstep_store::catalogue::Writer;
use lockstep_store::machine_log::client::MachineLog;

use super::DiskPort;
use crate::disk::DiskError;
use crate::disk::engine::{Flaw, State, Unpublished};
use crate::disk::metadata::{ImageMetadata, ImageRole, hex, random};
use crate::disk::spec::Mode;

impl DiskPort {
    /// Primary: checks the image against `register`, the generation that the arbiter has for this VM. Fails if the VM
    /// has run elsewhere since.
    pub fn check_generation(&self, register: Option<u64>) -> Result<(), DiskError> {
        let mut state = self.shared.state();
        let Some(metadata) = &state.metadata else { return Ok(()) };
        if self.mode == Mode::Separate && !self.force {
            let current = metadata.vm != self.vm || metadata.generation == 0 || Some(metadata.generation) >= register;
            match metadata.role {
                ImageRole::Copying => return Err(DiskError::Copying { path: self.path() }),
                // The guest ended cleanly on this host too, and the VM has not run since.
                ImageRole::Following if metadata.clean && current && metadata.generation > 0 => {}
                ImageRole::Following => return Err(DiskError::Following { path: self.path() }),
                ImageRole::Live if current => {}
                ImageRole::Live => {
                    let (image, vm) = (metadata.generation, register.unwrap_or(0));
                    return Err(DiskError::Stale { path: self.path(), image, vm });
                }
            }
        }
        state.checked = true;
        Ok(())
    }

    /// This host is to restore the VM from its log. Returns who else may have changed the image since the VM ran: then
    /// the VM's memory does not fit it any more.
    pub fn begin_restore(&self) -> Option<Writer> {
        self.shared.fences.as_ref()?.begin_restore().or_else(|| {
            // A released volume has no VM.
            let last = self.shared.state().metadata.as_ref()?.vm.clone();
            (!last.is_empty() && last != self.vm).then_some(Writer::Vm(last))
        })
    }

    /// The numbers of the volumes that make up the disk.
    pub fn volumes(&self) -> Vec<u64> {
        self.shared.fences.as_ref().map_or_else(Vec::new, |fences| fences.volumes())
    }

    /// This host writes the machine log. The volumes note with each change how much of it is durable, so that no
    /// restore gives the guest older memory than its disk.
    pub(crate) fn follow_log(&self, log: &MachineLog) {
        self.shared.fences.iter().for_each(|fences| fences.follow_log(log.access().log, &log.progress()));
    }

    /// Changes the metadata file in memory and durably beside the image. Changes are made one at a time. The state is
    /// not locked while the file is written: storage may take seconds, and the heartbeat thread reads counters from the
    /// state.
    pub(super) fn update_metadata(&self, change: impl FnOnce(&mut ImageMetadata)) -> Result<(), DiskError> {
        let _lock = self.metadata_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = self.changed_metadata(&self.shared.state(), change);
        if let Some(metadata) = changed {
            metadata.write(&self.metadata_path)?;
            self.shared.state().metadata = Some(metadata);
        }
        Ok(())
    }

    /// The changed metadata file. `None`: the image has no metadata file.
    fn changed_metadata(&self, state: &State, change: impl FnOnce(&mut ImageMetadata)) -> Option<ImageMetadata> {
        let mut metadata = state.metadata.clone().filter(|_| !self.read_only)?;
        if metadata.vm != self.vm {
            // Generations are counted for each VM.
            metadata.vm.clone_from(&self.vm);
            metadata.generation = 0;
        }
        metadata.mode = self.mode;
        change(&mut metadata);
        Some(metadata)
    }

    /// This host runs the machine from now on, in `generation`. Changes wait while `protection` holds their entries.
    pub fn go_live(&self, generation: u64, protection: Protection) -> Result<(), DiskError> {
        self.take_over(generation)?;
        self.change_gate(&|gate| gate.go_live(protection));
        Ok(())
    }

    /// This host runs the machine from now on, in `generation`. The gate is not changed.
    ///
    /// Requests of the replay that were not completed are made (again) on the image, in order. Changes of a shared
    /// image always wait until the disk threads have published the metadata file of this generation. A separate image
    /// first gets all changes of the log and a flush, however long that takes.
    pub fn take_over(&self, generation: u64) -> Result<(), DiskError> {
        let mut state = self.shared.state();
        if state.queue.is_live() {
            return Ok(());
        }
        if self.mode == Mode::Separate {
            if state.follows {
                state = self.shared.wait_while(state, |state| state.queue.is_behind());
                if !state.is_copy {
                    state.flaw = Some(Flaw::NotACopy);
                }
                if let Some(flaw) = state.flaw {
                    return Err(self.flaw(flaw));
                }
                drop(state);
                // Data that the guest saw flushed on the primary has to be durable here.
                self.flush()?;
                state = self.shared.state();
            } else if !state.checked && !self.force {
                match state.metadata.as_ref().map(|metadata| metadata.role) {
                    Some(ImageRole::Following) => return Err(DiskError::Following { path: self.path() }),
                    Some(ImageRole::Copying) => return Err(DiskError::Copying { path: self.path() }),
                    Some(ImageRole::Live) | None => {}
                }
            }
        }
        match self.mode {
            Mode::Separate => {
                let contents = hex(state.contents);
                drop(state);
                self.update_metadata(|metadata| {
                    metadata.generation = metadata.generation.max(generation);
                    (metadata.role, metadata.clean, metadata.contents) = (ImageRole::Live, false, contents);
                })?;
                state = self.shared.state();
            }
            Mode::Shared => {
                // A machine without a partner has no generations.
                let counts = !self.alone;
                let metadata = self.changed_metadata(&state, |metadata| {
                    metadata.generation = if counts { generation } else { metadata.generation };
                    (metadata.role, metadata.clean) = (ImageRole::Live, false);
                });
                state.queue.set_owns_image(false);
                (state.lost, state.unpublished) = (None, metadata.map(Unpublished::of));
            }
        }
        state.queue.go_live();
        let done = state.queue.has_done();
        drop(state);
        self.shared.something_is_ready();
        if done {
            self.shared.wake();
        }
        Ok(())
    }

    /// The machine that runs here has won a later `generation`, without its backup. For a separate image the metadata
    /// file records it; a shared image belongs to whoever published last.
    pub fn record_generation(&self, generation: u64) -> Result<(), DiskError> {
        let state = self.shared.state();
        let recorded = state.metadata.as_ref().is_none_or(|metadata| metadata.generation >= generation);
        let concerned = self.mode == Mode::Separate && state.queue.is_live() && !recorded;
        drop(state);
        if !concerned {
            return Ok(());
        }
        self.update_metadata(|metadata| metadata.generation = metadata.generation.max(generation))
    }

    /// The guest has ended, live or in the replay. Flushes the image and marks its metadata file as clean. Waits for
    /// the requests in flight.
    pub fn ended(&self) -> Result<(), DiskError> {
        let mut state = self.shared.state();
        let separate = self.mode == Mode::Separate;
        // Early writes are left only if the guest was stopped without them.
        state.queue.halt_batches();
        if self.read_only || !separate && !state.queue.is_live() {
            return Ok(());
        }
        if separate {
            state = self.shared.wait_while(state, |state| state.queue.unexecuted().0 > 0);
            if state.flaw.is_some() || state.follows && !state.is_copy {
                return Ok(());
            }
        }
        drop(state);
        self.flush()?;
        let mut state = self.shared.state();
        let (changed, last_entry) = (std::mem::take(&mut state.changed), state.last_entry);
        let before = state.contents;
        if changed && separate {
            // Both hosts of a pair compute the same number for the contents if their guests end at the same entry. A
            // machine without a log uses a random number.
            state.contents = if self.alone || last_entry == 0 {
                random().map_err(|source| DiskError::Image {
                    what: "name the contents of",
                    path: self.path(),
                    source,
                })?
            } else {
                let bytes = [&before.to_le_bytes()[..], &last_entry.to_le_bytes()].concat();
                xxhash_rust::xxh3::xxh3_128(&bytes)
            };
        }
        let contents = hex(state.contents);
        if separate {
            drop(state);
            return self.update_metadata(|metadata| (metadata.clean, metadata.contents) = (true, contents));
        }
        state = self.shared.wait_while(state, |state| state.is_publishing);
        state.unpublished = None;
        let (Some(metadata), None, seen) =
            (self.changed_metadata(&state, |metadata| metadata.clean = true), state.lost, state.seen)
        else {
            return Ok(());
        };
        drop(state);
        let raised = self.shared.raise(&metadata, seen)?;
        let mut state = self.shared.state();
        match raised {
            Ok(number) => (state.metadata, state.seen) = (Some(metadata), number),
            Err(generation) => state.lost = Some(generation),
        }
        Ok(())
    }

    /// Shared images: the generation in which the VM has gone live elsewhere. This host no longer changes the image.
    pub fn lost(&self) -> Option<u64> {
        self.shared.state().lost
    }

    /// Prepares the handover to the other host. Returns when no request is running. No request begins until this host
    /// is live again; those that have not begun stay in flight.
    pub fn quiesce(&self) {
        let mut state = self.shared.state();
        if self.mode == Mode::Separate {
            // The other host makes the same requests, so this image needs them too.
            state = self.shared.wait_while(state, |state| state.queue.unexecuted().0 > 0);
        }
        state.queue.not_live();
        state.unpublished = None;
        state.follows = true;
        state.is_copy = true;
        // Storage nodes refuse this host's changes once the next one has claimed the volume, so none has to be awaited.
        self.shared.image.set_timeout(Some(Duration::ZERO));
        drop(self.shared.wait_while(state, |state| state.queue.running() > 0));
        self.shared.image.set_timeout(None);
    }

    /// After [`quiesce`](Self::quiesce): the other host runs the machine in `generation`, and this host is its backup.
    /// Its image has every change that the guest has made.
    pub fn follow(&self, generation: u64) -> Result<(), DiskError> {
        self.shared.state().queue.gate = OutputGate::default();
        if self.mode == Mode::Shared {
            return Ok(());
        }
        self.update_metadata(|metadata| {
            (metadata.role, metadata.clean, metadata.generation) = (ImageRole::Following, false, generation);
        })
    }

    /// This host does not run the machine, or no longer does. Requests that have not begun stay in flight until the log
    /// has their completions. They are only made if this host goes live again.
    pub fn not_live(&self) {
        let mut state = self.shared.state();
        state.unpublished = None;
        state.queue.not_live();
        state.queue.gate = OutputGate::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::open::Owner;

    #[test]
    fn no_change_of_a_stamp_undoes_another_one() {
        let directory = tempfile::tempdir().unwrap();
        let image = directory.path().join("disk.img");
        std::fs::File::create(&image).unwrap().set_len(4096).unwrap();
        let port = DiskPort::open(
            &format!("{},mode=separate", image.display()).parse().unwrap(),
            Owner::Alone("lockstep"),
            &|_| false,
        )
        .unwrap();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope
                    .spawn(|| (0..25).for_each(|_| port.update_metadata(|metadata| metadata.generation += 1).unwrap()));
            }
        });
        assert_eq!(ImageMetadata::read(&port.metadata_path).unwrap().map(|metadata| metadata.generation), Some(100));
    }
}
