//! Builds the file tree of a container: its image with a writable layer in memory, the devices, and its mounts.

use alloc::rc::Rc;
use alloc::vec::Vec;

use lockstep_runtime::report;
use lockstep_runtime::single::Single;

use super::kept_file;
use super::settings::{Settings, fields, parse};
use crate::errno::{self, Answer, EINVAL, ENODEV, ENOENT, ENOTDIR};
use crate::fs::{self, Change, Context, Dentry, New, Node, TYPE, disk, mode, system};
use crate::memory::user;
use crate::process::thread::Thread;
use crate::tty::pty;
use crate::{paths, procfs};

/// Where the root image has the files of `bind=`: each at its own path below this one.
const STASH: &[u8] = b"/.lockstep/mounts";

/// The roots of the machine's volumes, in their order on the disk.
static VOLUMES: Single<Vec<Rc<Dentry>>> = Single::new(Vec::new());

/// Builds what every tree has. `devices`: the number of its `/dev`.
pub(super) fn new(root: Rc<dyn Node>, devices: u64, shm_bytes: Option<u64>) -> Answer<Rc<Dentry>> {
    let root = Dentry::root(root);
    let directory = mode::DIRECTORY | 0o755;
    provide(&root, b"tmp", mode::DIRECTORY | 0o1777, 0)?;
    let devices = provide(&root, b"dev", directory, 0)?.mount(fs::memory::new(devices, None, 0o755));
    provide(&root, b"proc", directory, 0)?.mount(procfs::proc());
    provide(&root, b"sys", directory, 0)?.mount(procfs::sys()).child(b"fs")?.child(b"cgroup")?.mount(procfs::cgroup());
    for (name, major, minor) in [
        (&b"null"[..], 1, 3),
        (b"zero", 1, 5),
        (b"full", 1, 7),
        (b"random", 1, 8),
        (b"urandom", 1, 9),
        (b"tty", 5, 0),
        (b"console", 5, 1),
        (b"ptmx", 5, 2),
    ] {
        provide(&devices, name, mode::CHARACTER | 0o666, major << 8 | minor)?;
    }
    let shm = provide(&devices, b"shm", mode::DIRECTORY | 0o1777, 0)?;
    if let Some(bytes) = shm_bytes {
        shm.mount(fs::memory::limited(system::unique(), 0o1777, bytes));
    }
    pty::mount(&provide(&devices, b"pts", directory, 0)?);
    for (name, target) in [
        (&b"fd"[..], &b"/proc/self/fd"[..]),
        (b"stdin", b"/proc/self/fd/0"),
        (b"stdout", b"/proc/self/fd/1"),
        (b"stderr", b"/proc/self/fd/2"),
    ] {
        provide_link(&devices, name, target)?;
    }
    add_engine_files(&root)?;
    Ok(root)
}

/// Adds the files that Docker adds to every image, unless the image has them. `net` fills those about names later.
fn add_engine_files(root: &Rc<Dentry>) -> Answer<()> {
    // Some programs store their data in the image's volume only if they find it.
    provide(root, b".dockerenv", mode::REGULAR | 0o755, 0)?;
    let etc = provide(root, b"etc", mode::DIRECTORY | 0o755, 0)?;
    if etc.is_directory() {
        provide(&etc, b"resolv.conf", mode::REGULAR | 0o644, 0)?;
        provide_link(&etc, b"mtab", b"/proc/mounts")?;
    }
    Ok(())
}

/// Creates a symbolic link, unless a file has this name.
fn provide_link(parent: &Rc<Dentry>, name: &[u8], target: &[u8]) -> Answer<()> {
    if parent.child(name).is_err() {
        let new = New { mode: mode::LINK | 0o777, user: 0, group: 0, device: 0, target: target.to_vec() };
        parent.node.create(name, new)?;
    }
    Ok(())
}

/// Returns the file of this name. Creates it if it does not exist.
fn provide(parent: &Rc<Dentry>, name: &[u8], kind: u32, device: u64) -> Answer<Rc<Dentry>> {
    if let Ok(known) = parent.child(name) {
        return Ok(known);
    }
    let new = New { mode: kind, user: 0, group: 0, device, target: Vec::new() };
    parent.node.create(name, new)?;
    parent.child(name)
}

