//! Keeps released items working. They fail with a [`MachineError`], which has no variant for a stock machine.

use std::io;
use std::time::Duration;

use vm_memory::GuestMemoryError;

use crate::any::{AnyBlank, AnyError, AnyMachine};
use crate::machine::boot::BootError;
use crate::machine::pages::Pages;
use crate::machine::process::ProcessError;
use crate::machine::snapshot::{Boot, MachineState, StateError};
use crate::machine::vcpu::KvmError;
use crate::machine::{Backend, MachineError, Tracking};
use crate::stock::StockError;

pub(crate) mod in_image {
    pub use lockstep_image::{archive, cache, container, erofs, files, host, program, tree};
}

/// The nearest variant.
impl From<StockError> for MachineError {
    fn from(error: StockError) -> Self {
        match error {
            StockError::Kvm(error) => error.into(),
            StockError::Memory(error) => error.into(),
            StockError::Devices(error) => StateError::Device(error).into(),
            StockError::NeedsHardware => KvmError::Missing(match Backend::current() {
                Backend::Kvm => "VT-x or AMD-V for a stock kernel (it is PVM)",
                Backend::Process => "VT-x or AMD-V for a stock kernel",
            })
            .into(),
            StockError::NoReplay => KvmError::State("that of a stock kernel, which cannot be replayed").into(),
            StockError::InvalidState => KvmError::State("it may be of a later release").into(),
            boot => BootError::Memory(GuestMemoryError::IOError(io::Error::other(boot))).into(),
        }
    }
}

impl From<AnyError> for MachineError {
    fn from(error: AnyError) -> Self {
        match error {
            AnyError::Deterministic(error) => error,
            AnyError::Stock(error) => error.into(),
        }
    }
}

impl AnyMachine {
    /// The machine of the kind that `boot` asks for. A stock machine takes no digests.
    pub fn new(boot: &Boot, tracking: Tracking) -> Result<Self, MachineError> {
        Ok(Self::create(boot, tracking)?)
    }
}

impl AnyBlank {
    /// With zeroed memory.
    pub fn new(boot: &Boot, tracking: Tracking) -> Result<Self, MachineError> {
        Ok(Self::create(boot, tracking)?)
    }

    /// With the memory of a machine that has booted from `boot`, and will never run again. It takes no digests.
    pub fn inheriting(boot: &Boot, pages: &Pages) -> Result<Self, MachineError> {
        Ok(Self::inherit(boot, pages)?)
    }

    /// Checks that the processors here accept `state`.
    pub fn check(&mut self, state: &MachineState) -> Result<(), MachineError> {
        Ok(self.check_state(state)?)
    }

    /// The machine that continues from `state`. The clocks of a stock machine make up for the state's `age` at once.
    pub fn finish(self, state: &MachineState, age: Duration) -> Result<AnyMachine, MachineError> {
        Ok(self.resume(state, age)?)
    }
}

/// The released functions of both back ends fail with a [`KvmError`].
impl From<ProcessError> for KvmError {
    fn from(error: ProcessError) -> Self {
        use ProcessError::*;
        let failed = |what, code| KvmError::Failed { what, code };
        match error {
            OldHost => KvmError::Missing(crate::machine::requirements::lacking()),
            SealedVdso => KvmError::Missing("a kernel that does not seal the vDSO (CONFIG_MSEAL_SYSTEM_MAPPINGS)"),
            FileSizeLimit => KvmError::Missing("a file size limit (ulimit -f) above the guest's memory"),
            ProcessCount => KvmError::Missing("a number from 1 to 64 in LOCKSTEP_PROCESSES"),
            Call(call, error) => {
                KvmError::Call { call, source: kvm_ioctls::Error::new(error.raw_os_error().unwrap_or(nix::libc::EIO)) }
            }
            Damaged(address) => failed("the guest has damaged its process, at", address),
            Ended(status) => failed("a process of the guest has ended, with the status", status),
            IgnoresSignal(signal) => failed("a process of the guest ignores the signal", signal),
            ReservedAddress(address) => failed("the guest maps an address that its process needs:", address),
            NoPage(address) => {
                failed("the host has no memory, or cannot read the root image, for the address", address)
            }
            UnknownInstruction(address) => failed("only KVM can execute the guest's instruction at", address),
            WritesWatched(address) => failed("the guest writes to watched memory, in its instruction at", address),
        }
    }
}
