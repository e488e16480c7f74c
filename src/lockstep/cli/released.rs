//! Keeps released paths working.
#![allow(missing_docs, reason = "the items are documented where they are defined")]

pub use super::demo::net as demo_net;
pub use super::shared::{http, linux_args, machine_args, protection, remote, table};

pub mod cluster {
    pub use crate::cli::hosts::{HostsArgs, run as hosts};
    pub use crate::cli::shared::cluster::*;
    pub use crate::cli::vms::{VmsArgs, run as vms};
}

pub mod copy {
    pub use crate::cli::history::{HistoryArgs, make, run as history};
}

pub mod operate {
    pub use crate::cli::pause::{PauseArgs, run as pause};
    pub use crate::cli::reset::{ResetArgs, run as reset};
    pub use crate::cli::resume::{ResumeArgs, run as resume};
    #[cfg(feature = "http")]
    pub use crate::cli::shared::operate::{begin_stop, exchange_roles};
    pub use crate::cli::stop::{StopArgs, run as stop};
    pub use crate::cli::switch::{SwitchArgs, run as switch};
}

pub mod pair {
    pub use crate::cli::backup::{BackupArgs, run as run_backup};
    pub use crate::cli::primary::{PrimaryArgs, run as run_primary};
    pub use crate::cli::shared::pair::PairArgs;
}
