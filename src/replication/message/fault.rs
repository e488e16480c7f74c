//! Why a backup sends [`Diverged`](super::Message::Diverged). That message has no field for it, so a tag at the start
//! of its text encodes it.

/// Marks a divergence. It is part of the protocol, however errors are worded.
const TAG: &str = "diverged at entry ";

/// Why a backup cannot follow its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupFault {
    /// Its execution differs from the log.
    Divergence,
    /// Its own disk has failed.
    Disk,
}

impl BackupFault {
    /// The message's text. It decodes to this fault whatever the `description` says.
    pub fn encode(self, entry: u64, description: &str) -> Box<str> {
        match self {
            _ if Self::decode(description) == self => description.into(),
            BackupFault::Divergence => format!("{TAG}{entry}: {description}").into(),
            BackupFault::Disk => format!("its disk: {description}").into(),
        }
    }

    pub(crate) fn decode(text: &str) -> Self {
        if text.starts_with(TAG) { BackupFault::Divergence } else { BackupFault::Disk }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OF_0_6: [(BackupFault, &str); 2] = [
        (BackupFault::Divergence, "diverged at entry 7, execution point 9: rax is 0x1, logged 0x2"),
        (BackupFault::Disk, "No space left on device (os error 28)"),
    ];

    #[test]
    fn the_texts_of_release_0_6_are_read_and_sent_unchanged() {
        for (fault, text) in OF_0_6 {
            assert_eq!((BackupFault::decode(text), &*fault.encode(7, text)), (fault, text));
        }
    }

    #[test]
    fn a_fault_does_not_depend_on_its_description() {
        for fault in [BackupFault::Divergence, BackupFault::Disk] {
            for (_, description) in OF_0_6 {
                assert_eq!(BackupFault::decode(&fault.encode(7, description)), fault);
            }
        }
    }
}
