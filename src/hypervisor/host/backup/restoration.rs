//! How a backup makes its machine from the state that its primary has sent, at once or from the last checkpoint.

use std::time::Duration;

use super::{Driver, STATE_RETRY};
use crate::host::HostError;
use crate::host::guest::Guest;
use crate::host::incoming::Incoming;
use crate::migration::state::GuestState;
use crate::migration::target::{Checkpoint, RestoreError};
use bytes::Bytes;
use lockstep_machine::any::{AnyBlank, AnyMachine};
use lockstep_machine::log::stream::EntryStream;
use lockstep_machine::machine::MachineError;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_replication::input::Input;

/// How long the channel's thread loads a checkpoint before it looks for messages again.
const LOAD_SLICE: Duration = Duration::from_millis(1);

impl Driver<'_> {
    /// The state has been received completely.
    pub(super) fn restored(&mut self, rest: &[u8]) -> Result<(), HostError> {
        match self.restore(rest) {
            Ok(()) => self.inputs.push_back(Input::Loaded),
            // Try again later, because the guest's state may be different then. Meanwhile it continues to run without
            // this backup.
            Err(error @ HostError::Machine(_)) => {
                let (error, seconds) = (&error as &dyn std::error::Error, STATE_RETRY.as_secs());
                tracing::warn!(error, "cannot restore the guest's state on this host; trying again in {seconds} s");
                self.role.connects_in = STATE_RETRY;
                self.inputs.push_back(Input::Disconnected);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Creates the machine from the state, and lets it wait for the log after it. With checkpoints, the state is only
    /// kept.
    fn restore(&mut self, rest: &[u8]) -> Result<(), HostError> {
        let state = GuestState::from_bytes(rest).map_err(RestoreError::State)?;
        if let Some(checkpoint) = &mut self.role.checkpoint {
            checkpoint.complete_later(state)?;
            return self.load_checkpoint();
        }
        let Some(target) = self.role.target.take() else { return self.replace_parked_machine(state) };
        if self.host.takes_checkpoints() {
            self.role.checkpoint = Some(Checkpoint::begin(target, state)?);
            return Ok(());
        }
        if let Some(copy) = &mut self.host.log_copy {
            copy.put_state(rest, &state.position);
        }
        let machine = target.finish(&state)?;
        self.follow_from(machine, &state, boot_clock_ns())
    }

    /// Loads some more of the last complete checkpoint.
    pub(super) fn load_checkpoint(&mut self) -> Result<(), HostError> {
        Ok(self.role.checkpoint.as_mut().map_or(Ok(()), |checkpoint| checkpoint.load_for(LOAD_SLICE))?)
    }

    /// Keeps a chunk until its checkpoint is complete.
    pub(super) fn keep_for_checkpoint(&mut self, chunk: Bytes) {
        let kept = match (&mut self.role.checkpoint, &self.host.guest) {
            (Some(checkpoint), _) => checkpoint.add(chunk),
            (None, Some(guest)) => self.role.first_checkpoint.add(chunk, guest.boot.memory_bytes),
            (None, None) => Ok(()),
        };
        if let Err(error) = kept {
            tracing::warn!(error = &error as &dyn std::error::Error, "the next checkpoint");
            self.broken = true;
        }
    }

    /// The first checkpoint after a switch is complete, and takes the memory of the machine that was handed over.
    fn replace_parked_machine(&mut self, state: GuestState) -> Result<(), HostError> {
        let Some(guest) = &self.host.guest else { return Ok(()) };
        let (chunks, entries) = (std::mem::take(&mut self.role.first_checkpoint), state.position.entries());
        let blank = AnyBlank::inheriting(&guest.boot, &guest.pages).map_err(RestoreError::Machine)?;
        let target = chunks.load_over(blank, &guest.boot)?;
        self.role.checkpoint = Some(Checkpoint::begin(target, state).map_err(RestoreError::Machine)?);
        // The requests and packets that were left of that machine are out of date now.
        if let (Some(config), Some(disk)) = (&guest.boot.disk, &self.host.backends.disk) {
            disk.configure(config)?;
        }
        self.host.backends.network.iter().for_each(|network| network.left(entries));
        self.host.drop_guest();
        Ok(())
    }

    /// No further checkpoint will come. Creates the machine from the last one, and lets it wait for the log after it.
    /// `may_switch`: the primary lives, and may become the backup.
    pub(super) fn restore_checkpoint(&mut self, may_switch: bool) -> Result<(), HostError> {
        let Some(mut checkpoint) = self.role.checkpoint.take() else { return Ok(()) };
        checkpoint.load_for(Duration::MAX)?;
        let (machine, state, received_ns) = checkpoint.restore()?;
        let written =
            may_switch.then(|| machine.pages().dirty_log_from_now()).transpose().map_err(MachineError::Kvm)?;
        self.follow_from(machine, &state, received_ns)?;
        self.host.guest.as_mut().expect("it was made just now").since_checkpoint = written;
        Ok(())
    }

    /// Lets `machine`, which has just been made from `state`, wait for the log after it. The state arrived at
    /// `received_ns`.
    pub(super) fn follow_from(
        &mut self,
        machine: impl Into<AnyMachine>,
        state: &GuestState,
        received_ns: u64,
    ) -> Result<(), HostError> {
        let machine = machine.into();
        let (entries, clock_ns) = (state.position.entries(), state.position.clock_ns());
        self.host.control.watch(machine.safepoints());
        self.host.backends.restore(&machine, state);
        self.role.stream = EntryStream::continuing(&state.position);
        let incoming = Incoming::from_entry(machine.safepoints(), entries);
        let tap = self.host.control.tap(&machine, Some(state.guest_clock_ns))?;
        let guest = Guest::replica(machine, tap, incoming, clock_ns, self.host.environment())?;
        guest.set_primary_clock(state.guest_clock_ns, received_ns);
        tracing::info!(entries, "received the guest's state");
        self.host.guest = Some(guest);
        Ok(())
    }
}
