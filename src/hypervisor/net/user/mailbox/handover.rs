//! Passes a [`Mailbox`] from a VM's process to an entry on its host, which has sent an [`Invitation`] in their tunnel.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;

use lockstep_transport::invitation::{Invitation, Reception};
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};

use super::{MEMORY_BYTES, Mailbox};

/// An access beyond the file's end would end a process, so neither end can change its size.
const SEALS: SealFlag = SealFlag::F_SEAL_SHRINK.union(SealFlag::F_SEAL_GROW);

impl Mailbox {
    /// The VM's part: makes one, and sends it. This never waits.
    pub fn offer(invitation: Invitation) -> io::Result<Self> {
        let file = File::from(memfd_create("lockstep-mailbox", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?);
        file.set_len(MEMORY_BYTES as u64)?;
        fcntl(&file, FcntlArg::F_ADD_SEALS(SEALS))?;
        let bell = invitation.accept(&[file.as_raw_fd()])?;
        Mailbox::map(file, bell)
    }

    /// The entry's part: takes the one that the VM has sent. This never waits.
    pub fn take(reception: Reception) -> io::Result<Self> {
        let (bell, mut files) = reception.take()?;
        let file = files.pop().ok_or(ErrorKind::InvalidData)?;
        let seals = SealFlag::from_bits_truncate(fcntl(&file, FcntlArg::F_GET_SEALS)?);
        if !seals.contains(SEALS) || file.metadata()?.len() != MEMORY_BYTES as u64 {
            return Err(ErrorKind::InvalidData.into());
        }
        Mailbox::map(file, bell)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_entry_takes_no_memory_that_can_shrink() {
        let reception = Reception::open().unwrap();
        let unsealed = File::from(memfd_create("unsealed", MFdFlags::MFD_CLOEXEC).unwrap());
        unsealed.set_len(MEMORY_BYTES as u64).unwrap();
        let _sent = reception.invitation.accept(&[unsealed.as_raw_fd()]).unwrap();
        assert_eq!(Mailbox::take(reception).err().unwrap().kind(), ErrorKind::InvalidData);
    }
}
