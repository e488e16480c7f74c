//! A stock kernel with its initrd and command line, and their place in a [`Boot`].
//!
//! The boot's image is a [`Header`], followed by both files only on the host that boots the guest. The machine keeps
//! them in pages that the guest does not have. So a backup gets them with the memory, and can reboot the guest.

use bincode::config::{Configuration, Limit, LittleEndian, Varint, standard};
use bincode::{Decode, Encode};

use super::{StockError, loader};
use crate::machine::memory;

/// The most processors of a guest.
pub const MAX_CPUS: u8 = 64;
/// The most bytes of a kernel and its initrd together.
pub const MAX_FILE_BYTES: u64 = 1 << 30;

const VERSION: u32 = 1;
const CONFIG: Configuration<LittleEndian, Varint, Limit<0x2_0000>> = standard().with_limit();

/// What a stock machine boots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kernel {
    /// A bzImage or an ELF image.
    pub image: Vec<u8>,
    /// Empty: there is none.
    pub initrd: Vec<u8>,
    /// The kernel's command line. That of the boot has only lockstep's own settings, which the guest does not see.
    pub command_line: String,
    /// The number of processors.
    pub cpus: u8,
}

impl Kernel {
    /// A kernel on one processor, without an initrd and a command line.
    pub fn new(image: Vec<u8>) -> Self {
        Kernel { image, initrd: Vec::new(), command_line: String::new(), cpus: 1 }
    }

    /// The [image of a boot](crate::machine::snapshot::Boot::image), if the kernel can be loaded into this much memory.
    pub fn to_boot_image(&self, memory_bytes: u64) -> Result<Vec<u8>, StockError> {
        let Kernel { image, initrd, command_line, cpus } = self;
        let (kernel_bytes, initrd_bytes) = (image.len() as u64, initrd.len() as u64);
        let header =
            Header { version: VERSION, cpus: *cpus, command_line: command_line.clone(), kernel_bytes, initrd_bytes };
        header.check()?;
        memory::check_size(memory_bytes)?;
        loader::check(memory_bytes, (image, initrd), command_line)?;
        let header = bincode::encode_to_vec(header, CONFIG).expect("encoding to memory");
        Ok([&header[..], image, initrd].concat())
    }
}

/// A [`Kernel`] without its files.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Header {
    version: u32,
    pub cpus: u8,
    pub command_line: String,
    pub kernel_bytes: u64,
    initrd_bytes: u64,
}

impl Header {
    /// The header of a boot's image, and the files behind it, if it has them.
    pub fn split(image: &[u8]) -> Result<(Self, &[u8]), StockError> {
        let invalid = || StockError::InvalidBoot;
        let (header, length): (Self, _) = bincode::decode_from_slice(image, CONFIG).map_err(|_| invalid())?;
        header.check()?;
        let files = &image[length..];
        let is_valid = header.version == VERSION && [0, header.file_bytes()].contains(&(files.len() as u64));
        if is_valid { Ok((header, files)) } else { Err(invalid()) }
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.kernel_bytes.saturating_add(self.initrd_bytes)
    }

    fn check(&self) -> Result<(), StockError> {
        if !(1..=MAX_CPUS).contains(&self.cpus) {
            return Err(StockError::Cpus(self.cpus));
        }
        if self.file_bytes() > MAX_FILE_BYTES { Err(StockError::TooLarge) } else { Ok(()) }
    }
}
