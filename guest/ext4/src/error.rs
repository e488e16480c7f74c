//! Errors, and their numbers for Linux programs.

use crate::DeviceError;

/// Why an operation has failed. A failed operation has changed nothing, unless its documentation says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The name or inode does not exist.
    #[error("no such file or directory")]
    NotFound,
    /// The extended attribute does not exist.
    #[error("no such attribute")]
    NoAttribute,
    /// The name already exists.
    #[error("the file exists")]
    Exists,
    /// The operation needs a directory.
    #[error("not a directory")]
    NotDirectory,
    /// The operation does not allow a directory.
    #[error("is a directory")]
    IsDirectory,
    /// The directory has entries.
    #[error("the directory is not empty")]
    NotEmpty,
    /// There is no free block or inode, or the storage behind the device is full.
    #[error("no space left on the volume")]
    NoSpace,
    /// A name has more than 255 bytes, or a symbolic link's target does not fit into a block.
    #[error("the name is too long")]
    NameTooLong,
    /// The inode cannot have more names.
    #[error("too many links")]
    TooManyLinks,
    /// The offset is beyond the maximum file size.
    #[error("the file would be too large")]
    FileTooLarge,
    /// The request is invalid, such as a name with a slash, or moving a directory into itself.
    #[error("invalid argument")]
    Invalid,
    /// The file system is mounted read-only.
    #[error("the file system is mounted read-only")]
    ReadOnly,
    /// A write has failed earlier. Everything that was committed before is safe, and available after a new mount.
    #[error("a write to the volume failed earlier: no more changes until the next mount")]
    Stopped,
    /// The device failed.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// There is no ext4 file system on the device.
    #[error("no ext4 file system here: `mke2fs -t ext4` makes one")]
    NotExt4,
    /// The file system uses a feature that this crate does not support.
    #[error("the file system uses {feature}, which is not supported: {remedy}")]
    Unsupported {
        /// The feature's name for `mke2fs -O` and `dumpe2fs`.
        feature: &'static str,
        /// What the user can do.
        remedy: &'static str,
    },
    /// The file system is damaged.
    #[error("the file system is damaged ({what} {number}): `e2fsck -f` repairs it")]
    Corrupt {
        /// The damaged structure.
        what: &'static str,
        /// The number of the block, inode or group.
        number: u64,
    },
}

impl Error {
    /// The error number of Linux, positive.
    pub fn errno(&self) -> i32 {
        match self {
            Self::NotFound => 2,
            Self::Device(_) => 5,
            Self::Exists => 17,
            Self::NotDirectory => 20,
            Self::IsDirectory => 21,
            Self::Invalid | Self::NotExt4 => 22,
            Self::FileTooLarge => 27,
            Self::NoSpace => 28,
            Self::ReadOnly | Self::Stopped => 30,
            Self::TooManyLinks => 31,
            Self::NameTooLong => 36,
            Self::NotEmpty => 39,
            Self::NoAttribute => 61,
            Self::Unsupported { .. } => 95,
            Self::Corrupt { .. } => 117,
        }
    }
}

/// The result of this crate's operations.
pub type Result<T> = core::result::Result<T, Error>;

pub(crate) fn corrupt<T>(what: &'static str, number: u64) -> Result<T> {
    Err(Error::Corrupt { what, number })
}