/// The directory at this path. Follows symbolic links, and creates what does not exist.
fn mount_point(root: &Rc<Dentry>, path: &[u8]) -> Answer<Rc<Dentry>> {
    let mut place = root.clone();
    for name in path.split(|&byte| byte == b'/').filter(|name| !name.is_empty()) {
        provide(&place, name, mode::DIRECTORY | 0o755, 0)?;
        place = paths::find(&place, name, true)?;
    }
    if place.is_directory() { Ok(place) } else { Err(ENOTDIR) }
}

/// The file at this path. If there is none, it is created with this type, and so are the directories above it.
pub(super) fn make(root: &Rc<Dentry>, path: &[u8], kind: u32) -> Answer<Rc<Dentry>> {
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

enum Mounted {
    File(Rc<dyn Node>),
    /// An empty file system with this number.
    Tmpfs(u64),
    /// A directory of a volume, and whether it is read-only here.
    Volume(Rc<Dentry>, bool),
}

/// The mounts of a tree.
pub(super) struct Mounts<'a> {
    root: &'a Rc<Dentry>,
    /// What is still to be mounted, the first path last.
    waiting: Vec<(Vec<u8>, Mounted)>,
    /// Each value of `keep=`, with the image's copy of its file.
    kept: Vec<(Vec<u8>, Rc<Dentry>)>,
    /// Those that become read-only when all is in its place.
    read_only: Vec<Rc<Dentry>>,
}

impl<'a> Mounts<'a> {
    /// Prepares the files of the host, and mounts nothing yet. `numbers`: those for its `tmpfs=`.
    pub fn new(root: &'a Rc<Dentry>, settings: &Settings, numbers: impl Iterator<Item = u64>) -> Answer<Self> {
        let find = |path: &[u8]| paths::find(root, path, true).map(|found| found.node.clone());
        for setting in settings.all("access") {
            let [user, group, permissions, path] = fields(&setting);
            let [user, group, permissions] = [user, group, permissions].map(parse);
            find(path)?.change(Change { user, group, permissions, ..Change::default() })?;
        }
        settings.all("readonly").try_for_each(|path| fs::memory::make_read_only(&find(&path)?))?;
        let mut waiting = Vec::new();
        for path in settings.all("writable") {
            let file = find(&path)?;
            fs::memory::make_writable(&file)?;
            waiting.push((path, Mounted::File(file)));
        }
        for path in settings.all("bind") {
            let file = find(&[STASH, &path].concat())?;
            waiting.push((path, Mounted::File(file)));
        }
        waiting.extend(settings.all("tmpfs").zip(numbers.map(Mounted::Tmpfs)));
        waiting.sort_by(|(one, _), (other, _)| other.cmp(one));
        let kept = settings.all("keep").map(|setting| {
            let [_, _, source, _] = fields(&setting);
            paths::find(root, source, true).map(|given| (setting.clone(), given))
        });
        let read_only = Vec::from_iter(settings.first("read_only").map(|_| root.clone()));
        Ok(Mounts { root, waiting, kept: kept.collect::<Answer<_>>()?, read_only })
    }

    /// Mounts the file systems on the machine's disk. `volumes`, in their order on the disk: sectors, a colon, a
    /// directory. A named volume has `rw` or `ro` in place of the sectors.
    pub fn mount_disk(&mut self, volumes: &[Vec<u8>]) -> Answer<()> {
        if volumes.is_empty() {
            return Ok(());
        }
        let (root, disk) = (self.root, disk::find().ok_or(ENODEV)?);
        let (mut first, mut named, mut roots) = (0, Vec::new(), Vec::new());
        for (slot, volume) in (0..).zip(volumes) {
            match fields(volume) {
                [access @ (b"rw" | b"ro"), directory] => named.push((directory, slot, access == b"ro")),
                [sectors, directory] => {
                    let sectors = parse(sectors).ok_or(EINVAL)?;
                    let place = mount_point(root, directory)?;
                    let covered = place.node.attributes();
                    fs::volume::mount(disk.part(first, sectors), &place, false)?.inherit_owner_if_new(&covered)?;
                    roots.extend(place.covering().map(|root| (slot, root)));
                    first += sectors;
                }
            }
        }
        // A volume must not cover one that is below it.
        named.sort_unstable();
        for &(directory, slot, read_only) in &named {
            self.mount_before(Some(directory))?;
            let mount = |place| fs::named::mount(&disk, slot, &place, read_only).map(|()| place);
            let place = mount_point(root, directory).and_then(mount);
            let place = place.inspect_err(|_| report!("linux: no volume at {}", user::text(directory)))?;
            roots.extend(place.covering().map(|root| (slot, root)));
        }
        roots.sort_by_key(|(slot, _)| *slot);
        *VOLUMES.borrow_mut() = roots.into_iter().map(|(_, root)| root).collect();
        if !named.is_empty() {
            Thread::kernel(Context::at(root), fs::named::watch);
        }
        Thread::kernel(Context::at(root), fs::volume::write_back_regularly);
        Ok(())
    }

