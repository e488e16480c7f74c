//! Checks the features of a file system, and suggests a remedy for those that are not supported.

use crate::error::{Error, Result};

pub(crate) mod compatible {
    pub(crate) const HAS_JOURNAL: u32 = 0x4;
    pub(crate) const EXT_ATTR: u32 = 0x8;
    pub(crate) const DIR_INDEX: u32 = 0x20;
    pub(crate) const SPARSE_SUPER2: u32 = 0x200;
}

pub(crate) mod incompatible {
    pub(crate) const FILETYPE: u32 = 0x2;
    /// The journal has blocks that were not written to their final locations yet.
    pub(crate) const RECOVER: u32 = 0x4;
    /// Each block of descriptors is among the groups that it describes.
    pub(crate) const META_BG: u32 = 0x10;
    pub(crate) const EXTENTS: u32 = 0x40;
    pub(crate) const WIDE: u32 = 0x80;
    pub(crate) const FLEX_BG: u32 = 0x200;
    pub(crate) const CSUM_SEED: u32 = 0x2000;
    pub(crate) const KNOWN: u32 = FILETYPE | RECOVER | META_BG | EXTENTS | WIDE | FLEX_BG | CSUM_SEED;
}

pub(crate) mod read_only_compatible {
    pub(crate) const SPARSE_SUPER: u32 = 0x1;
    pub(crate) const LARGE_FILE: u32 = 0x2;
    pub(crate) const HUGE_FILE: u32 = 0x8;
    pub(crate) const GDT_CSUM: u32 = 0x10;
    pub(crate) const DIR_NLINK: u32 = 0x20;
    pub(crate) const EXTRA_ISIZE: u32 = 0x40;
    pub(crate) const METADATA_CSUM: u32 = 0x400;
    pub(crate) const KNOWN: u32 =
        SPARSE_SUPER | LARGE_FILE | HUGE_FILE | GDT_CSUM | DIR_NLINK | EXTRA_ISIZE | METADATA_CSUM;
}

const REMAKE: &str = "make the file system with `mke2fs -t ext4` and its defaults";

/// Features that prevent every mount.
const INCOMPATIBLE: [(u32, &str, &str); 11] = [
    (0x1, "compression", REMAKE),
    (0x8, "journal_dev", "this is a journal without its file system; use a volume that holds both"),
    (0x100, "mmp", "`tune2fs -O ^mmp` turns it off"),
    (0x400, "ea_inode", "make it with `mke2fs -t ext4 -O ^ea_inode`"),
    (0x1000, "dirdata", REMAKE),
    (0x4000, "large_dir", "make it with `mke2fs -t ext4 -O ^large_dir`"),
    (0x8000, "inline_data", "make it with `mke2fs -t ext4 -O ^inline_data`"),
    (0x10000, "encrypt", "make it with `mke2fs -t ext4 -O ^encrypt`"),
    (0x20000, "casefold", "make it with `mke2fs -t ext4 -O ^casefold`"),
    (0x4_0000, "a feature of a newer ext4", REMAKE),
    (0xfff8_0000, "a feature of a newer ext4", REMAKE),
];

/// Features that prevent only a writable mount.
const READ_ONLY_COMPATIBLE: [(u32, &str, &str); 8] = [
    (0x100, "quota", "`tune2fs -O ^quota` turns it off"),
    (0x200, "bigalloc", "make it with `mke2fs -t ext4 -O ^bigalloc`"),
    (0x1000, "read-only", "`tune2fs -O ^read-only` turns it off"),
    (0x2000, "project", "`tune2fs -O ^project` turns it off"),
    (0x4000, "shared_blocks", "`e2fsck -E unshare_blocks` turns it off"),
    (0x8000, "verity", "make it with `mke2fs -t ext4 -O ^verity`"),
    (0x10000, "orphan_file with files that await their removal", "`e2fsck` removes them"),
    (!0, "a feature of a newer ext4", REMAKE),
];

fn refuse(unknown: u32, table: &[(u32, &'static str, &'static str)]) -> Result<()> {
    match table.iter().find(|(bits, ..)| unknown & bits != 0) {
        Some(&(_, feature, remedy)) => Err(Error::Unsupported { feature, remedy }),
        None if unknown != 0 => Err(Error::Unsupported { feature: "an unknown feature", remedy: REMAKE }),
        None => Ok(()),
    }
}

/// Returns an error for a feature that this crate does not support.
pub(crate) fn check(compatible: u32, incompatible: u32, read_only_compatible: u32, read_only: bool) -> Result<()> {
    refuse(incompatible & !incompatible::KNOWN, &INCOMPATIBLE)?;
    if incompatible & incompatible::FILETYPE == 0 {
        return Err(Error::Unsupported { feature: "directories without file types", remedy: REMAKE });
    }
    if read_only {
        return Ok(());
    }
    refuse(read_only_compatible & !read_only_compatible::KNOWN, &READ_ONLY_COMPATIBLE)?;
    if compatible & compatible::HAS_JOURNAL == 0 {
        return Err(Error::Unsupported {
            feature: "no journal",
            remedy: "`tune2fs -j` adds one; `mke2fs -t ext4` makes one on volumes of 8 MiB and more",
        });
    }
    if incompatible & incompatible::EXTENTS == 0 {
        return Err(Error::Unsupported { feature: "no extents", remedy: "`tune2fs -O extent` turns them on" });
    }
    Ok(())
}
