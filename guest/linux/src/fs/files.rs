//! Open files: their interface, regular files and directories.

use alloc::boxed::Box;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{
    ANON_INODE_FS_MAGIC, F_SEAL_FUTURE_WRITE, F_SEAL_GROW, F_SEAL_WRITE, IN_CLOSE_NOWRITE, IN_CLOSE_WRITE, O_APPEND,
    O_NONBLOCK, O_PATH, O_RDONLY, O_RDWR, O_WRONLY, PIPEFS_MAGIC, POLLIN, POLLOUT, SOCKFS_MAGIC,
};
use lockstep_runtime::single::Single;

use crate::clock;
use crate::errno::{ABSENT, Answer, EAGAIN, EBADF, EFBIG, EINVAL, EISDIR, ENOTTY, EPERM, not_restarted};
use crate::fs::{AFTER_DOTS, Attributes, Change, Dentry, Entry, Node, Positioned, Space, TYPE, locks, mode, notify};
use crate::memory::frames::PAGE;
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
        Attributes { mode: 0o600, links: 1, number: 1, ..Attributes::default() }
    }
    /// How `/proc` calls a file that has no type.
    fn label(&self) -> &'static str {
        "[file]"
    }
    /// More lines for `/proc/self/fdinfo`.
    fn state(&self) -> Answer<String> {
        Ok(String::new())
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
    /// State of other subsystems that lasts until the file is closed; at most one value of each type.
    attachments: RefCell<Vec<Rc<dyn Any>>>,
}

static OPEN: Single<u64> = Single::new(0);

/// The number of open file descriptions.
pub fn count() -> u64 {
    *OPEN.borrow_mut()
}

/// The permissions, user and group that a program has given to a file in no directory.
struct Ownership(u32, u32, u32);

impl Open {
    /// An open file that is in no directory.
    pub fn new(file: Rc<dyn File>, flags: u32) -> Rc<Self> {
        Self::at(None, file, flags)
    }

    /// An open file at this place.
    pub fn at(dentry: Option<Rc<Dentry>>, file: Rc<dyn File>, flags: u32) -> Rc<Self> {
        *OPEN.borrow_mut() += 1;
        Rc::new(Open { file, dentry, flags: Cell::new(flags), position: Cell::new(0), attachments: RefCell::default() })
    }

    /// Its place in the tree, or a temporary one for a file that is in no directory.
    pub fn place(self: &Rc<Self>) -> Rc<Dentry> {
        self.dentry.clone().unwrap_or_else(|| Dentry::root(Rc::new(Detached(self.clone()))))
    }

    /// Whether it only names a file (`O_PATH`).
    pub fn is_path(&self) -> bool {
        self.flags.get() & O_PATH != 0
    }

    /// Keeps a value until the file is closed, instead of an earlier one of its type.
    pub fn attach<T: Any>(&self, value: Rc<T>) -> Rc<T> {
        self.detach::<T>();
        self.attachments.borrow_mut().push(value.clone());
        value
    }

    /// The attached value of this type.
    pub fn attached<T: Any>(&self) -> Option<Rc<T>> {
        self.attachments.borrow().iter().find(|value| value.is::<T>())?.clone().downcast().ok()
    }

    /// Removes the attached value of this type.
    pub fn detach<T: Any>(&self) -> Option<Rc<T>> {
        let mut all = self.attachments.borrow_mut();
        let index = all.iter().position(|value| value.is::<T>())?;
        all.swap_remove(index).downcast().ok()
    }

    /// Reports an event (`IN_…`) to those who watch the file.
    pub fn notify(&self, event: u32) {
        if let Some(dentry) = &self.dentry {
            notify::file(dentry, event);
        }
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
        if let Some(dentry) = &self.dentry {
            return dentry.node.attributes();
        }
        let own = self.file.attributes();
        match self.attached().as_deref() {
            Some(&Ownership(bits, user, group)) => Attributes { mode: own.mode & TYPE | bits, user, group, ..own },
            None => own,
        }
    }

