//! More options of a Linux guest. They are no part of `LinuxArgs`, because another field there would break the programs
//! that construct it.

use std::collections::BTreeSet;

use lockstep_cluster::spec::mounts::{Directory, FileAccess};
use lockstep_cluster::spec::program::Program;
use lockstep_machine::stock::MAX_CPUS;

use super::pull::IMAGE;

/// More options of a Linux guest.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ExtraArgs {
    /// Boot this stock Linux kernel, a bzImage or an ELF image. The words after `--` are its command line
    ///
    /// It needs VT-x or AMD-V. It cannot be replayed, so checkpoints protect it, and `record`, `exec` and `cp` are not
    /// for it. Its console is ttyS0, its --disk is /dev/vda, and with `--net user` it gets its address by DHCP.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["guest", "add", IMAGE])]
    pub(in crate::cli) kernel: Option<String>,
    /// The initrd of --kernel
    #[arg(long, value_name = "FILE")]
    pub(in crate::cli) initrd: Option<String>,
    /// The number of processors for --kernel; by default 1
    #[arg(long, value_name = "N", value_parser = cpus)]
    cpus: Option<u8>,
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

fn cpus(text: &str) -> Result<u8, String> {
    let cpus = text.parse().ok().filter(|cpus| (1..=MAX_CPUS).contains(cpus));
    cpus.ok_or_else(|| format!("a stock kernel (--kernel) can have 1 to {MAX_CPUS}; any other guest has one processor"))
}

impl ExtraArgs {
    /// The program with these settings.
    pub fn added_to(&self, mut program: Program) -> Program {
        let ExtraArgs { kernel, initrd, cpus, tmpfs, client_addresses, file_access, compose_service } = self.clone();
        program.tmpfs = BTreeSet::from_iter(tmpfs).into_iter().collect();
        (program.kernel, program.initrd, program.cpus) = (kernel, initrd, cpus);
        program.sees_clients = client_addresses;
        (program.file_access, program.service) = (file_access, compose_service);
        program
    }
}
