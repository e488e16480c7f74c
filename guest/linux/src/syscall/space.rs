//! System calls that describe file systems.

use linux_raw_sys::general::{TMPFS_MAGIC, statfs};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL};
use crate::fs::{Dentry, Node, Space, system};
use crate::memory::frames::{self, PAGE};
use crate::memory::user;
use crate::paths::walk::MOST_NAME;
use crate::paths::{self, HERE};
use crate::process::descriptors::Files;

fn space(node: &dyn Node) -> Answer<Space> {
    let (free, total) = frames::usage();
    let in_memory =
        Space { magic: TMPFS_MAGIC.into(), block_bytes: PAGE, blocks: [total, free, free], files: [total, free] };
    Ok(node.space()?.unwrap_or(in_memory))
}

fn put_statfs(at: u64, file: &Dentry) -> Answer {
    /// `ST_RDONLY`; `ST_VALID` and `ST_NOATIME`.
    const READ_ONLY: i64 = 1;
    const ALWAYS: i64 = 0x20 | 0x400;
    let space = space(&*file.node)?;
    // SAFETY: integers only.
    let mut s: statfs = unsafe { core::mem::zeroed() };
    (s.f_type, s.f_namelen) = (space.magic, MOST_NAME as _);
    (s.f_bsize, s.f_frsize) = (space.block_bytes as _, space.block_bytes as _);
    [s.f_blocks, s.f_bfree, s.f_bavail] = space.blocks.map(|count| count as _);
    [s.f_files, s.f_ffree] = space.files.map(|count| count as _);
    s.f_fsid.val[0] = file.node.attributes().system as _;
    s.f_flags = ALWAYS | if file.is_read_only() { READ_ONLY } else { 0 };
    user::put(at, s).map(|()| 0)
}

pub fn statfs(r: &mut Registers) -> Answer {
    put_statfs(r.rsi, &*paths::at(HERE, r.rdi, 0)?)
}

pub fn fstatfs(r: &mut Registers) -> Answer {
    put_statfs(r.rsi, &Files::get_any(r.rdi)?.place())
}

/// The free blocks and files of the file system with this number.
pub fn ustat(r: &mut Registers) -> Answer {
    let top = paths::root().ancestors().last().ok_or(EINVAL)?;
    let space = space(&*top.file_system((r.rdi as u32).into()).ok_or(EINVAL)?.node)?;
    user::put(r.rsi, [space.blocks[1].min(i32::MAX as u64), space.files[1], 0, 0]).map(|()| 0)
}

/// Lists the types of file systems: the index of a name, the name of an index, or their number.
pub fn sysfs(r: &mut Registers) -> Answer {
    let [option, argument, buffer, ..] = r.arguments();
    match option as u32 {
        1 => {
            let name = user::path(argument)?;
            system::KINDS.iter().position(|kind| kind.as_bytes() == name).map(|index| index as u64).ok_or(EINVAL)
        }
        2 => {
            let name = [system::KINDS.get(argument as u32 as usize).ok_or(EINVAL)?.as_bytes(), b"\0"].concat();
            user::put_bytes(buffer, name.len(), &name).map(|_| 0)
        }
        3 => Ok(system::KINDS.len() as u64),
        _ => Err(EINVAL),
    }
}
