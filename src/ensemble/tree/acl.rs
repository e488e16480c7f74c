//! Access control lists (ACLs) of nodes, with the schemes `world`, `digest` and `ip`. (`auth` is replaced by digests
//! when an ACL is set.)
//!
//! A client's identities belong to its connection. They are encoded once, and are sent through the log with each change
//! of the connection. They are only decoded for nodes that are not open to everybody.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use base64::Engine as _;
use sha1::{Digest as _, Sha1};

use crate::wire::code::Code;
use crate::wire::jute::{JuteError, Reader, Write};
use crate::wire::stat::{RawAcl, write_acl};

/// Permissions.
pub mod perms {
    /// Read data and children.
    pub const READ: i32 = 1;
    /// Change data.
    pub const WRITE: i32 = 2;
    /// Create children.
    pub const CREATE: i32 = 4;
    /// Delete children.
    pub const DELETE: i32 = 8;
    /// Change the ACL.
    pub const ADMIN: i32 = 16;
    /// All permissions.
    pub const ALL: i32 = 31;
}

/// An identity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id {
    /// The authentication scheme.
    pub scheme: String,
    /// The identity within the scheme.
    pub id: String,
}

/// An entry of an ACL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entry {
    /// Bitwise OR of [`perms`].
    pub perms: i32,
    /// Who gets the permissions.
    pub id: Id,
}

/// The ACL of a node. Nodes may share it.
pub type Acl = Arc<[Entry]>;

fn world(perms: i32) -> Acl {
    Arc::new([Entry { perms, id: Id { scheme: "world".into(), id: "anyone".into() } }])
}

/// Everybody may do everything.
pub static OPEN: LazyLock<Acl> = LazyLock::new(|| world(perms::ALL));
/// Everybody may read.
pub static READ_ONLY: LazyLock<Acl> = LazyLock::new(|| world(perms::READ));

/// [`OPEN`], encoded as in requests.
static OPEN_BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut bytes = Vec::new();
    write_acl(&OPEN, &mut bytes);
    bytes
});

/// The encoded identities of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ids<'a>(&'a [u8]);

impl<'a> Ids<'a> {
    /// Reads the identities of a change.
    pub fn read(reader: &mut Reader<'a>) -> Result<Self, JuteError> {
        let bytes = reader.buffer()?.unwrap_or_default();
        let mut inside = Reader::new(bytes);
        while !inside.rest().is_empty() {
            inside.text()?;
            inside.text()?;
        }
        Ok(Ids(bytes))
    }

    /// Uses the output of [`encode`].
    pub fn of(bytes: &'a [u8]) -> Self {
        Self::read(&mut Reader::new(bytes)).unwrap_or_default()
    }

    /// The encoded identities, without their length.
    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// Scheme and ID of each identity.
    pub fn iter(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let mut reader = Reader::new(self.0);
        std::iter::from_fn(move || Some((reader.text().ok()?, reader.text().ok()?)))
    }

    fn has(self, wanted: &Id) -> bool {
        self.iter().any(|(scheme, id)| match scheme {
            _ if scheme != wanted.scheme => false,
            "ip" => within(id, &wanted.id),
            _ => id == wanted.id,
        })
    }
}

/// Encodes the identities of a connection.
pub fn encode(ids: &[Id]) -> Vec<u8> {
    let mut inside = Vec::new();
    for Id { scheme, id } in ids {
        inside.string(scheme);
        inside.string(id);
    }
    let mut bytes = Vec::new();
    bytes.buffer(&inside);
    bytes
}

/// Parses an IP address, and the length of its network prefix.
fn network(text: &str) -> Option<(IpAddr, u32)> {
    let (address, bits) = match text.split_once('/') {
        None => (text, None),
        Some((address, bits)) => (address, Some(bits)),
    };
    let address: IpAddr = address.parse().ok()?;
    let all = if address.is_ipv4() { 32 } else { 128 };
    let bits = bits.map_or(Some(all), |bits| bits.parse().ok().filter(|bits| *bits <= all))?;
    Some((address, bits))
}

/// Whether `address` is in the network `wanted`.
fn within(address: &str, wanted: &str) -> bool {
    let Some((network, bits)) = network(wanted) else { return false };
    let same = |one: u128, other: u128, all: u32| bits == 0 || (one ^ other) >> (all - bits) == 0;
    match (address.parse(), network) {
        (Ok(IpAddr::V4(one)), IpAddr::V4(other)) => same(one.to_bits().into(), other.to_bits().into(), 32),
        (Ok(IpAddr::V6(one)), IpAddr::V6(other)) => same(one.to_bits(), other.to_bits(), 128),
        _ => false,
    }
}

/// The identity for the credentials `user:password`.
pub fn digest_of(credentials: &[u8]) -> Id {
    let user = credentials.split(|byte| *byte == b':').next().unwrap_or_default();
    let hash = base64::engine::general_purpose::STANDARD.encode(Sha1::digest(credentials));
    Id { scheme: "digest".into(), id: format!("{}:{hash}", String::from_utf8_lossy(user)) }
}

/// Whether a client with the identities `ids` has at least one of the permissions `wanted`.
pub fn allows(acl: &[Entry], wanted: i32, ids: Ids<'_>) -> bool {
    acl.is_empty()
        || acl.iter().any(|entry| {
            entry.perms & wanted != 0 && (entry.id.scheme == "world" && entry.id.id == "anyone" || ids.has(&entry.id))
        })
}

