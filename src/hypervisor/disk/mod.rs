//! The host's part of the virtual disk: opens images and carries out the guest's requests on them.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`spec`] | parses the `--disk` option |
//! | [`port`] | connects the vCPU thread, the disk threads and the replication protocol |
//! | [`queue`] | decides which request may begin, and which waits for what (pure data) |
//! | `references` | decides which reads are logged by reference (pure data) |
//! | `engine` | runs the threads that carry out requests |
//! | `prefix` | finds out which early writes an image has already |
//! | [`image`] | builds whole requests from single system calls |
//! | [`medium`] | makes the system calls on files and block devices |
//! | [`open`] | opens and locks the image that the option names |
//! | `joined` | joins several images into one disk |
//! | `volumes` | gives each named volume a slot of one disk, in which it can grow |
//! | `growth` | decides when a named volume grows by itself |
//! | `qcow2` | reads and writes qcow2 images |
//! | `nbd` | uses an export of an NBD server as an image |
//! | `chain` | uses a volume of storage nodes as an image |
//! | `missing` | stands in for the hidden volume in a copy of a VM |
//! | [`copy`] | tracks which parts of an image a new backup lacks |
//! | [`metadata`] | reads and writes the image metadata: VM, generation, role, clean or not |
//! | [`fence`] | allows only the host that went live last to change a shared image |
//! | [`lock`] | locks an image against other VMs and processes |
//! | [`faults`] | injects faults |

mod chain;
pub mod copy;
mod engine;
pub mod faults;
pub mod fence;
mod growth;
pub mod image;
mod joined;
pub mod lock;
pub mod medium;
pub mod metadata;
mod missing;
mod nbd;
pub mod open;
pub mod port;
mod prefix;
mod qcow2;
pub mod queue;
pub(crate) mod references;
pub mod spec;
mod volumes;

use std::path::PathBuf;

