//! Opening files.

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{
    __O_SYNC, __O_TMPFILE, FASYNC, IN_OPEN, MFD_ALLOW_SEALING, MFD_CLOEXEC, O_ACCMODE, O_APPEND, O_CLOEXEC, O_CREAT,
    O_DIRECT, O_DIRECTORY, O_DSYNC, O_EXCL, O_LARGEFILE, O_NOATIME, O_NOCTTY, O_NOFOLLOW, O_NONBLOCK, O_PATH, O_RDONLY,
    O_RDWR, O_SYNC, O_TMPFILE, O_TRUNC, O_WRONLY, RESOLVE_BENEATH, RESOLVE_CACHED, RESOLVE_IN_ROOT,
    RESOLVE_NO_MAGICLINKS, RESOLVE_NO_SYMLINKS, RESOLVE_NO_XDEV,
};
use lockstep_runtime::single::Single;

use crate::arch::entry::Registers;
use crate::device;
use crate::errno::{Answer, E2BIG, EAGAIN, EEXIST, EINVAL, EISDIR, ELOOP, ENAMETOOLONG, ENFILE, ENOTDIR, ENXIO};
use crate::event::lease;
use crate::fs::files::{Detached, Directory, File, Open, PathOnly, Regular};
use crate::fs::users::{Purpose, User};
use crate::fs::{self, Dentry, New, READ, TYPE, WRITE, mode};
use crate::ipc::pipe::{self, End};
use crate::memory::frames::{self, PAGE};
use crate::memory::user;
use crate::paths::walk::{MOST_NAME, Walk};
use crate::paths::{self, HERE, contents, names, permission};
use crate::process::descriptors::Files;

/// The flags that only say how to open a file. An open file does not keep them.
const FOR_OPENING: u32 = O_CREAT | O_EXCL | O_NOCTTY | O_TRUNC;
/// The flags that go with `O_PATH`.
const FOR_PATHS: u32 = O_PATH | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC;
const KNOWN: u32 = FOR_OPENING
    | FOR_PATHS
    | O_ACCMODE
    | O_APPEND
    | O_NONBLOCK
    | O_SYNC
    | FASYNC
    | O_DIRECT
    | O_LARGEFILE
    | O_NOATIME
    | O_TMPFILE;

pub fn open(r: &mut Registers) -> Answer {
    let [path, flags, mode, ..] = r.arguments();
    open_path(HERE, path, valid(flags), mode as u32, 0)
}

pub fn creat(r: &mut Registers) -> Answer {
    let [path, mode, ..] = r.arguments();
    open_path(HERE, path, O_CREAT | O_WRONLY | O_TRUNC, mode as u32, 0)
}

pub fn openat(r: &mut Registers) -> Answer {
    let [directory, path, flags, mode, ..] = r.arguments();
    let opened = open_path(directory, path, valid(flags), mode as u32, 0);
    if opened.is_err() && user::input(path, 13) == Ok(b"/dev/net/tun\0") {
        super::dispatch::report_missing("TUN devices");
    }
    opened
}

/// The flags that count. Linux's older calls drop the others, and programs rely on that.
pub fn valid(flags: u64) -> u32 {
    flags as u32 & if flags as u32 & O_PATH != 0 { FOR_PATHS } else { KNOWN }
}

pub fn openat2(r: &mut Registers) -> Answer {
    /// Bytes of `struct open_how`.
    const BYTES: u64 = 24;
    const SCOPES: u32 = RESOLVE_BENEATH | RESOLVE_IN_ROOT;
    const RESOLVE: u32 = SCOPES | RESOLVE_NO_XDEV | RESOLVE_NO_MAGICLINKS | RESOLVE_NO_SYMLINKS | RESOLVE_CACHED;
    let [directory, path, how, bytes, ..] = r.arguments();
    let more = bytes.checked_sub(BYTES).ok_or(EINVAL)?;
    let [flags, mode, resolve]: [u64; 3] = user::get(how)?;
    // A newer program may pass a longer structure, as long as it uses none of the new fields.
    if bytes > PAGE || user::input(how + BYTES, more as usize)?.iter().any(|&byte| byte != 0) {
        return Err(E2BIG);
    }
    let permissions = if flags as u32 & (O_CREAT | __O_TMPFILE) != 0 { 0o7777 } else { 0 };
    let unknown = flags != valid(flags).into() || mode & !permissions != 0 || resolve & !u64::from(RESOLVE) != 0;
    if unknown || resolve as u32 & SCOPES == SCOPES {
        return Err(EINVAL);
    }
    // Any name may need the disk. The program tries again without the flag.
    if resolve as u32 & RESOLVE_CACHED != 0 {
        return Err(EAGAIN);
    }
    open_path(directory, path, flags as u32, mode as u32, resolve as u32)
}

/// Fails if a file could get no descriptor. This comes before any change, such as a truncation.
fn permit_descriptor() -> Answer<()> {
    if frames::is_exhausted() { Err(ENFILE) } else { Files::current().free_from(0).map(drop) }
}