    /// Adds the volumes that the machine has mounted already: all of `volume=`, or those of `share=`.
    pub fn share_volumes(&mut self, settings: &Settings) -> Answer<()> {
        let mut share = |slot: Option<usize>, access: &[u8], part: &[u8], directory: &[u8]| {
            let volume = slot.and_then(|slot| VOLUMES.borrow_mut().get(slot).cloned()).ok_or(ENODEV)?;
            // A symbolic link may lead out of the volume.
            let source =
                Some(make(&volume, part, mode::DIRECTORY)?).filter(|it| it.shares_mount(&volume) && it.is_directory());
            self.waiting.push((directory.into(), Mounted::Volume(source.ok_or(ENOTDIR)?, access == b"ro")));
            Answer::Ok(())
        };
        for (slot, volume) in settings.all("volume").enumerate() {
            let [access, directory] = fields(&volume);
            share(Some(slot), access, b"", directory)?;
        }
        for volume in settings.all("share") {
            let [slot, access, part, directory] = fields(&volume);
            share(parse(slot), access, part, directory)
                .inspect_err(|_| report!("linux: no volume at {}", user::text(directory)))?;
        }
        self.waiting.sort_by(|(one, _), (other, _)| other.cmp(one));
        Ok(())
    }

    /// Mounts what comes before this path in the order of bytes, and so all that is above it. `None`: the rest.
    pub fn mount_before(&mut self, end: Option<&[u8]>) -> Answer<()> {
        while let Some((path, what)) = self.waiting.pop_if(|(path, _)| end.is_none_or(|end| path.as_slice() < end)) {
            self.mount(&path, what)
                .inspect_err(|error| report!("linux: cannot mount {}: {}", user::text(&path), errno::name(*error)))?;
        }
        Ok(())
    }

    /// Mounts the files that volumes keep. They come last, because they may be inside any other mount.
    pub fn mount_kept_files(&mut self) -> Answer<()> {
        for (setting, given) in core::mem::take(&mut self.kept) {
            let [slot, access, _, path] = fields(&setting);
            let mut mount = || {
                let volume = parse(slot).and_then(|slot: usize| VOLUMES.borrow_mut().get(slot).cloned());
                let (volume, place) = (volume.ok_or(ENODEV)?, make(self.root, path, mode::REGULAR)?);
                if place.is_directory() {
                    return Err(ENOTDIR);
                }
                let mounted = place.bind(&kept_file::provide(&volume, &given, self.root, path)?);
                if access == b"ro" {
                    self.read_only.push(mounted);
                    return Ok(());
                }
                kept_file::hand_over_journals(&volume, self.root, path)
            };
            mount()
                .inspect_err(|error| report!("linux: cannot mount {}: {}", user::text(path), errno::name(*error)))?;
        }
        Ok(())
    }

    fn mount(&mut self, path: &[u8], what: Mounted) -> Answer<()> {
        let node = match what {
            Mounted::File(node) => node,
            Mounted::Tmpfs(number) => {
                let node = fs::memory::new(number, None, 0o1777);
                if let Ok(covered) = paths::find(self.root, path, true).map(|covered| covered.node.attributes()) {
                    let (permissions, user, group) =
                        (Some(covered.mode & !TYPE), Some(covered.user), Some(covered.group));
                    node.change(Change { permissions, user, group, ..Change::default() })?;
                }
                node
            }
            Mounted::Volume(volume, read_only) => {
                let root = mount_point(self.root, path)?.bind(&volume);
                self.read_only.extend(read_only.then_some(root));
                return Ok(());
            }
        };
        let kind = node.attributes().mode & TYPE;
        let place = make(self.root, path, kind)?;
        if place.is_directory() != (kind == mode::DIRECTORY) {
            return Err(ENOTDIR);
        }
        place.mount(node);
        Ok(())
    }

    /// Makes those read-only that are to be.
    pub fn seal(self) {
        self.read_only.iter().for_each(|root| root.make_read_only());
    }
}
