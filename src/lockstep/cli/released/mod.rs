//! Keeps the released items of the command line working. The commands themselves use none of the adapters here.
//!
//! `options` has the structs that programs may construct or parse, and which therefore cannot get another field.
//! `program` and `machine` have their methods.
#![allow(missing_docs, reason = "the items are documented where they are defined")]

pub(crate) mod lost;
mod machine;
mod options;
mod program;

pub use self::shared::{http, linux_args, machine_args, protection, remote, table};
pub use super::demo::net as demo_net;

pub mod cluster {
    pub use super::shared::cluster::*;
    pub use crate::cli::hosts::{HostsArgs, run as hosts};
    pub use crate::cli::vms::{VmsArgs, run as vms};
}

pub mod copy {
    pub use crate::cli::history::{HistoryArgs, make, run as history};
}

pub mod operate {
    pub use super::shared::operate::*;
    pub use crate::cli::pause::{PauseArgs, run as pause};
    pub use crate::cli::reset::{ResetArgs, run as reset};
    pub use crate::cli::resume::{ResumeArgs, run as resume};
    pub use crate::cli::stop::{StopArgs, run as stop};
    pub use crate::cli::switch::{SwitchArgs, run as switch};
}

pub mod pair {
    pub use crate::cli::args::pair::PairArgs;
    pub use crate::cli::backup::{BackupArgs, run as run_backup};
    pub use crate::cli::primary::{PrimaryArgs, run as run_primary};
}

pub mod shared {
    pub use lockstep_cluster::files::images as cluster_images;
    pub use lockstep_hypervisor::control::commands as operate;
    pub use lockstep_hypervisor::units;

    pub use crate::cli::args::{health as health_args, pair, publish as publish_args, secrets};

    pub mod machine_args {
        pub use crate::cli::args::launch::TimeArgs;
        pub use crate::cli::args::own_cluster::volume_arbiter;
        pub use crate::cli::released::machine::{open_disk, plug_in};
        pub use crate::cli::released::options::{MachineArgs, NameServers};
    }

    pub mod solo {
        pub use crate::cli::released::machine::run_copy;
    }

    pub mod cluster {
        pub use lockstep_cluster::health::json::{host_json, vm_json};
        pub use lockstep_cluster::state::reader::{look_through, read, session};
        pub use lockstep_cluster::state::replica_status::{REPLICA_PATIENCE as SIDE_PATIENCE, lag, status_of};

        pub use crate::cli::args::cluster::ClusterArgs;
        pub use crate::cli::tables::cluster::{Room, backups, hosts_table, memory, print_once, runs_on, vms_table};
    }

    pub mod container_args {
        pub use lockstep_cluster::spec::root_files::with_host_files;

        pub use crate::cli::released::options::ContainerArgs;
    }

    pub mod linux_args {
        pub use lockstep_cluster::spec::boot::{LinuxBoot, check_memory};
        pub use lockstep_cluster::spec::root_files::warn_of_data_in_memory_for;

        pub use crate::cli::released::options::LinuxArgs;
    }

    pub mod http {
        pub use crate::cli::args::http::HttpArgs;
        #[cfg(feature = "http")]
        pub use crate::web::{Metrics, Report, Reporter, Source, finish};

        #[cfg(not(feature = "http"))]
        pub fn finish() {}
    }

    pub mod protection {
        pub use lockstep_cluster::spec::protection::{Quorum, check, default_quorum};

        pub use crate::cli::args::protection::{ReleaseArgs, method};
    }

    pub mod pull {
        pub use lockstep_hypervisor::output::progress_bar as bar;

        pub use crate::cli::args::pull::{IMAGE, Policy, get};
        pub use crate::cli::released::options::PullArgs;
    }

    pub mod remote {
        pub use lockstep_cluster::state::consoles::Consoles;

        pub use crate::cli::args::hosts::{Hosts, LookupArgs, address};
    }

    pub mod table {
        pub use crate::cli::tables::Table;
    }

    pub mod volume_args {
        pub use lockstep_cluster::spec::mounts::{HostFiles, Mount, Mounts, NamedVolume, check_name};

        pub fn checked(text: &str) -> Result<String, String> {
            text.parse::<Mount>().map(|_| text.into())
        }

        pub fn merge(values: &mut Vec<String>, given: &[String]) {
            lockstep_cluster::spec::mounts::merge(values, given);
        }
    }
}