fn open_path(directory: u64, path: u64, flags: u32, permissions: u32, resolve: u32) -> Answer {
    let has = |wanted: u32| flags & wanted == wanted;
    if has(O_CREAT | O_DIRECTORY) || has(__O_TMPFILE) && (!has(O_DIRECTORY) || flags & O_ACCMODE == O_RDONLY) {
        return Err(EINVAL);
    }
    let path = user::path(path)?;
    permit_descriptor()?;
    let from = paths::start(directory, if resolve & RESOLVE_IN_ROOT != 0 { b"." } else { &path })?;
    let mut walk = Walk::new().restricted(resolve, &from);
    let follow = !has(O_NOFOLLOW) && !has(O_CREAT | O_EXCL);
    let new = || paths::new(mode::REGULAR | permissions & 0o7777);
    let (file, is_new) = if has(O_TMPFILE) {
        let made = names::create_nameless(&walk.find(&from, &path, follow)?, new())?;
        made.linkable.set(!has(O_EXCL));
        (made, true)
    } else if has(O_CREAT) {
        names::find_or_create(walk, from, path, follow, &new())?
    } else {
        (walk.find(&from, &path, follow)?, false)
    };
    if is_new { Files::add(open_dentry(file, flags & !O_TRUNC)?) } else { open_existing(file, flags) }
}

/// Opens a file if the running thread may.
pub fn open_existing(file: Rc<Dentry>, flags: u32) -> Answer {
    let wanted = match flags & O_ACCMODE {
        O_RDONLY if flags & O_TRUNC == 0 => READ,
        O_WRONLY => WRITE,
        _ => READ | WRITE,
    };
    match file.kind() {
        _ if flags & (O_CREAT | O_EXCL) == O_CREAT | O_EXCL => return Err(EEXIST),
        mode::DIRECTORY if wanted != READ || flags & O_CREAT != 0 => return Err(EISDIR),
        kind if kind != mode::DIRECTORY && flags & O_DIRECTORY != 0 => return Err(ENOTDIR),
        _ if flags & O_PATH != 0 => return Files::add(Open::at(Some(file), Rc::new(PathOnly), flags)),
        mode::LINK => return Err(ELOOP),
        _ => permission::permit(&file, wanted)?,
    }
    if flags & O_NOATIME != 0 {
        permission::permit_owner(&*file.node)?;
    }
    Files::add(open_dentry(file, flags)?)
}

/// Opens a file that was found.
pub fn open_dentry(dentry: Rc<Dentry>, flags: u32) -> Answer<Rc<Open>> {
    let attributes = dentry.node.attributes();
    // As on Linux, only `fcntl` sets `O_ASYNC`.
    let kept = flags & !(FOR_OPENING | FASYNC) | O_LARGEFILE | if flags & __O_SYNC != 0 { O_DSYNC } else { 0 };
    if let Some(Detached(open)) = dentry.node.as_any().downcast_ref() {
        let end: &End = open.file.as_any().downcast_ref().ok_or(ENXIO)?;
        return Ok(Open::at(Some(dentry.clone()), Rc::new(end.reopen(flags)), kept));
    }
    let mut user = None;
    let file: Rc<dyn File> = match (dentry.node.open(flags), attributes.mode & TYPE) {
        (Some(made), _) => made?,
        (_, mode::REGULAR) => {
            paths::exclusive::wait_for(attributes.id());
            let writes = flags & O_ACCMODE != O_RDONLY;
            user = Some(User::new(attributes.id(), if writes { Purpose::Write } else { Purpose::Read })?);
            lease::break_all(attributes.id(), writes || flags & O_TRUNC != 0, flags & O_NONBLOCK == 0)?;
            Rc::new(Regular::new(&dentry.node).ok_or(ENXIO)?)
        }
        _ if flags & O_DIRECT != 0 => return Err(EINVAL),
        (_, mode::DIRECTORY) => Rc::new(Directory::new(dentry.clone())),
        (_, mode::CHARACTER) => device::open(attributes.device, flags)?,
        (_, mode::FIFO) => pipe::open(&attributes, flags)?,
        _ => return Err(ENXIO),
    };
    let open = Open::at(Some(dentry.clone()), file, kept);
    open.notify(IN_OPEN);
    if let Some(user) = user {
        open.attach(Rc::new(user));
        if flags & O_TRUNC != 0 {
            let _writer = User::new(attributes.id(), Purpose::Write)?;
            contents::truncate(&dentry, 0)?;
        }
    }
    Ok(open)
}

/// Creates a file in memory that is in no directory.
pub fn memfd_create(r: &mut Registers) -> Answer {
    static DIRECTORY: Single<Option<Rc<Dentry>>> = Single::new(None);
    let (name, flags) =
        (user::path(r.rdi).map_err(|error| if error == ENAMETOOLONG { EINVAL } else { error }), r.rsi as u32);
    let label: Vec<u8> = [b"memfd:", name?.as_slice()].concat();
    if flags & !(MFD_CLOEXEC | MFD_ALLOW_SEALING) != 0 || label.len() > MOST_NAME {
        return Err(EINVAL);
    }
    let directory = || Dentry::root(fs::memory::new(fs::system::NAMELESS, None, 0o700));
    let directory = DIRECTORY.borrow_mut().get_or_insert_with(directory).clone();
    let file = directory.create_nameless(Some(label), New { mode: mode::REGULAR | 0o777, ..paths::new(0) })?;
    if let Some(seals) = file.node.seals().filter(|_| flags & MFD_ALLOW_SEALING != 0) {
        seals.set(0);
    }
    // It does not count as a writer: programs run such files while they have them open.
    let regular = Rc::new(Regular::new(&file.node).ok_or(ENXIO)?);
    let close = if flags & MFD_CLOEXEC != 0 { O_CLOEXEC } else { 0 };
    Files::add(Open::at(Some(file), regular, O_RDWR | O_LARGEFILE | close))
}