    /// Changes the permissions and the owner of a file that is in no directory.
    pub fn change_owner(&self, change: Change) {
        let old = self.attributes();
        let permissions = change.permissions.unwrap_or(old.mode & !TYPE);
        self.attach(Rc::new(Ownership(
            permissions,
            change.user.unwrap_or(old.user),
            change.group.unwrap_or(old.group),
        )));
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        *OPEN.borrow_mut() -= 1;
        locks::forget_open(self);
        if !self.is_path() {
            let writes = self.permit(O_WRONLY).is_ok();
            self.notify(if writes { IN_CLOSE_WRITE } else { IN_CLOSE_NOWRITE });
            if let Some(dentry) = self.dentry.as_ref().filter(|_| writes) {
                dentry.node.closed();
            }
        }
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
        let seals = self.node.seals().map_or(0, Cell::get);
        let grows = || at + from.len() as u64 > self.node.attributes().size;
        if seals & (F_SEAL_WRITE | F_SEAL_FUTURE_WRITE) != 0 || seals & F_SEAL_GROW != 0 && grows() {
            return Err(EPERM);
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

/// An open directory.
pub struct Directory {
    /// The directory.
    pub dentry: Rc<Dentry>,
}

impl Directory {
    /// An open directory.
    pub fn new(dentry: Rc<Dentry>) -> Self {
        Directory { dentry }
    }

    /// [`Node::entries_from`], always with `.` and `..`.
    pub fn entries(&self, at: u64, wanted: usize) -> Answer<Vec<Positioned>> {
        let entries = self.dentry.node.entries_from(at, wanted)?;
        if at >= AFTER_DOTS || self.dentry.node.lists_dots() {
            return Ok(entries);
        }
        let entry = |name: &[u8], node: &Dentry| Entry {
            name: name.to_vec(),
            number: node.node.attributes().number,
            kind: mode::DIRECTORY,
        };
        let dots = [entry(b".", &self.dentry), entry(b"..", &self.dentry.parent())];
        Ok(dots.into_iter().zip(1..).skip(at as usize).chain(entries).collect())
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

/// A descriptor that only names a file (`O_PATH`).
pub struct PathOnly;

impl File for PathOnly {
    fn as_any(&self) -> &dyn Any {
        self
    }
}

/// The node of an open file that is in no directory. Programs reach it through links such as `/dev/stdout`.
pub struct Detached(pub Rc<Open>);

impl Node for Detached {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn attributes(&self) -> Attributes {
        self.0.attributes()
    }

    fn change(&self, change: Change) -> Answer<()> {
        self.0.change_owner(change);
        Ok(())
    }

    fn space(&self) -> Answer<Option<Space>> {
        let magic = match self.attributes().mode & TYPE {
            mode::FIFO => PIPEFS_MAGIC,
            mode::SOCKET => SOCKFS_MAGIC,
            _ => ANON_INODE_FS_MAGIC,
        };
        Ok(Some(Space { magic: magic.into(), block_bytes: PAGE, blocks: [0; 3], files: [0; 2] }))
    }
}

/// A link to an open file, as in `/proc/self/fd`. It does not keep the file open: programs can open such links, and
/// closing a chain of them would overflow the kernel's stack.
pub struct OpenLink {
    mode: u32,
    find: Box<dyn Fn() -> Answer<Rc<Open>>>,
}

impl OpenLink {
    /// A link to whichever file `find` returns.
    pub fn new(find: impl Fn() -> Answer<Rc<Open>> + 'static) -> Answer<Self> {
        let open = find()?;
        let bits = |access, bits| if open.permit(access).is_ok() && !open.is_path() { bits } else { 0 };
        Ok(OpenLink { mode: mode::LINK | bits(O_RDONLY, 0o500) | bits(O_WRONLY, 0o300), find: Box::new(find) })
    }
}

impl Node for OpenLink {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn attributes(&self) -> Attributes {
        let mode = self.mode;
        Attributes { system: super::system::PROC, mode, links: 1, number: 1, size: 64, ..Attributes::default() }
    }

    fn leads_to(&self) -> Option<Rc<Dentry>> {
        Some((self.find)().ok()?.place())
    }

    fn target(&self) -> Answer<Vec<u8>> {
        let place = (self.find)()?.place();
        let Some(Detached(open)) = place.node.as_any().downcast_ref() else { return place.shown_path() };
        let Attributes { mode, number, .. } = open.attributes();
        let text = match mode & TYPE {
            mode::FIFO => alloc::format!("pipe:[{number}]"),
            mode::SOCKET => alloc::format!("socket:[{number}]"),
            _ => alloc::format!("anon_inode:{}", open.file.label()),
        };
        Ok(text.into_bytes())
    }
}
