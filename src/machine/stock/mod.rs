//! The stock machine: what a distribution's Linux kernel expects, with several processors.
//!
//! It has KVM's interrupt controllers and the host's clocks, so it cannot be replayed, and only checkpoints protect it.
//! With the [deterministic machine](crate::machine) it shares the memory, the disk, the network card, the serial port
//! and the [interface](crate::machine::interface) to its host.
//!
//! | module | what it does |
//! | --- | --- |
//! | `kernel` | the kernel, its initrd and its command line, and their place in a [`Boot`] |
//! | `layout` | addresses, ports and interrupts |
//! | `cpuid`, `acpi` | describe the processors and the devices to the guest |
//! | `loader` | loads the kernel, by Linux's 64-bit boot protocol |
//! | `panic` | tells a panic of the kernel from a reboot |
//! | `devices` | the devices, and the address decoding in front of them |
//! | `vcpu`, `state` | a processor's state; that of the whole machine |
//! | `vcpus` | the threads that run the processors |
//! | `run` | the thread that connects the machine with its host |
#![allow(clippy::disallowed_methods, reason = "this machine is never replayed")]

mod acpi;
mod cpuid;
mod devices;
mod kernel;
mod layout;
mod loader;
pub mod panic;
mod run;
mod state;
mod vcpu;
mod vcpus;

use lockstep_abi::cpu::host;

pub use self::cpuid::template;
pub use self::kernel::{Kernel, MAX_CPUS, MAX_FILE_BYTES};
pub use self::run::StockMachine;
use crate::machine::devices::DeviceStateError;
use crate::machine::memory::MemoryError;
use crate::machine::snapshot::Boot;
use crate::machine::vcpu::{KvmError, host_cpuid};
use crate::machine::{Backend, processors};

/// Why a stock machine cannot be made, or cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum StockError {
    /// This host's back end has no hardware virtualisation.
    #[error("{}, and a stock kernel (--kernel) needs VT-x or AMD-V", without_hardware())]
    NeedsHardware,
    /// Something needs the deterministic machine.
    #[error("the guest runs a stock kernel (--kernel), which cannot be replayed")]
    NoReplay,
    /// The kernel's file has no known format.
    #[error("it is neither a bzImage nor an ELF image of Linux for x86-64")]
    Format,
    /// The kernel's file is shorter than its header says.
    #[error("the kernel's file is cut off")]
    CutOff,
    /// The kernel and the initrd do not fit.
    #[error("the kernel and its initrd need at least {0} MiB of memory (--memory)")]
    TooLittleMemory(u64),
    /// Their files are too large.
    #[error("the kernel and its initrd are larger than {} MiB together", MAX_FILE_BYTES >> 20)]
    TooLarge,
    /// The kernel would not see all of its command line.
    #[error("the kernel's command line is {length} bytes long, and this kernel takes at most {most}")]
    CommandLine {
        /// Its length.
        length: usize,
        /// The kernel's limit.
        most: usize,
    },
    /// The number of processors is out of range.
    #[error("a guest can have 1 to {MAX_CPUS} processors (--cpus), not {0}")]
    Cpus(u8),
    /// A boot from another host cannot be decoded.
    #[error("the guest's boot is not valid, or of a later release")]
    InvalidBoot,
    /// A state from another host cannot be decoded.
    #[error("the guest's state is not valid, or of a later release")]
    InvalidState,
    /// A bug of ours.
    #[error("the thread of a processor has panicked")]
    Panicked,
    /// The devices' state.
    #[error(transparent)]
    Devices(#[from] DeviceStateError),
    /// The memory.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// KVM.
    #[error(transparent)]
    Kvm(#[from] KvmError),
}

/// Why this host has no hardware virtualisation.
fn without_hardware() -> &'static str {
    match Backend::current() {
        Backend::Kvm => "this host's KVM has no hardware virtualisation (PVM)",
        Backend::Process => "this host runs guests on the back end `process`, not on KVM",
    }
}

/// Whether this is the boot of a stock kernel.
pub fn is_stock(boot: &Boot) -> bool {
    cpuid::is_stock(&boot.cpuid)
}

/// Checks that this host can run a stock kernel. PVM emulates ring 0, and knows too few instructions for Linux.
pub fn check_host() -> Result<(), StockError> {
    host_cpuid()?;
    if processors::host_kind() & host::SOFTWARE == 0 { Ok(()) } else { Err(StockError::NeedsHardware) }
}
