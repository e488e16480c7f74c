//! Prepares for the first program what a container engine would.

use alloc::rc::Rc;
use alloc::vec::Vec;

use lockstep_runtime::report;

use crate::errno::{self, Answer, EINVAL, ENOENT, ENOTDIR};
use crate::fs::{self, Change, Dentry, Node, TYPE, mode};
use crate::memory::user;
use crate::{net, paths, process};

/// Where the root image has the files of `bind=`: each at its own path below this one.
const STASH: &[u8] = b"/.lockstep/mounts";

/// The settings of the command line for that.
pub struct Container {
    /// `readonly=`: files and directories that came from the host.
    read_only: Vec<Vec<u8>>,
    /// `access=USER:GROUP:MODE:PATH`: other attributes for those. A number may be missing.
    access: Vec<Vec<u8>>,
    /// `bind=`: the places at which a volume or a tmpfs shows such a file.
    bound: Vec<Vec<u8>>,
    /// `tmpfs=`
    tmpfs: Vec<Vec<u8>>,
    /// `mkdir=`: directories to create if they are missing.
    directories: Vec<Vec<u8>>,
    /// `hostname=`
    host_name: Option<Vec<u8>>,
}

/// What is still to be mounted, the first path last.
pub struct Mounts(Vec<(Vec<u8>, Mounted)>);

enum Mounted {
    File(Rc<dyn Node>),
    /// An empty file system with this number.
    Tmpfs(u64),
}

impl Mounts {
    /// Mounts what comes before this path in the order of bytes, and so all that is above it. `None`: the rest.
    pub fn mount_before(&mut self, root: &Rc<Dentry>, end: Option<&[u8]>) -> Answer<()> {
        while let Some((path, what)) = self.0.pop_if(|(path, _)| end.is_none_or(|end| path.as_slice() < end)) {
            let mounted = mount(root, &path, what);
            mounted
                .inspect_err(|error| report!("linux: cannot mount {}: {}", user::text(&path), errno::name(*error)))?;
        }
        Ok(())
    }
}

fn mount(root: &Rc<Dentry>, path: &[u8], what: Mounted) -> Answer<()> {
    let node = match what {
        Mounted::File(node) => node,
        Mounted::Tmpfs(number) => {
            let node = fs::memory::new(number, None, 0o1777);
            if let Ok(covered) = paths::find(root, path, true).map(|covered| covered.node.attributes()) {
                let (permissions, user, group) = (Some(covered.mode & !TYPE), Some(covered.user), Some(covered.group));
                node.change(Change { permissions, user, group, ..Change::default() })?;
            }
            node
        }
    };
    let kind = node.attributes().mode & TYPE;
    let place = make(root, path, kind)?;
    if place.is_directory() != (kind == mode::DIRECTORY) {
        return Err(ENOTDIR);
    }
    place.mount(node);
    Ok(())
}

impl Container {
    /// Reads them, and puts `stop=`, the number of the stop signal, into effect.
    pub fn new<I: Iterator<Item = Vec<u8>>>(settings: impl Fn(&'static str) -> I) -> Self {
        let signal = settings("stop").next().and_then(|text| core::str::from_utf8(&text).ok()?.parse().ok());
        if let Some(signal @ 1..=64) = signal {
            *process::STOP_SIGNAL.borrow_mut() = signal;
        }
        let [read_only, access, bound, tmpfs, directories] =
            ["readonly", "access", "bind", "tmpfs", "mkdir"].map(|name| settings(name).collect());
        Container { read_only, access, bound, tmpfs, directories, host_name: settings("hostname").next() }
    }

    /// Prepares the files of the host. Must be called before volumes are mounted.
    pub fn protect_files(&self, root: &Rc<Dentry>) -> Answer<Mounts> {
        let find = |path: &[u8]| paths::find(root, path, true).map(|found| found.node.clone());
        for setting in &self.access {
            let mut fields = setting.splitn(4, |&byte| byte == b':');
            let mut number = || core::str::from_utf8(fields.next()?).ok()?.parse().ok();
            let change = Change { user: number(), group: number(), permissions: number(), ..Change::default() };
            find(fields.next().ok_or(EINVAL)?)?.change(change)?;
        }
        self.read_only.iter().try_for_each(|path| fs::memory::make_read_only(&find(path)?))?;
        let bound = self.bound.iter().map(|path| Ok((path.clone(), Mounted::File(find(&[STASH, path].concat())?))));
        let mut mounts: Vec<_> = bound.collect::<Answer<_>>()?;
        mounts.extend(self.tmpfs.iter().cloned().zip(fs::system::TMPFS.map(Mounted::Tmpfs)));
        mounts.sort_by(|(one, _), (other, _)| other.cmp(one));
        Ok(Mounts(mounts))
    }

    /// Must be called as root, after volumes are mounted.
    pub fn set_up(&self, root: &Rc<Dentry>) {
        if let Some(name) = &self.host_name {
            net::set_host_name(name);
        }
        for path in &self.directories {
            if let Err(error) = make(root, path, mode::DIRECTORY) {
                report!("linux: cannot create {}: {}", user::text(path), errno::name(error));
            }
        }
    }
}

/// The file at this path. If there is none, it is created with this type, and so are the directories above it.
fn make(root: &Rc<Dentry>, path: &[u8], kind: u32) -> Answer<Rc<Dentry>> {
    let (mut place, mut names) =
        (root.clone(), path.split(|&byte| byte == b'/').filter(|name| !name.is_empty()).peekable());
    while let Some(name) = names.next() {
        let kind = if names.peek().is_some() { mode::DIRECTORY } else { kind };
        place = match paths::find(&place, name, true) {
            Err(ENOENT) => paths::create(&place, name, paths::new(kind | 0o755))?,
            found => found?,
        };
    }
    Ok(place)
}
