//! The names of unix sockets: files, and abstract names.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;

use linux_raw_sys::net::AF_UNIX;
use lockstep_runtime::single::Single;

use super::Unix;
use crate::errno::{Answer, EADDRINUSE, ECONNREFUSED, EEXIST, EINVAL, ENOSPC};
use crate::fs::{Dentry, TYPE, WRITE, mode};
use crate::net::internet::address::family;
use crate::paths::{self, permission};
use crate::random;

/// Bytes of `struct sockaddr_un`.
const LONGEST: usize = 110;

/// What identifies a bound socket.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// File system and inode number, because a file can have several paths.
    File(u64, u64),
    /// Each kind of sockets has its own abstract names.
    Abstract(u32, Vec<u8>),
}

/// The name of a socket.
pub struct Name {
    /// As the program has given it. An abstract name begins with a zero.
    pub path: Vec<u8>,
    key: Key,
}

/// Each with its file, whose number must not be used again meanwhile.
type Bound = BTreeMap<Key, (Weak<Unix>, Option<Rc<Dentry>>)>;
static BOUND: Single<Bound> = Single::new(BTreeMap::new());

/// The path or abstract name in a `struct sockaddr_un`; empty if it has none.
fn path(address: &[u8]) -> Answer<&[u8]> {
    if family(address)? != AF_UNIX || address.len() > LONGEST {
        return Err(EINVAL);
    }
    Ok(match &address[2..] {
        name @ [0, ..] => name,
        path => path.split(|&byte| byte == 0).next().unwrap_or_default(),
    })
}

/// The `struct sockaddr_un` of a name.
pub fn address(name: Option<&Name>) -> Vec<u8> {
    let path = name.map_or(&[][..], |name| &name.path);
    let end: &[u8] = if path.first().is_some_and(|&byte| byte != 0) { &[0] } else { &[] };
    [&(AF_UNIX as u16).to_le_bytes(), path, end].concat()
}

fn key_of(file: &Dentry) -> Key {
    let attributes = file.node.attributes();
    Key::File(attributes.system, attributes.number)
}

fn enter(socket: &Unix, path: &[u8], file: Option<Rc<Dentry>>) -> Answer<Rc<Name>> {
    let key = file.as_deref().map_or_else(|| Key::Abstract(socket.base.class.kind, path.to_vec()), key_of);
    if BOUND.borrow_mut().contains_key(&key) {
        return Err(EADDRINUSE);
    }
    BOUND.borrow_mut().insert(key.clone(), (socket.this.clone(), file));
    Ok(Rc::new(Name { path: path.to_vec(), key }))
}

/// Gives a socket an unused abstract name.
pub fn choose(socket: &Unix) -> Answer<Rc<Name>> {
    const NAMES: u64 = 1 << 20;
    let first = random::number() % NAMES;
    (first..first + NAMES)
        .find_map(|number| enter(socket, format!("\0{:05x}", number % NAMES).as_bytes(), None).ok())
        .ok_or(ENOSPC)
}

/// Gives a socket a file that exists. An earlier container may still have it, if it is in a volume.
pub fn bind_to_file(socket: &Unix, path: &[u8], file: Rc<Dentry>) -> Answer<()> {
    let earlier = BOUND.borrow_mut().remove(&key_of(&file));
    drop(earlier);
    socket.name.replace(Some(enter(socket, path, Some(file))?));
    Ok(())
}

/// `bind`
pub fn bind(socket: &Unix, address: &[u8]) -> Answer<()> {
    let (path, is_bound) = (path(address)?, || socket.name.borrow().is_some());
    let name = match path {
        [] if is_bound() => return Ok(()),
        [] => choose(socket)?,
        [0, ..] if is_bound() => return Err(EINVAL),
        [0, ..] => enter(socket, path, None)?,
        _ => {
            let made = paths::create(&paths::here(), path, paths::new(mode::SOCKET | 0o777));
            let file = made.map_err(|error| if error == EEXIST { EADDRINUSE } else { error })?;
            // Only now, because another thread may have bound it while this one waited for the disk.
            if is_bound() {
                return paths::names::unlink(&paths::here(), path, false).and(Err(EINVAL));
            }
            enter(socket, path, Some(file))?
        }
    };
    socket.name.replace(Some(name));
    Ok(())
}

/// The socket with this address. `kind` selects among abstract names.
pub fn find(address: &[u8], kind: u32) -> Answer<Rc<Unix>> {
    let key = match path(address)? {
        [] => return Err(EINVAL),
        name @ [0, ..] => Key::Abstract(kind, name.to_vec()),
        path => {
            let file = paths::find(&paths::here(), path, true)?;
            permission::permit(&file, WRITE)?;
            if file.node.attributes().mode & TYPE != mode::SOCKET {
                return Err(ECONNREFUSED);
            }
            key_of(&file)
        }
    };
    BOUND.borrow_mut().get(&key).and_then(|(socket, _)| socket.upgrade()).ok_or(ECONNREFUSED)
}

/// Frees the name of a socket that is being dropped. An accepted socket only shares its listener's.
pub fn release(socket: &Unix) {
    let Some(name) = socket.name.borrow().clone() else { return };
    if BOUND.borrow_mut().get(&name.key).is_some_and(|(owner, _)| owner.ptr_eq(&socket.this)) {
        let removed = BOUND.borrow_mut().remove(&name.key);
        drop(removed);
    }
}
