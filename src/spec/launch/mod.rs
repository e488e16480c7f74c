//! A [`Launch`] is all that a host needs to boot a VM: its program, card, disk and protection.
//!
//! ```text
//! run, record, primary ──────────────────────────────────────────────► Launch ► check ► boot
//! protect, update ► Amendment ─┬► Launch ► check ► record ► Handover ──┘
//! Compose ─────────────────────┘
//! ```
//!
//! `boot` is in the crate `lockstep`, which has the built-in guests.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `encoding` | the encoding of a launch on its way to a replica |
//! | `protection` | the settings of its pair |
//! | `network` | which card the options for networks and ports imply |
//! | `address` | gives a guest its own address on this host |
//! | `check` | which settings go together |
//! | `record` | takes a launch from a [`VmSpec`], and puts it back |
//! | `handover` | what an agent tells a replica |
//! | `amendment` | the changes of `protect` and `update` |

mod address;
mod amendment;
mod check;
mod encoding;
mod handover;
mod network;
mod protection;
mod record;

use std::path::{Path, PathBuf};

use lockstep_hypervisor::net::spec::NetSpec;
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_machine::machine::cpu::Cpu;
use serde::{Deserialize, Serialize};

pub use self::amendment::{Amendment, KeepChange, Unset};
pub use self::check::BootedBy;
pub use self::handover::{Handover, Start};
pub use self::network::{Network, NetworkChoice};
pub use self::protection::Protection;
use crate::boot::{DEFAULT_MIB, MAX_HOST_NAME, is_in_host_name};
use crate::card::Card;
use crate::disk::Disk;
use crate::options::Options;
use crate::{VmSpec, as_text};

/// How a VM boots.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Launch {
    /// The kind of guest, and where its files are.
    pub guest: GuestKind,
    /// The settings of its program, of the VM and of its pair.
    #[serde(rename = "program", with = "encoding::options")]
    pub options: Options,
    /// A Linux program and its arguments, or those of its entry point. For other guests, the kernel's command line.
    pub arguments: Vec<String>,
    /// The guest's instruction sets.
    pub processor: Processor,
    /// The VM's memory, in MiB.
    pub memory_mib: u64,
    /// The VM's disk, which may consist of the program's named volumes.
    pub disk: Option<Disk>,
    /// The VM's network card.
    pub card: Option<Card>,
    /// The ports of the host that lead to it.
    #[serde(with = "as_text::list")]
    pub ports: Vec<Ports>,
    /// `None`: it runs alone, or a standby gets this from its primary.
    pub protection: Option<Protection>,
}

/// What boots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestKind {
    /// An application of the built-in image.
    Application(String),
    /// An ELF image with a PVH entry point.
    Elf(PathBuf),
    /// A Linux program.
    Linux {
        /// The guest's files.
        root: Root,
        /// An ELF image in place of lockstep's own kernel.
        kernel: Option<PathBuf>,
    },
    /// The stock kernel that its program names.
    Stock {
        /// The root image that has the kernel and its initrd. `None`: this host has them.
        root: Option<PathBuf>,
    },
    /// Nothing: it was booted by hand, or goes on from a snapshot, a log or its primary.
    Booted {
        /// The root image of its program, if that is named.
        root: Option<PathBuf>,
    },
}

/// The files of a Linux program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Root {
    /// This root image.
    File(PathBuf),
    /// The container image of this name. Each agent has its root image at another path.
    Container(String),
    /// The files of this host that the program needs, and these.
    ThisHost(Vec<PathBuf>),
}

/// The instruction sets of a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Processor {
    /// All that its hosts have.
    Offered,
    /// The given instruction sets.
    Given(#[serde(with = "as_text::one")] Cpu),
    /// The instruction sets of release 0.2, on that release's machine.
    Previous,
}

impl GuestKind {
    /// Whether the guest is a Linux program or a stock kernel.
    pub(crate) fn is_linux(&self) -> bool {
        matches!(self, GuestKind::Linux { .. } | GuestKind::Stock { .. })
    }

    /// Whether the guest is a stock kernel.
    pub fn is_stock(&self) -> bool {
        matches!(self, GuestKind::Stock { .. })
    }

    /// The path of its root image, if that is known.
    pub fn root_image(&self) -> Option<&Path> {
        match self {
            GuestKind::Linux { root: Root::File(path), .. } => Some(path),
            GuestKind::Stock { root } | GuestKind::Booted { root } => root.as_deref(),
            GuestKind::Application(_) | GuestKind::Elf(_) | GuestKind::Linux { .. } => None,
        }
    }

    fn default_mib(&self) -> u64 {
        if self.is_linux() { DEFAULT_MIB } else { VmSpec::default().memory_mib }
    }
}

/// The host name that a container gets from its VM.
pub fn host_name_of(vm: &str) -> String {
    vm.chars().take(MAX_HOST_NAME).map(|letter| if is_in_host_name(letter) { letter } else { '-' }).collect()
}

impl Launch {
    /// The launch of a guest without settings, devices and protection.
    pub fn new(guest: GuestKind) -> Self {
        let (options, arguments, disk, card, ports, protection) = Default::default();
        let (processor, memory_mib) = (Processor::Offered, guest.default_mib());
        Launch { guest, options, arguments, processor, memory_mib, disk, card, ports, protection }
    }

    /// Gives a container the name of its VM, unless it has one. A record never has that name.
    pub fn name_after(&mut self, vm: &str) {
        if self.options.program.is_container && self.options.program.hostname.is_none() {
            self.options.program.hostname = Some(host_name_of(vm));
        }
    }

    /// See [`Card::net`].
    pub fn net(&self) -> anyhow::Result<Option<NetSpec>> {
        self.card.as_ref().map(Card::net).transpose()
    }
}