/// Returns an error unless [`allows`] is true.
pub fn check(acl: &[Entry], wanted: i32, ids: Ids<'_>) -> Result<(), Code> {
    if allows(acl, wanted, ids) { Ok(()) } else { Err(Code::NoAuth) }
}

/// Whether this is `user:hash`. The user may be empty.
fn is_digest(id: &str) -> bool {
    id.split_once(':').is_some_and(|(_, hash)| !hash.is_empty() && !hash.contains(':'))
}

/// Converts an ACL from a request: removes duplicates, and replaces `auth` by the client's digests.
pub(crate) fn fix_up(wanted: RawAcl<'_>, ids: Ids<'_>) -> Result<Acl, Code> {
    if wanted.bytes() == OPEN_BYTES.as_slice() {
        return Ok(OPEN.clone());
    }
    let mut given: Vec<Entry> = Vec::new();
    for entry in wanted.entries() {
        if !given.contains(&entry) {
            given.push(entry);
        }
    }
    let mut fixed = Vec::with_capacity(given.len());
    for entry in given {
        match entry.id.scheme.as_str() {
            "world" if entry.id.id == "anyone" => fixed.push(entry),
            "digest" if is_digest(&entry.id.id) => fixed.push(entry),
            "ip" if network(&entry.id.id).is_some() => fixed.push(entry),
            "auth" => {
                let before = fixed.len();
                let digests = ids.iter().filter(|(scheme, _)| *scheme == "digest");
                fixed.extend(
                    digests.map(|(scheme, id)| Entry {
                        perms: entry.perms,
                        id: Id { scheme: scheme.into(), id: id.into() },
                    }),
                );
                if fixed.len() == before {
                    return Err(Code::InvalidAcl);
                }
            }
            _ => return Err(Code::InvalidAcl),
        }
    }
    if fixed.is_empty() { Err(Code::InvalidAcl) } else { Ok(fixed.into()) }
}

/// The ACL for clients that may not change it: without password hashes.
pub(crate) fn redacted(acl: &[Entry]) -> Vec<Entry> {
    let hide = |entry: &Entry| match (entry.id.scheme.as_str(), entry.id.id.split_once(':')) {
        ("digest", Some((user, _))) => {
            Entry { perms: entry.perms, id: Id { scheme: "digest".into(), id: format!("{user}:x") } }
        }
        _ => entry.clone(),
    };
    acl.iter().map(hide).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(scheme: &str, id: &str) -> Id {
        Id { scheme: scheme.into(), id: id.into() }
    }

    fn fixed(wanted: &[Entry], ids: &[Id]) -> Result<Acl, Code> {
        let mut bytes = Vec::new();
        write_acl(wanted, &mut bytes);
        let ids = encode(ids);
        fix_up(RawAcl::read(&mut Reader::new(&bytes)).unwrap(), Ids::of(&ids))
    }

    fn may(acl: &[Entry], wanted: i32, ids: &[Id]) -> bool {
        allows(acl, wanted, Ids::of(&encode(ids)))
    }

    #[test]
    fn a_password_is_kept_as_its_digest() {
        // The example in ZooKeeper's administrator's guide.
        assert_eq!(digest_of(b"super:superpw"), id("digest", "super:g9oN2HttPfn8MMWJZ2r45Np/LIA="));
    }

    #[test]
    fn who_may_do_what() {
        let (ann, bob) = (digest_of(b"ann:1"), digest_of(b"bob:2"));
        let acl =
            [Entry { perms: perms::READ, id: id("world", "anyone") }, Entry { perms: perms::ALL, id: ann.clone() }];
        assert!(may(&acl, perms::READ, &[]) && !may(&acl, perms::WRITE, &[]));
        assert!(may(&acl, perms::WRITE, &[bob.clone(), ann]) && !may(&acl, perms::WRITE, &[bob]));
        assert_eq!(redacted(&acl)[1].id, id("digest", "ann:x"));
        let net = [Entry { perms: perms::READ, id: id("ip", "10.1.2.0/23") }];
        assert!(may(&net, perms::READ, &[id("ip", "10.1.3.7")]) && !may(&net, perms::READ, &[id("ip", "10.1.4.1")]));
        assert!(!may(&net, perms::READ, &[id("digest", "10.1.3.7")]));
    }

    #[test]
    fn acls_that_make_no_sense_are_refused() {
        let entry = |scheme, name| Entry { perms: 31, id: id(scheme, name) };
        for wanted in [
            vec![],
            vec![entry("world", "somebody")],
            vec![entry("digest", "no-colon")],
            vec![entry("digest", "b:")],
            vec![entry("digest", "a:b:c")],
            vec![entry("ip", "10.0.0.0/33")],
            vec![entry("auth", "")],
            vec![entry("carrier-pigeon", "x")],
        ] {
            assert_eq!(fixed(&wanted, &[id("ip", "10.0.0.1")]), Err(Code::InvalidAcl), "{wanted:?}");
        }
        let ann = digest_of(b"ann:1");
        let shown = fixed(&[entry("auth", ""), entry("auth", "")], std::slice::from_ref(&ann)).unwrap();
        assert_eq!(*shown, [Entry { perms: 31, id: ann }]);
        assert!(Arc::ptr_eq(&fixed(&OPEN.clone(), &[]).unwrap(), &OPEN));
    }
}
