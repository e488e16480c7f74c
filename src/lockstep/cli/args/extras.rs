//! More options of a Linux program. They are no part of `LinuxArgs`, because another field there would break the
//! programs that construct it.

use std::collections::BTreeSet;

use lockstep_cluster::spec::mounts::{Directory, FileAccess};
use lockstep_cluster::spec::program::Program;

/// More options of a Linux program.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ExtraArgs {
    /// Give the program an empty directory in memory here, even inside a volume; may be given several times
    #[arg(long, value_name = "DIR")]
    tmpfs: Vec<Directory>,
    /// Show the program the real addresses of the clients of its published TCP ports, not 198.19.x.y
    ///
    /// A client on the loopback of the computer that accepts it, as with `lockstep forward`, keeps such an address.
    #[arg(long)]
    client_addresses: bool,
    /// The owner and the mode of a file of --volume. This is how agents start a service of Compose.
    #[arg(long, hide = true)]
    file_access: Vec<FileAccess>,
    /// The name of that service.
    #[arg(long, hide = true)]
    compose_service: Option<String>,
}

impl ExtraArgs {
    /// The program with these settings.
    pub fn added_to(&self, mut program: Program) -> Program {
        let ExtraArgs { tmpfs, client_addresses, file_access, compose_service } = self.clone();
        program.tmpfs = BTreeSet::from_iter(tmpfs).into_iter().collect();
        program.sees_clients = client_addresses;
        (program.file_access, program.service) = (file_access, compose_service);
        program
    }
}
