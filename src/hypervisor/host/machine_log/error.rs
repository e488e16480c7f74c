//! The errors of a host that uses a machine log.

use lockstep_arbiter::ArbiterError;
use lockstep_machine::log::file::LogError;
use lockstep_machine::log::stream::StreamError;
use lockstep_store::catalogue::CatalogueError;
use lockstep_store::machine_log::archive::ArchiveError;
use lockstep_store::machine_log::catalogue::CreateError;
use lockstep_store::machine_log::client::Gone;
use lockstep_store::machine_log::snapshots::SnapshotError;

/// Why the machine log cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum MachineLogError {
    /// The arbiter cannot be used.
    #[error("the machine log cannot be found")]
    Arbiter(#[from] ArbiterError),
    /// The arbiter does not say where the log is.
    #[error("the machine log cannot be found")]
    Catalogue(#[from] CatalogueError),
    /// There is none.
    #[error("the store has no log of `{0}`")]
    None(String),
    /// It cannot be created.
    #[error("the machine log cannot be created")]
    Create(#[from] CreateError),
    /// A snapshot cannot be stored or read.
    #[error("a snapshot of the machine")]
    Snapshot(#[from] SnapshotError),
    /// An archive cannot be used.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// No snapshot is left from which the machine could be made.
    #[error("the storage nodes have no snapshot of this machine that they can reach")]
    NoSnapshot,
    /// The entries that this host lacks are gone.
    #[error(transparent)]
    Gone(#[from] Gone),
    /// Entries cannot be decoded.
    #[error("the entries of the machine log")]
    Entries(#[from] StreamError),
    /// The nodes lack entries that this host has not kept.
    #[error("the machine log ends at entry {next}, and this host has only the entries from {entries} on")]
    Gap {
        /// The end of the log.
        next: u64,
        /// The end of the log that this host has executed.
        entries: u64,
    },
    /// The guest is an orphan. Its restore goes back to before these packets.
    #[error("the guest must be restored too: a neighbour was restored to before it sent the last packets to this one")]
    Orphan,
    /// A volume does not say on which entries its contents depend.
    #[error("a volume of the machine cannot be read")]
    Volume(#[source] std::io::Error),
    /// The file of a snapshot cannot be written or read here.
    #[error("the file of a snapshot")]
    File(#[from] LogError),
    /// The same, from the system.
    #[error("a temporary file")]
    Temporary(#[from] std::io::Error),
}

impl MachineLogError {
    /// Whether the same may succeed later.
    pub(super) fn is_passing(&self) -> bool {
        match self {
            MachineLogError::Arbiter(_)
            | MachineLogError::Catalogue(_)
            | MachineLogError::Create(CreateError::TooFew { .. })
            | MachineLogError::Snapshot(_) => true,
            MachineLogError::None(_)
            | MachineLogError::Create(_)
            | MachineLogError::Archive(_)
            | MachineLogError::NoSnapshot
            | MachineLogError::Gone(_)
            | MachineLogError::Entries(_)
            | MachineLogError::Gap { .. }
            | MachineLogError::Orphan
            | MachineLogError::Volume(_)
            | MachineLogError::File(_)
            | MachineLogError::Temporary(_) => false,
        }
    }
}
