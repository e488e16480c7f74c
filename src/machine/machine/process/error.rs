//! What can go wrong in this back end.

use std::io;

use crate::machine::vcpu::KvmError;

/// A failure of this host. Another one may be able to run the guest.
#[derive(Debug)]
pub(crate) enum ProcessError {
    /// The processor or the kernel lacks FSGSBASE or XSAVE.
    OldHost,
    SealedVdso,
    /// The limit on the size of files is below that of the guest's memory.
    FileSizeLimit,
    /// `LOCKSTEP_PROCESSES` is not valid.
    ProcessCount,
    /// A system call for this purpose has failed.
    Call(&'static str, io::Error),
    /// A stub's own memory is not valid at this address.
    Damaged(u64),
    /// A stub has ended with this status.
    Ended(u64),
    /// A stub ignores this signal.
    IgnoresSignal(u64),
    /// The guest maps this address, which its stub needs.
    ReservedAddress(u64),
    /// The host cannot provide the page at this address.
    NoPage(u64),
    /// The interpreter does not know the instruction at this address.
    UnknownInstruction(u64),
    /// The instruction at this address writes to a watched page.
    WritesWatched(u64),
}

/// Callers get one type of error from both back ends.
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

pub(super) fn failed(purpose: &'static str) -> impl FnOnce(io::Error) -> ProcessError {
    move |error| match error.kind() {
        io::ErrorKind::FileTooLarge => ProcessError::FileSizeLimit,
        _ => ProcessError::Call(purpose, error),
    }
}
