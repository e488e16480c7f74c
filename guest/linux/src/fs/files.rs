//! Open files: their interface, regular files and directories.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{O_APPEND, O_NONBLOCK, O_RDONLY, O_RDWR, O_WRONLY, POLLIN, POLLOUT};

use crate::clock;
use crate::errno::{ABSENT, Answer, EAGAIN, EBADF, EFBIG, EINVAL, EISDIR, ENOENT, ENOTTY, not_restarted};
use crate::fs::{Attributes, Dentry, Entry, Node, TYPE, locks, mode};
use crate::memory::pages::Pages;
use crate::sched::{self, WaitQueue};

/// The flags that specify whether a file may be read or written.
const ACCESS: u32 = O_RDONLY | O_WRONLY | O_RDWR;

/// The object of a descriptor. No method waits, except `prepare`: an operation that is not possible yet fails with
/// EAGAIN, and the queue is woken when it may succeed.
pub trait File {
    /// For system calls that work on one kind of file.
    fn as_any(&self) -> &dyn Any;
    /// Reads. Returns 0 at the end. Files without positions ignore `at`.
    fn read(&self, _at: u64, _to: &mut [u8]) -> Answer<usize> {
        Err(EINVAL)
    }
    /// Writes some of the bytes, and returns how many.
    fn write(&self, _at: u64, _from: &[u8]) -> Answer<usize> {
        Err(EINVAL)
    }
    /// Prepares a read or write of these bytes that has failed with [`ABSENT`]. Waits for the disk.
    fn prepare(&self, _at: u64, _bytes: usize, _write: bool) -> Answer<()> {
        Ok(())
    }
    /// What is possible now, as bits of `poll`.
    fn ready(&self) -> u32 {
        POLLIN | POLLOUT
    }
    /// Woken when [`ready`](Self::ready) may have changed.
    fn queue(&self) -> Option<&WaitQueue> {
        None
    }
    /// The time-out for reads, or for writes if `writes`. `None`: no time-out.
    fn patience_ns(&self, _writes: bool) -> Option<u64> {
        None
    }
    /// The size, for files with positions.
    fn size(&self) -> Option<u64> {
        None
    }
    /// The attributes for `fstat`, if the file is in no file system.
    fn attributes(&self) -> Attributes {
        Attributes { mode: mode::CHARACTER | 0o600, links: 1, ..Attributes::default() }
    }
    /// `ioctl`
    fn control(&self, _request: u32, _argument: u64) -> Answer {
        Err(ENOTTY)
    }
    /// The pages that `mmap` maps.
    fn pages(&self) -> Option<Rc<Pages>> {
        None
    }
}

/// An open file description, which several descriptors may share.
pub struct Open {
    /// The file.
    pub file: Rc<dyn File>,
    /// Its place in the file tree. Pipes and sockets have none.
    pub dentry: Option<Rc<Dentry>>,
    /// `O_…`
    pub flags: Cell<u32>,
    /// The position of the next read or write.
    pub position: Cell<u64>,
}

impl Open {
    /// An open file that is in no directory.
    pub fn new(file: Rc<dyn File>, flags: u32) -> Rc<Self> {
        Rc::new(Open { file, dentry: None, flags: Cell::new(flags), position: Cell::new(0) })
    }

    /// Whether calls wait until an operation is possible.
    pub fn waits(&self) -> bool {
        self.flags.get() & O_NONBLOCK == 0
    }

    /// Calls `attempt`, which reads, or writes if `writes`, until it does not fail with EAGAIN. Does not wait for
    /// non-blocking files.
    pub fn wait<T>(&self, writes: bool, mut attempt: impl FnMut() -> Answer<T>) -> Answer<T> {
        match attempt() {
            Err(EAGAIN) if self.waits() => {}
            answer => return answer,
        }
        let queues: Vec<&WaitQueue> = self.file.queue().into_iter().collect();
        let deadline = self.file.patience_ns(writes).map(|ns| clock::now_ns().saturating_add(ns));
        let answer = sched::wait(&queues, deadline, || match attempt() {
            Err(EAGAIN) => None,
            answer => Some(answer),
        });
        // A restart after a signal would begin the time-out again, so such a call is never restarted.
        let answer = if deadline.is_some() { not_restarted(answer) } else { answer };
        answer?.unwrap_or(Err(EAGAIN))
    }

    /// Calls `attempt`, which reads or writes these bytes at `at` or at the position. If it needs the disk, calls it
    /// again after the disk access. So `attempt` must check the program's memory itself.
    pub fn with_disk<T>(
        &self,
        at: Option<u64>,
        bytes: usize,
        write: bool,
        mut attempt: impl FnMut() -> Answer<T>,
    ) -> Answer<T> {
        loop {
            match attempt() {
                Err(ABSENT) => {
                    let at = if write { self.place_to_write(at) } else { at.unwrap_or(self.position.get()) };
                    self.file.prepare(at, bytes, write)?;
                }
                answer => return answer,
            }
        }
    }

    /// Whether the file was opened for this access: `O_RDONLY` for reads, `O_WRONLY` for writes.
    pub fn permit(&self, wanted: u32) -> Answer<()> {
        let access = self.flags.get() & ACCESS;
        if access == wanted || access == O_RDWR { Ok(()) } else { Err(EBADF) }
    }

    /// Where the next write goes.
    fn place_to_write(&self, at: Option<u64>) -> u64 {
        let end = if self.flags.get() & O_APPEND != 0 { self.file.size() } else { None };
        end.or(at).unwrap_or(self.position.get())
    }

