//! `/proc` and `/sys`: files about processes and the kernel, generated when they are read. To add one, add a line to
//! the table of its subject.

mod cgroup;
mod disks;
mod ipc;
mod kernel;
mod memory;
mod mounts;
mod network;
mod node;
mod process;
mod settings;
mod snmp;
mod sysfs;

use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::sync::atomic::AtomicU64;

pub use self::kernel::RELEASE;
pub use self::node::ProcNode;
use crate::errno::Answer;
use crate::fs::block_device::BlockDevice;
use crate::fs::{Dentry, Node, system};
use crate::net::interfaces::Interface;
use crate::process::Process;
use crate::process::thread::Thread;

/// Files by their paths. The directories in the paths exist without an entry. `*` stands for the name of each network
/// interface, `<disk>` for that of each block device, and `<number>` for its `MAJOR:MINOR`.
type Table = &'static [(&'static str, Content)];

/// The files in `/proc`.
const PROC: &[Table] =
    &[disks::PROC, ipc::FILES, kernel::FILES, memory::FILES, network::FILES, settings::FILES, snmp::FILES];
/// The files in the directory of each process and thread.
const OF_PROCESS: &[Table] = &[process::FILES, memory::OF_PROCESS];

/// What a file contains. The variants with a [`Subject`] are for the directories of processes.
enum Content {
    Fixed(&'static str),
    Text(fn() -> String),
    /// A text for which there may not be enough memory.
    LongText(fn() -> Answer<String>),
    /// The same with names that need not be UTF-8.
    Bytes(fn() -> Answer<Vec<u8>>),
    /// Root may write it. The second function gets the text without the spaces around it.
    Setting(fn() -> String, fn(&str) -> Answer<()>),
    /// A number that root may set, with its minimum and maximum.
    Number(&'static AtomicU64, u64, u64),
    Link(fn() -> String),
    EmptyDirectory,
    /// About the interface that `*` stands for.
    OfInterface(fn(&Interface) -> String),
    LinkOfInterface(fn(&Interface) -> String),
    /// A text that cannot be read for the loopback interface.
    OfCard(&'static str),
    /// About the block device that its path names.
    OfDisk(fn(&BlockDevice) -> String),
    LinkOfDisk(fn(&BlockDevice) -> String),
    TextOf(fn(&Subject) -> String),
    BytesOf(fn(&Subject) -> Answer<Vec<u8>>),
    /// Only the owner of the process may read it.
    SecretOf(fn(&Subject) -> Answer<Vec<u8>>),
    /// The owner of the process may write it.
    SettingOf(fn(&Subject) -> Vec<u8>, fn(&Subject, &str) -> Answer<()>),
    /// A link that leads to the file itself, even if it was renamed or removed.
    PlaceOf(fn(&Subject) -> Option<Rc<Dentry>>),
    /// A directory with a link for each descriptor.
    Descriptors,
    /// A directory with a description of each descriptor.
    DescriptorStates,
    /// A directory with one for each thread.
    Threads,
}

/// The process or thread that a directory describes.
#[derive(Clone)]
struct Subject {
    process: Rc<Process>,
    /// The thread's number.
    task: Option<u32>,
    /// Whether the directory is in `task`. Then it has no `task` itself.
    is_in_task: bool,
}

impl Subject {
    fn id(&self) -> u32 {
        self.task.unwrap_or(self.process.id)
    }

    /// The thread, or the first one of the process. `None` after its end.
    fn thread(&self) -> Option<Rc<Thread>> {
        self.process.threads.borrow().iter().find(|thread| self.task.is_none_or(|id| id == thread.id)).cloned()
    }
}

/// The root directory of `/proc`.
pub fn proc() -> Rc<dyn Node> {
    ProcNode::top(system::PROC, PROC, None)
}

/// The root directory of `/sys`.
pub fn sys() -> Rc<dyn Node> {
    ProcNode::top(system::SYS, &[disks::SYS, sysfs::FILES], None)
}

/// The root directory of `/sys/fs/cgroup`.
pub fn cgroup() -> Rc<dyn Node> {
    ProcNode::top(system::CGROUP, &[cgroup::FILES, disks::CGROUP], None)
}
