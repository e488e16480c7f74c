//! What can go wrong in this back end. `crate::released` has the messages.

use std::io;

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

pub(super) fn failed(purpose: &'static str) -> impl FnOnce(io::Error) -> ProcessError {
    move |error| match error.kind() {
        io::ErrorKind::FileTooLarge => ProcessError::FileSizeLimit,
        _ => ProcessError::Call(purpose, error),
    }
}
