//! What a log can start from: the boot of a guest, or the state of a machine that has run.
//!
//! The boot has the image and configuration, and is sufficient to run the guest on any host with the same kind of CPU.

use bincode::{Decode, Encode};
use lockstep_image::roots::RootId;

use super::vcpu_state::VcpuState;
use crate::machine::devices::{DeviceStateError, DevicesState};

/// Everything that determines how a guest boots. It is part of every log, and the primary sends it to the backup.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Boot {
    /// The VM's name.
    pub name: String,
    /// Guest memory in bytes, a multiple of 2 MiB.
    pub memory_bytes: u64,
    /// The kernel command line, passed by PVH.
    pub command_line: String,
    /// The wall clock at boot, in nanoseconds since 1970 UTC.
    pub boot_time_ns: u64,
    /// The network card, if there is one.
    pub net: Option<NicConfig>,
    /// The disk, if there is one.
    pub disk: Option<DiskConfig>,
    /// The root image, if there is one. The boot does not contain its bytes: every host has the file.
    pub root: Option<RootImageId>,
    /// The CPUID leaves the guest sees.
    pub cpuid: Vec<CpuidLeaf>,
    /// The guest's ELF image, or what describes a stock kernel.
    pub image: Vec<u8>,
}

/// Which root image a machine has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct RootImageId {
    /// Its size in bytes, a multiple of 4096.
    pub bytes: u64,
    /// XXH3 (128 bits) of its contents.
    pub digest: u128,
}

impl From<RootId> for RootImageId {
    fn from(RootId { bytes, digest }: RootId) -> Self {
        RootImageId { bytes, digest }
    }
}

impl From<RootImageId> for RootId {
    fn from(RootImageId { bytes, digest }: RootImageId) -> Self {
        RootId { bytes, digest }
    }
}

/// The configuration of the network card.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NicConfig {
    /// Its Ethernet address.
    pub mac: [u8; 6],
    /// The longest IP packet of its link, in bytes.
    pub mtu: u16,
    /// Whether it offers checksum and segmentation offloads.
    pub offloads: bool,
}

/// The configuration of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DiskConfig {
    /// Its size in sectors of 512 bytes.
    pub sectors: u64,
    /// Whether it cannot be written.
    pub read_only: bool,
    /// The disk's name (`VIRTIO_BLK_T_GET_ID`), padded with zeros.
    pub serial: [u8; 20],
    /// Random number that identifies the disk's contents; all images of them have it.
    pub identity: u128,
}

impl DiskConfig {
    /// The identity of a disk that has nothing but the [hidden volume](lockstep_abi::layers).
    pub const ONLY_LAYERS: u128 = 1;
}

impl Boot {
    /// Whether a state of the guest is of no use without its disk as it was then.
    pub fn needs_disk(&self) -> bool {
        self.disk.is_some_and(|disk| disk.identity != DiskConfig::ONLY_LAYERS)
    }
}

/// Version of [`MachineState`].
pub const STATE_VERSION: u32 = 1;

/// The state of a machine at an execution point, without its memory. Together with the memory and the boot, it is
/// sufficient to continue the machine on any host with the same kind of CPU.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MachineState {
    /// [`STATE_VERSION`].
    pub version: u32,
    /// Guest-caused exits before it.
    pub exits: u64,
    /// Safepoints before it.
    pub polls: u64,
    /// The guest waits in `hlt`.
    pub halted: bool,
    /// The guest waits at the waiting port.
    pub waiting: bool,
    /// The operator has paused the machine.
    pub paused: bool,
    /// The guest's safepoint page, if it has set one.
    pub safepoints: Option<SafepointState>,
    /// The processor.
    pub vcpu: VcpuState,
    /// The devices.
    pub devices: DevicesState,
}

impl MachineState {
    /// The state of a stock machine, which that machine has encoded itself.
    pub(crate) fn of_stock_machine(bytes: Vec<u8>, paused: bool) -> Self {
        let (exits, polls, halted, waiting, safepoints, vcpu) = Default::default();
        let devices = DevicesState::with_stock_machine(bytes);
        MachineState { version: STATE_VERSION, exits, polls, halted, waiting, paused, safepoints, vcpu, devices }
    }
}

/// A guest's safepoint page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SafepointState {
    /// Its guest-physical address.
    pub page: u64,
    /// The count in it.
    pub count: u64,
}

/// A state that is not valid, or does not belong to this boot.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// Written by another version.
    #[error("the machine's state has version {0}, not {STATE_VERSION}")]
    Version(u32),
    /// More exits than any guest can make.
    #[error("the machine's state has an invalid count of exits: {0}")]
    Exits(u64),
    /// The safepoint page does not lie in memory.
    #[error("the guest's safepoint page has the invalid address {0:#x}")]
    SafepointPage(u64),
    /// The time record does not lie in memory.
    #[error("the guest's time record is outside of its memory")]
    TimeRecord,
    /// The devices.
    #[error(transparent)]
    Device(#[from] DeviceStateError),
}

/// One CPUID leaf of the guest's processor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CpuidLeaf {
    /// `eax` on input.
    pub leaf: u32,
    /// `ecx` on input; `None` where the leaf has no subleaves.
    pub subleaf: Option<u32>,
    /// `eax`, `ebx`, `ecx`, `edx` on output.
    pub registers: [u32; 4],
}
