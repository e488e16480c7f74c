//! Follows a path, name by name (`path_resolution(7)`).

use alloc::rc::Rc;

use linux_raw_sys::general::{
    RESOLVE_BENEATH, RESOLVE_IN_ROOT, RESOLVE_NO_MAGICLINKS, RESOLVE_NO_SYMLINKS, RESOLVE_NO_XDEV,
};

use super::permission::permits;
use crate::errno::{Answer, ELOOP, ENAMETOOLONG, ENOENT, ENOTDIR, EXDEV};
use crate::fs::{Dentry, EXECUTE, TYPE, mode};
use crate::process::credentials::{self, Credentials};

/// Maximum number of symbolic links in a path.
const MOST_LINKS: u32 = 40;
/// Maximum number of bytes in a name.
pub const MOST_NAME: usize = 255;

/// One part of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part<'a> {
    Name(&'a [u8]),
    /// `.`
    Same,
    /// `..`
    Parent,
    /// The path has only slashes.
    Root,
}

/// The state while one path is followed.
pub struct Walk {
    who: Rc<Credentials>,
    root: Rc<Dentry>,
    /// The restrictions of `openat2`: `RESOLVE_…`.
    resolve: u32,
    links: u32,
}

/// What a symbolic link stands for.
pub enum Target {
    Path(alloc::vec::Vec<u8>),
    /// Links in `/proc` lead to the file itself.
    File(Rc<Dentry>),
}

impl Walk {
    /// A walk of the running thread.
    pub fn new() -> Self {
        Walk { who: credentials::current(), root: super::root(), resolve: 0, links: 0 }
    }

    /// Checks permissions for these credentials instead.
    pub fn by(self, who: Rc<Credentials>) -> Self {
        Walk { who, ..self }
    }

    /// Applies the restrictions of `openat2` to paths that begin in `from`.
    pub fn restricted(self, resolve: u32, from: &Rc<Dentry>) -> Self {
        let root = if resolve & (RESOLVE_BENEATH | RESOLVE_IN_ROOT) != 0 { from.clone() } else { self.root };
        Walk { resolve, root, ..self }
    }

    fn has(&self, restriction: u32) -> bool {
        self.resolve & restriction != 0
    }

    /// Goes on at `to`.
    fn cross(&self, from: &Dentry, to: Rc<Dentry>) -> Answer<Rc<Dentry>> {
        let crosses = || from.node.attributes().system != to.node.attributes().system;
        if self.has(RESOLVE_NO_XDEV) && crosses() { Err(EXDEV) } else { Ok(to) }
    }

    /// Finds the file at `path`. `follow`: if the last name is a symbolic link, returns its target.
    pub fn find(&mut self, from: &Rc<Dentry>, path: &[u8], follow: bool) -> Answer<Rc<Dentry>> {
        let (parent, last) = self.parent(from, path)?;
        let wants_directory = path.ends_with(b"/");
        let found = self.step(&parent, last, follow || wants_directory)?;
        if wants_directory && !found.is_directory() { Err(ENOTDIR) } else { Ok(found) }
    }

    /// Follows a path up to its last part, which need not exist. Returns that with its directory.
    pub fn parent<'a>(&mut self, from: &Rc<Dentry>, path: &'a [u8]) -> Answer<(Rc<Dentry>, Part<'a>)> {
        let mut at = match path.first().ok_or(ENOENT)? {
            b'/' if self.has(RESOLVE_BENEATH) => return Err(EXDEV),
            b'/' if self.links > 0 => self.cross(from, self.root.clone())?,
            b'/' => self.root.clone(),
            _ => from.clone(),
        };
        let mut names = path.split(|&byte| byte == b'/').filter(|name| !name.is_empty()).peekable();
        while let Some(name) = names.next() {
            let attributes = at.node.attributes();
            if attributes.mode & TYPE != mode::DIRECTORY {
                return Err(ENOTDIR);
            }
            permits(&self.who, &attributes, EXECUTE)?;
            let part = match name {
                b"." => Part::Same,
                b".." => Part::Parent,
                _ if name.len() > MOST_NAME => return Err(ENAMETOOLONG),
                _ => Part::Name(name),
            };
            if names.peek().is_none() {
                return Ok((at, part));
            }
            at = self.step(&at, part, true)?;
        }
        Ok((at, Part::Root))
    }

    /// Finds one part in a directory.
    pub fn step(&mut self, at: &Rc<Dentry>, part: Part, follow: bool) -> Answer<Rc<Dentry>> {
        let next = match part {
            Part::Same | Part::Root => return Ok(at.clone()),
            Part::Parent if !Rc::ptr_eq(at, &self.root) => self.cross(at, at.parent())?,
            Part::Parent if self.has(RESOLVE_BENEATH) => return Err(EXDEV),
            Part::Parent => return Ok(at.clone()),
            Part::Name(name) => self.cross(at, at.child(name)?)?,
        };
        if !follow || next.kind() != mode::LINK {
            return Ok(next);
        }
        match self.target(&next)? {
            Target::Path(path) => self.find(at, &path, true),
            Target::File(file) => Ok(file),
        }
    }

    /// Reads a symbolic link in order to follow it.
    pub fn target(&mut self, link: &Dentry) -> Answer<Target> {
        self.links += 1;
        if self.links > MOST_LINKS || self.has(RESOLVE_NO_SYMLINKS) {
            return Err(ELOOP);
        }
        match link.node.leads_to() {
            None => link.node.target().map(Target::Path),
            Some(_) if self.has(RESOLVE_NO_MAGICLINKS) => Err(ELOOP),
            Some(_) if self.has(RESOLVE_BENEATH | RESOLVE_IN_ROOT) => Err(EXDEV),
            Some(file) => self.cross(link, file).map(Target::File),
        }
    }
}
