//! The areas of an address space.

use alloc::rc::Rc;

use crate::memory::frames::PAGE;
use crate::memory::pages::Pages;
use crate::memory::user;

/// What a program may do with an area.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protection {
    /// Read. The processor also allows it with each of the other two.
    pub read: bool,
    /// Write.
    pub write: bool,
    /// Execute.
    pub execute: bool,
}

impl Protection {
    /// Converts the bits of `mmap`.
    pub fn of(bits: u64) -> Self {
        Protection { read: bits & 1 != 0, write: bits & 2 != 0, execute: bits & 4 != 0 }
    }

    /// No access.
    pub const NONE: Self = Protection { read: false, write: false, execute: false };
    /// Protection of data.
    pub const READ_WRITE: Self = Protection { read: true, write: true, execute: false };
}

/// Where the pages of an area come from at their first access.
#[derive(Clone, Debug)]
pub enum Backing {
    /// Zeros, private to this process.
    Zero,
    /// A file or shared memory, from this page on.
    Pages(Rc<Pages>, u64),
}

/// Whose code an area has. The kernel's own must not be interrupted everywhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The program's, or none.
    Program,
    /// A part of a rewritten file, whose stubs are at this address.
    Rewritten(u64),
    /// The rewriter's stubs.
    Stubs,
    /// The vDSO.
    Vdso,
}

/// The file of an area. It stays in use as long as it is mapped.
pub trait MappedFile {
    /// Its current size in bytes.
    fn size(&self) -> u64;
    /// The numbers of its file system and its inode.
    fn identity(&self) -> (u64, u64);
}

/// The rarer properties of an area.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traits {
    /// It is a stack, which an access below it extends.
    pub grows_down: bool,
    /// Its pages stay in memory (`mlock`).
    pub locked: bool,
    /// It cannot be unmapped, moved or given another protection (`mseal`).
    pub sealed: bool,
    /// A core dump leaves it out (`MADV_DONTDUMP`).
    pub not_dumped: bool,
    /// A child process does not get it (`MADV_DONTFORK`).
    pub not_inherited: bool,
    /// A child process gets zeros (`MADV_WIPEONFORK`).
    pub wiped_in_child: bool,
    /// It is a part of a program or library that could not be rewritten.
    pub not_rewritten: bool,
}

/// A range of addresses with the same properties. The map of areas has its start as key.
#[derive(Clone)]
pub struct Area {
    /// The first address after it.
    pub end: u64,
    /// What the program may do in it.
    pub protection: Protection,
    /// Whether writes go to the backing, where other processes see them.
    pub shared: bool,
    /// Whether `mprotect` may allow writes. It may not for a shared mapping of a file that was opened read-only.
    pub may_write: bool,
    /// Its contents.
    pub backing: Backing,
    /// Whose code it has.
    pub code: Code,
    /// Its other properties.
    pub traits: Traits,
    /// Its name in `/proc/self/maps`.
    pub name: Rc<[u8]>,
    /// The mapped file. Pages after its end are not accessible.
    pub file: Option<Rc<dyn MappedFile>>,
}

impl core::fmt::Debug for Area {
    fn fmt(&self, f: &mut core::fmt::Formatter) -> core::fmt::Result {
        write!(f, "{} up to {:#x}, {:?}", user::text(&self.name), self.end, self.protection)
    }
}

impl Area {
    /// Whether the next area, directly after this one, has the same properties and continues its backing. `start` is
    /// the start of this area.
    pub(super) fn goes_on_in(&self, start: u64, next: &Area) -> bool {
        let same_backing = match (&self.backing, &next.backing) {
            (Backing::Zero, Backing::Zero) => true,
            (Backing::Pages(own, first), Backing::Pages(other, behind)) => {
                Rc::ptr_eq(own, other) && first + (self.end - start) / PAGE == *behind
            }
            _ => false,
        };
        let kind = |area: &Area| (area.protection, area.shared, area.may_write, area.code, area.traits);
        same_backing && kind(self) == kind(next) && self.name == next.name
    }

    /// Its part from `offset` bytes on.
    pub(super) fn tail(&self, offset: u64) -> Area {
        let mut tail = self.clone();
        if let Backing::Pages(_, first) = &mut tail.backing {
            *first += offset / PAGE;
        }
        tail
    }

    /// Whether it is private memory without a file.
    pub fn is_anonymous(&self) -> bool {
        matches!(self.backing, Backing::Zero)
    }

    /// Whether `RLIMIT_DATA` counts it.
    pub fn is_data(&self) -> bool {
        self.protection.write && !self.shared && !self.traits.grows_down
    }

    /// The offset of its first byte in its file.
    pub fn file_offset(&self) -> u64 {
        match self.backing {
            Backing::Pages(_, first) => first * PAGE,
            Backing::Zero => 0,
        }
    }
}
