//! Encodes the records `Stat`, `Id` and `ACL`.

use bytes::BufMut;

use super::jute::{JuteError, Reader, Write};
use crate::tree::acl::{Entry, Id};

/// A node's metadata, as clients see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stat {
    /// The zxid at which it was created.
    pub czxid: i64,
    /// The zxid of the last change of its data.
    pub mzxid: i64,
    /// When it was created, in milliseconds since 1970.
    pub ctime: i64,
    /// When its data was last changed, in milliseconds since 1970.
    pub mtime: i64,
    /// Number of changes of its data.
    pub version: i32,
    /// Number of created and deleted children.
    pub cversion: i32,
    /// Number of changes of its ACL.
    pub aversion: i32,
    /// The session of an ephemeral node; 0 for other nodes.
    pub ephemeral_owner: i64,
    /// Length of its data in bytes.
    pub data_length: i32,
    /// Number of children.
    pub num_children: i32,
    /// The zxid at which a child was last created or deleted.
    pub pzxid: i64,
}

impl Stat {
    /// Length of the record.
    pub const BYTES: usize = 68;

    /// Appends the record.
    pub fn write(&self, out: &mut impl Write) {
        let mut record = [0; Self::BYTES];
        let mut rest = &mut record[..];
        rest.put_i64(self.czxid);
        rest.put_i64(self.mzxid);
        rest.put_i64(self.ctime);
        rest.put_i64(self.mtime);
        rest.put_i32(self.version);
        rest.put_i32(self.cversion);
        rest.put_i32(self.aversion);
        rest.put_i64(self.ephemeral_owner);
        rest.put_i32(self.data_length);
        rest.put_i32(self.num_children);
        rest.put_i64(self.pzxid);
        out.put_slice(&record);
    }
}

/// An encoded ACL from a request. Most requests have the same ACL, which can be compared as a whole without decoding
/// it.
#[derive(Clone, Copy, Debug)]
pub struct RawAcl<'a>(&'a [u8]);

impl<'a> RawAcl<'a> {
    /// Reads the ACL, and checks that it is valid.
    pub fn read(reader: &mut Reader<'a>) -> Result<Self, JuteError> {
        let from = reader.rest();
        reader.vector(12, read_entry)?;
        Ok(RawAcl(&from[..from.len() - reader.rest().len()]))
    }

    /// The encoded ACL.
    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// The decoded entries.
    pub fn entries(self) -> impl Iterator<Item = Entry> {
        let mut reader = Reader::new(self.0);
        let entries = reader.vector(12, |reader| {
            let (perms, scheme, id) = read_entry(reader)?;
            Ok(Entry { perms, id: Id { scheme: scheme.into(), id: id.into() } })
        });
        entries.unwrap_or_default().into_iter()
    }
}

/// Reads an entry. A null scheme becomes an empty one, which is unknown. A null ID is an error for `world` and
/// `digest`, and becomes an empty one for other schemes.
fn read_entry<'a>(reader: &mut Reader<'a>) -> Result<(i32, &'a str, &'a str), JuteError> {
    let (perms, scheme, id) = (reader.int()?, reader.string()?.unwrap_or_default(), reader.string()?);
    if id.is_none() && matches!(scheme, "world" | "digest") {
        return Err(JuteError::Null);
    }
    Ok((perms, scheme, id.unwrap_or_default()))
}

/// Appends an ACL.
pub fn write_acl(acl: &[Entry], out: &mut impl Write) {
    out.int(acl.len() as i32);
    for entry in acl {
        out.int(entry.perms);
        write_id(&entry.id, out);
    }
}

/// Appends an `Id`.
pub(crate) fn write_id(id: &Id, out: &mut impl Write) {
    out.string(&id.scheme);
    out.string(&id.id);
}