/// Errors of a disk.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The image cannot be opened, read or written.
    #[error("cannot {what} the disk image {}", path.display())]
    Image {
        /// What was tried.
        what: &'static str,
        /// The image.
        path: PathBuf,
        /// Why it failed.
        #[source]
        source: std::io::Error,
    },
    /// The export of an NBD server cannot be used.
    #[error("cannot use the disk {}", path.display())]
    Export {
        /// Its address, as it was given.
        path: PathBuf,
        /// Why not.
        #[source]
        source: lockstep_store::nbd::remote::ExportError,
    },
    /// The image's file system does not support O_DIRECT.
    #[error(
        "the disk image {} does not support direct I/O (O_DIRECT), so another host could read old data: use storage \
             that supports it, or add cache=writeback if both hosts of the pair are one machine",
        path.display()
    )]
    NoDirect {
        /// The image.
        path: PathBuf,
    },
    /// The image's length is 0 or not a multiple of the block size.
    #[error("the disk image {} is {size} bytes long; the size must be a multiple of {unit}, and not 0", path.display())]
    Size {
        /// The image.
        path: PathBuf,
        /// Its length in bytes.
        size: u64,
        /// What it has to be a multiple of.
        unit: u64,
    },
    /// The image is not raw, and no format was given.
    #[error(
        "the disk image {} looks like {looks_like}: use format=qcow2 if it is one, convert it (qemu-img convert -O \
             raw), or use format=raw if it really is a raw image",
        path.display()
    )]
    Format {
        /// The image.
        path: PathBuf,
        /// What it looks like.
        looks_like: &'static str,
    },
    /// It is not a qcow2 image, or it uses a feature that is not supported.
    #[error("the disk image {} cannot be used as qcow2", path.display())]
    Qcow2 {
        /// The image.
        path: PathBuf,
        /// Why not.
        #[source]
        source: std::io::Error,
    },
    /// Another VM or process has the image open.
    #[error("the disk image {} is in use by another VM or another process of this one", path.display())]
    InUse {
        /// The image.
        path: PathBuf,
    },
    /// Another VM has the volume of storage nodes.
    #[error(
        "the volume `{volume}` is in use by another VM, or by one that has crashed: if that no longer runs, take the \
             volume away from it with `lockstep volume release {volume}`, or add `,force`"
    )]
    VolumeInUse {
        /// Its name.
        volume: String,
    },
    /// A volume of storage nodes, and no arbiter that knows them.
    #[error(
        "{} needs the arbiter that has the list of storage nodes: --arbiter URI or LOCKSTEP_ARBITER",
        path.display()
    )]
    NoArbiter {
        /// The volume.
        path: PathBuf,
    },
    /// The image's metadata cannot be used.
    #[error(transparent)]
    ImageMetadata(#[from] metadata::MetadataError),
    /// The image was a backup's copy.
    #[error(
        "the disk image {} is a standby's copy and may be outdated: start the VM on the host with its own image, and \
             this host as its standby; to use this image anyway, add `,force`",
        path.display()
    )]
    Following {
        /// The image.
        path: PathBuf,
    },
    /// The image is an unfinished copy for a backup.
    #[error(
        "the disk image {} is an incomplete copy: start the VM on the host with its own image, and this host as its \
             standby, which gets a new copy",
        path.display()
    )]
    Copying {
        /// The image.
        path: PathBuf,
    },
    /// The VM has run on another host since.
    #[error(
        "the disk image {} is stale: it is of generation {image}, and the VM continued on another host as generation \
             {vm}. Start the VM there, and this host as its standby; to use this image anyway, add `,force`",
        path.display()
    )]
    Stale {
        /// The image.
        path: PathBuf,
        /// Its generation.
        image: u64,
        /// The VM's.
        vm: u64,
    },
    /// A machine without a partner can no longer change its disk.
    #[error("lost the disk {}: it was taken from this machine, which has not written to it since", path.display())]
    Lost {
        /// The image.
        path: PathBuf,
    },
    /// The backup's image does not match the primary's.
    #[error("the disk image {} is not the primary's disk: {why}", path.display())]
    Mismatch {
        /// The image.
        path: PathBuf,
        /// The difference.
        why: Mismatch,
    },
    /// The backup's image does not have the primary's contents.
    #[error("the disk image {} is not a copy of the primary's disk", path.display())]
    NotACopy {
        /// The image.
        path: PathBuf,
    },
    /// A change failed on the backup's image that succeeded on the primary's.
    #[error(
        "a write failed on the disk image {} that succeeded on the primary's; it is no longer a copy",
        path.display()
    )]
    Broken {
        /// The image.
        path: PathBuf,
    },
    /// The backup gets no answer for the reads that its log has by reference.
    #[error("the storage nodes of {} do not answer this host's reads", path.display())]
    Silent {
        /// The volume.
        path: PathBuf,
    },
    /// A piece of a copy lies outside of the image.
    #[error("a part of a disk copy ({length} bytes at {at}) is outside of the disk image {}", path.display())]
    Piece {
        /// The image.
        path: PathBuf,
        /// Where it begins.
        at: u64,
        /// Its length.
        length: u32,
    },
    /// The image cannot receive a copy: it is shared or read-only.
    #[error("the disk image {} cannot receive a copy: it must be writable, with mode=separate", path.display())]
    NotSeparate {
        /// The image.
        path: PathBuf,
    },
}

/// How a backup's disk differs from its primary's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The size.
    #[error("it has {own} sectors, and the primary's {primary}")]
    Size {
        /// Sectors of this host's image.
        own: u64,
        /// Sectors of the primary's image.
        primary: u64,
    },
    /// It is a different image.
    #[error("it is a different image (with mode=shared, both hosts must name the same one)")]
    Other,
    /// One is read-only, the other is not.
    #[error("one of the two is read-only (`ro`), the other is not")]
    ReadOnly,
}
