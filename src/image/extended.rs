//! Extended attributes of the files in an image.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use rustix::fs::{lgetxattr, llistxattr};
use rustix::io::Errno;

/// Extended attributes, by their names.
pub type Extended = BTreeMap<Vec<u8>, Vec<u8>>;

/// The attribute with a file's own access control list.
pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const ACLS: [&[u8]; 2] = [ACCESS_ACL, b"system.posix_acl_default"];
/// The most bytes of a value or of all names on Linux.
const MOST_BYTES: usize = 64 << 10;
/// The bytes before the attributes of an inode.
const HEADER_BYTES: usize = 12;
/// The numbers of EROFS for the beginnings of names.
const PREFIXES: [(u8, &[u8]); 3] = [(1, b"user."), (4, b"trusted."), (6, b"security.")];

/// Whether an attribute belongs to the file. The others belong to the host: its security labels, its overlays, and
/// access control lists, which guests do not enforce.
pub fn is_kept(name: &[u8]) -> bool {
    let own = name.strip_prefix(b"user.").or_else(|| name.strip_prefix(b"trusted."));
    name == b"security.capability" || own.is_some_and(|rest| !rest.is_empty() && !rest.starts_with(b"overlay."))
}

/// Whether an attribute is an access control list.
pub fn is_acl(name: &[u8]) -> bool {
    ACLS.contains(&name)
}

/// The attributes of a file of this host that [belong to it](is_kept).
pub fn of_host(path: &Path) -> io::Result<Extended> {
    of_host_if(path, is_kept)
}

/// The attributes of a file of this host that have certain names.
pub fn of_host_if(path: &Path, is_wanted: fn(&[u8]) -> bool) -> io::Result<Extended> {
    // Most files have none. Any name is too long for this buffer.
    if matches!(llistxattr(path, &mut [0u8; 1]), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(Extended::new());
    }
    let (mut names, mut value) = (vec![0u8; MOST_BYTES], vec![0u8; MOST_BYTES]);
    let length = llistxattr(path, &mut names[..])?;
    let read = |name: &[u8]| {
        let length = lgetxattr(path, name, &mut value[..])?;
        Ok((name.to_vec(), value[..length].to_vec()))
    };
    names[..length].split(|&byte| byte == 0).filter(|name| !name.is_empty() && is_wanted(name)).map(read).collect()
}

/// Whether a file of this host has an access control list.
pub fn has_acl(path: &Path) -> bool {
    ACLS.into_iter().any(|name| lgetxattr(path, name, &mut [0u8; 1]) == Err(Errno::RANGE))
}

/// The attributes as they follow an inode of EROFS: a header, and for each the length of its name, the number of its
/// prefix, the length of its value, the name and the value. `None`: they do not fit into these fields.
pub(crate) fn encode(all: &Extended) -> Option<Vec<u8>> {
    let mut bytes = vec![0; if all.is_empty() { 0 } else { HEADER_BYTES }];
    for (name, value) in all {
        let (prefix, name) =
            PREFIXES.iter().find_map(|(number, prefix)| Some((*number, name.strip_prefix(*prefix)?)))?;
        bytes.extend([u8::try_from(name.len()).ok()?, prefix]);
        bytes.extend(u16::try_from(value.len()).ok()?.to_le_bytes());
        bytes.extend(name.iter().chain(value));
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    (bytes.len() / 4 <= u16::MAX.into()).then_some(bytes)
}

/// The reverse of [`encode`]. It leaves out what only other programs write: shared attributes, and other prefixes.
pub(crate) fn decode(bytes: &[u8]) -> Option<Extended> {
    let mut all = Extended::new();
    let Some(&shared) = bytes.get(4) else { return Some(all) };
    let mut rest = bytes.get(HEADER_BYTES + 4 * usize::from(shared)..)?;
    while let Some((&[name_bytes, number, low, high], after)) = rest.split_first_chunk() {
        let length = usize::from(name_bytes) + usize::from(u16::from_le_bytes([low, high]));
        let (name, value) = after.get(..length)?.split_at(name_bytes.into());
        let prefix = PREFIXES.iter().find(|(known, _)| *known == number);
        all.extend(prefix.map(|(_, prefix)| ([prefix, name].concat(), value.to_vec())));
        rest = after.get(length.next_multiple_of(4)..)?;
    }
    Some(all)
}

/// The reverse of [`words`].
pub(crate) fn bytes(words: u16) -> usize {
    if words == 0 { 0 } else { (usize::from(words) + 2) * 4 }
}

/// The inode's field for this many encoded bytes: the header counts as one word.
pub(crate) fn words(bytes: usize) -> u16 {
    (bytes / 4).saturating_sub(2) as u16
}
