//! The requests with which `lockstep compose` carries the user's edits into a guest. They are the standard input of the
//! [order](crate::exec::field::ORDER) [`ORDER`], and each gets a [`Reply`] on standard output.
//!
//! A [`Request`] is followed by its top, which is an absolute path, and by a relative path below that, which may be
//! empty. The order ends when its container does, so a client knows when to compare all files again.

/// The name of the order. Kernels up to release 0.8 refuse it.
pub const ORDER: &str = "edit";
/// The size of the largest file whose [version](File::version) is a digest.
pub const DIGESTED_MAX: u64 = 1 << 20;
/// The version of every directory, device, pipe and socket.
pub const NO_CONTENTS: u128 = 1;
/// The most bytes of the names that follow one reply.
pub const NAMES_MAX: usize = 64 << 20;

/// The version of a file that is larger than [`DIGESTED_MAX`].
pub fn version_of_large(size: u64, modified_ns: u64) -> u128 {
    u128::from(size) << 64 | u128::from(modified_ns)
}

/// What a request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Makes the earlier changes durable. With a rule for a container, it also checks that that still runs.
    Flush,
    /// Answers with the file.
    Inspect,
    /// Answers with the names in a directory, each followed by a zero. Mount points are left out.
    List,
    /// Creates or changes the file. Its contents, or a link's target, follow in pieces as in a
    /// [tree](crate::exec::tree). Then one byte says whether they are valid: the host's file may have changed meanwhile.
    Put,
    /// Removes a file, or an empty directory.
    Remove,
}

/// Whose file it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The user's, in a read-only mount of the container.
    Mount,
    /// The user's, anywhere in the container. Missing directories are created, and the service's user owns it.
    Sync,
    /// A mounted file that a volume keeps. Its version is the digest of the user's last one, whatever its size.
    Kept,
    /// A file in the volume that the machine has at the top. It is replaced only if it has the
    /// [expected](Request::expected) version, and never removed.
    Shared,
}

/// A file without its contents. The default one does not exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct File {
    /// Type and permissions, as in `stat`.
    pub mode: u32,
    /// The owner.
    pub user: u32,
    /// The group.
    pub group: u32,
    /// When its contents were modified, in nanoseconds since 1970 UTC.
    pub modified_ns: u64,
    /// When anything of it was changed.
    pub changed_ns: u64,
    /// SipHash-1-3 of its contents or of a link's target, [`version_of_large`], or [`NO_CONTENTS`].
    pub version: u128,
}

/// Reads little-endian numbers one after the other.
struct Numbers<'a>(&'a [u8]);

impl Numbers<'_> {
    fn next(&mut self, bytes: usize) -> u128 {
        let (number, rest) = self.0.split_at(bytes);
        self.0 = rest;
        number.iter().rev().fold(0, |sum, &byte| sum << 8 | u128::from(byte))
    }

    fn file(&mut self) -> File {
        let [mode, user, group] = [4; 3].map(|bytes| self.next(bytes) as u32);
        let [modified_ns, changed_ns] = [8; 2].map(|bytes| self.next(bytes) as u64);
        File { mode, user, group, modified_ns, changed_ns, version: self.next(16) }
    }
}

const FILE_BYTES: usize = 44;

/// A `file`, and then these numbers, each with its size.
fn encode<const BYTES: usize>(file: File, numbers: &[(u128, usize)]) -> [u8; BYTES] {
    let File { mode, user, group, modified_ns, changed_ns, version } = file;
    let ids = [mode, user, group].map(|number| (u128::from(number), 4));
    let rest = [(modified_ns.into(), 8), (changed_ns.into(), 8), (version, 16)];
    let mut bytes = ids
        .iter()
        .chain(&rest)
        .chain(numbers)
        .flat_map(|&(number, bytes)| number.to_le_bytes().into_iter().take(bytes));
    core::array::from_fn(|_| bytes.next().unwrap_or_default())
}

/// What a client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// See the type.
    pub verb: Verb,
    /// See the type.
    pub rule: Rule,
    /// The new file.
    pub file: File,
    /// The version that a [shared](Rule::Shared) file must have. 0: it must not exist.
    pub expected: u128,
    /// Whether the user's file is the same inode as before. Otherwise the guest's file is replaced too, if it can be.
    pub is_in_place: bool,
    /// Whether a file that exists gets the new permissions.
    pub sets_permissions: bool,
    /// Bytes of the top.
    pub top_bytes: u16,
    /// Bytes of the path below it.
    pub path_bytes: u16,
}

impl Request {
    /// Its size in bytes.
    pub const BYTES: usize = FILE_BYTES + 24;

    /// Its encoding.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let numbers = [
            (self.expected, 16),
            (self.verb as u128, 1),
            (self.rule as u128, 1),
            (self.is_in_place.into(), 1),
            (self.sets_permissions.into(), 1),
            (self.top_bytes.into(), 2),
            (self.path_bytes.into(), 2),
        ];
        encode(self.file, &numbers)
    }

    /// Decodes it. `None`: its verb or its rule is unknown.
    pub fn parse(bytes: &[u8; Self::BYTES]) -> Option<Self> {
        let mut numbers = Numbers(bytes);
        Some(Request {
            file: numbers.file(),
            expected: numbers.next(16),
            verb: *[Verb::Flush, Verb::Inspect, Verb::List, Verb::Put, Verb::Remove].get(numbers.next(1) as usize)?,
            rule: *[Rule::Mount, Rule::Sync, Rule::Kept, Rule::Shared].get(numbers.next(1) as usize)?,
            is_in_place: numbers.next(1) != 0,
            sets_permissions: numbers.next(1) != 0,
            top_bytes: numbers.next(2) as u16,
            path_bytes: numbers.next(2) as u16,
        })
    }
}

/// What has become of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was carried out.
    Done,
    /// The guest had nothing to change.
    Same,
    /// The service has changed or deleted the file, and keeps that.
    Conflict,
    /// The service has the file open for writing, or has a database's journal beside it.
    InUse,
    /// The client has declared the contents invalid.
    Withdrawn,
    /// It has failed with this error number.
    Failed(u32),
}

/// What the guest answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply {
    /// See the type.
    pub outcome: Outcome,
    /// For [`Verb::Inspect`].
    pub file: File,
    /// For [`Verb::List`]: the bytes that follow.
    pub names_bytes: u32,
}

impl Reply {
    /// Its size in bytes.
    pub const BYTES: usize = FILE_BYTES + 9;

    /// Its encoding.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let (outcome, error) = match self.outcome {
            Outcome::Done => (0, 0),
            Outcome::Same => (1, 0),
            Outcome::Conflict => (2, 0),
            Outcome::InUse => (3, 0),
            Outcome::Withdrawn => (4, 0),
            Outcome::Failed(error) => (5, error),
        };
        encode(self.file, &[(error.into(), 4), (outcome, 1), (self.names_bytes.into(), 4)])
    }

    /// Decodes it. `None`: its outcome is unknown, or its names are too long.
    pub fn parse(bytes: &[u8; Self::BYTES]) -> Option<Self> {
        use Outcome::*;
        let mut numbers = Numbers(bytes);
        let (file, error) = (numbers.file(), numbers.next(4) as u32);
        let outcome = *[Done, Same, Conflict, InUse, Withdrawn, Failed(error)].get(numbers.next(1) as usize)?;
        let names_bytes = numbers.next(4) as u32;
        (names_bytes as usize <= NAMES_MAX).then_some(Reply { outcome, file, names_bytes })
    }
}