    /// Reads at `at`, or at the position, and then advances the position.
    pub fn read(&self, at: Option<u64>, to: &mut [u8]) -> Answer<usize> {
        self.permit(O_RDONLY)?;
        let length = self.wait(false, || self.file.read(at.unwrap_or(self.position.get()), to))?;
        if at.is_none() {
            self.position.set(self.position.get() + length as u64);
        }
        Ok(length)
    }

    /// Writes at `at`, or at the position, and then advances the position. With `O_APPEND`, writes at the end.
    pub fn write(&self, at: Option<u64>, from: &[u8]) -> Answer<usize> {
        self.permit(O_WRONLY)?;
        let start = self.place_to_write(at);
        let length = self.wait(true, || self.file.write(start, from))?;
        if at.is_none() {
            self.position.set(start + length as u64);
        }
        Ok(length)
    }

    /// The attributes for `fstat`.
    pub fn attributes(&self) -> Attributes {
        self.dentry.as_ref().map_or_else(|| self.file.attributes(), |dentry| dentry.node.attributes())
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        locks::forget_open(self);
    }
}

/// The maximum size of a file: positions are signed.
pub const MOST_BYTES: u64 = i64::MAX as u64;

/// A regular file.
pub struct Regular {
    node: Rc<dyn Node>,
    pages: Rc<Pages>,
}

impl Regular {
    /// The file of this node, or `None` if it is not a regular file.
    pub fn new(node: &Rc<dyn Node>) -> Option<Self> {
        Some(Regular { node: node.clone(), pages: node.pages()? })
    }
}

impl File for Regular {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, at: u64, to: &mut [u8]) -> Answer<usize> {
        let left = self.node.attributes().size.saturating_sub(at);
        let length = to.len().min(left.try_into().unwrap_or(usize::MAX));
        self.pages.read(at, &mut to[..length])?;
        Ok(length)
    }

    fn write(&self, at: u64, from: &[u8]) -> Answer<usize> {
        if at.checked_add(from.len() as u64).is_none_or(|end| end > MOST_BYTES) {
            return Err(EFBIG);
        }
        let length = self.pages.write(at, from)?;
        self.node.written(at + length as u64)?;
        Ok(length)
    }

    fn prepare(&self, at: u64, bytes: usize, write: bool) -> Answer<()> {
        let end = if write { MOST_BYTES } else { self.node.attributes().size };
        self.pages.prepare(at, bytes.min(end.saturating_sub(at) as usize), write)
    }

    fn size(&self) -> Option<u64> {
        Some(self.node.attributes().size)
    }

    fn pages(&self) -> Option<Rc<Pages>> {
        Some(self.pages.clone())
    }
}

/// An open directory. It keeps the names that it had at the first read, so that positions stay valid.
pub struct Directory {
    /// The directory.
    pub dentry: Rc<Dentry>,
    entries: RefCell<Option<Rc<[Entry]>>>,
}

impl Directory {
    /// An open directory.
    pub fn new(dentry: Rc<Dentry>) -> Self {
        Directory { dentry, entries: RefCell::new(None) }
    }

    /// Its entries. Reads them from the file system at the first call, and again when `at` is 0.
    pub fn entries(&self, at: u64) -> Answer<Rc<[Entry]>> {
        let known = self.entries.borrow().clone();
        if at == 0 || known.is_none() {
            let entry = |name: &[u8], node: &Dentry| Entry {
                name: name.to_vec(),
                number: node.node.attributes().number,
                kind: mode::DIRECTORY,
            };
            let mut all = alloc::vec![entry(b".", &self.dentry), entry(b"..", &self.dentry.parent())];
            all.extend(self.dentry.node.entries()?);
            let all: Rc<[Entry]> = all.into();
            self.entries.replace(Some(all.clone()));
            return Ok(all);
        }
        known.ok_or(ENOENT)
    }
}

impl File for Directory {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, _to: &mut [u8]) -> Answer<usize> {
        Err(EISDIR)
    }

    fn size(&self) -> Option<u64> {
        Some(MOST_BYTES)
    }
}

/// A link to an open file, as in `/proc/self/fd`.
pub struct OpenLink(pub Rc<Open>);

/// The node of an open file that is in no directory. Programs reach it through links such as `/dev/stdout`.
pub struct Detached(pub Rc<dyn File>);

impl Node for Detached {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn attributes(&self) -> Attributes {
        let attributes = self.0.attributes();
        // Everybody who has the link may open the file.
        Attributes { mode: attributes.mode | 0o666, ..attributes }
    }
}

impl Node for OpenLink {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn attributes(&self) -> Attributes {
        Attributes { mode: mode::LINK | 0o700, links: 1, number: 1, size: 64, ..Attributes::default() }
    }

    fn leads_to(&self) -> Option<Rc<Dentry>> {
        Some(self.0.dentry.clone().unwrap_or_else(|| Dentry::root(Rc::new(Detached(self.0.file.clone())))))
    }

    fn target(&self) -> Answer<Vec<u8>> {
        Ok(match &self.0.dentry {
            Some(dentry) => dentry.path(),
            None => match self.0.file.attributes().mode & TYPE {
                mode::FIFO => b"pipe:[1]".to_vec(),
                mode::SOCKET => b"socket:[1]".to_vec(),
                _ => b"anon_inode:[file]".to_vec(),
            },
        })
    }
}
