//! The roster of a cluster that `lockstep cluster init` has made: its members, and their certificates.
//!
//! Such a cluster has no common authority. Each member has signed its own certificate, and a member trusts exactly the
//! signers that the roster lists. So there is no secret that a removed host could take with it.
//!
//! The arbiters hold the roster. Each member keeps a copy beside its keys, with which it finds and checks them.

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::keys;

/// The version of the roster's format.
pub const FORMAT: u32 = 1;
/// The most bytes of a roster. An ensemble takes 1 MiB in a node.
pub const MAX_BYTES: usize = 512 << 10;
/// The keys of a host. Those of an operator are in a home directory.
pub const HOST_KEYS: &str = "/etc/lockstep/keys.pem";
/// A member's keys begin with this, and its [ID](Member::id).
pub(crate) const KEYS_HEADING: &str = "# lockstep cluster member ";
/// The port at which an arbiter of such a cluster serves its clients.
pub const ARBITER_PORT: u16 = 2181;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// [`FORMAT`].
    pub format: u32,
    /// A random name, which tells clusters apart.
    pub cluster: String,
    /// Counts the changes, from 1.
    pub version: u64,
    /// The members, by name.
    pub members: BTreeMap<String, Member>,
    /// The names of former members, by their IDs.
    pub removed: BTreeMap<String, String>,
    /// The number of the newest [`Seat`]. No number is used twice.
    pub last_seat: u32,
}

/// A host, a witness, or an operator's computer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The random name of its keys.
    pub id: String,
    /// What it does.
    pub kind: Kind,
    /// Where the others reach it. An operator has no address.
    pub address: Option<IpAddr>,
    /// The certificate that has signed its keys, in PEM.
    pub authority: String,
    /// Its arbiter, if it runs one.
    pub seat: Option<Seat>,
    /// It is being removed, and takes no new work.
    pub is_leaving: bool,
}

/// What a member does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// It runs VMs and a storage node, and may run an arbiter.
    Host,
    /// It may run an arbiter.
    Witness,
    /// It gives commands.
    Operator,
}

/// A member's place among the arbiters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    /// The number of its arbiter.
    pub number: u32,
    /// Whether the other arbiters count on it.
    pub state: SeatState,
}

/// See [`Seat::state`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SeatState {
    /// The arbiter is to join the others.
    Joining,
    /// It is one of them.
    Voting,
    /// It must run until they have removed it.
    Leaving,
}

impl Roster {
    /// Decodes a roster.
    pub fn from_bytes(bytes: &[u8]) -> io::Result<Roster> {
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        if bytes.len() > MAX_BYTES {
            return Err(invalid(format!("the roster is longer than {MAX_BYTES} bytes")));
        }
        let roster: Roster = serde_json::from_slice(bytes)?;
        match roster.format {
            FORMAT => Ok(roster),
            other => Err(invalid(format!("the roster has format {other}, and this program knows {FORMAT}"))),
        }
    }

    /// The hosts and witnesses, with their names and addresses.
    pub fn machines(&self) -> impl Iterator<Item = (&String, &Member, IpAddr)> {
        self.members.iter().filter_map(|(name, member)| Some((name, member, member.address?)))
    }

    /// Where the arbiters serve their clients, `HOST:PORT`.
    pub fn arbiters(&self) -> Vec<String> {
        let seated = self.machines().filter(|(_, member, _)| member.seat.is_some());
        seated.map(|(.., address)| SocketAddr::new(address, ARBITER_PORT).to_string()).collect()
    }

    /// The member with these keys, and its name.
    pub fn with_id(&self, id: &str) -> Option<(&String, &Member)> {
        self.members.iter().find(|(_, member)| member.id == id)
    }

    /// Removes a member. Its keys are never admitted again.
    pub fn remove(&mut self, name: &str) {
        self.removed.extend(self.members.remove(name).map(|member| (member.id, name.to_owned())));
    }
}

/// The newest roster that this process knows.
static KNOWN: LazyLock<watch::Sender<Option<Arc<Roster>>>> = LazyLock::new(watch::Sender::default);
/// Counts the changes of [`KNOWN`]. Each read and write of a connection looks at it.
static CHANGES: AtomicU64 = AtomicU64::new(0);

/// The file with this computer's copy.
pub fn path() -> PathBuf {
    keys::path().with_file_name("cluster.json")
}

/// The newest roster that this process knows, after a look at the file. `None`: this computer is in no such cluster.
pub fn current() -> Option<Arc<Roster>> {
    static READ: Mutex<Option<keys::Version>> = Mutex::new(None);
    let (path, mut read) = (path(), READ.lock().unwrap_or_else(PoisonError::into_inner));
    if let Ok(file) = std::fs::metadata(&path)
        && *read != Some(keys::version(&file))
    {
        match load(&path) {
            // The file decides in which cluster this computer is.
            Ok(new) => _ = replace(new, |old, new| old.cluster != new.cluster || old.version < new.version),
            Err(error) => tracing::warn!("{} cannot be read: {error}", path.display()),
        }
        *read = Some(keys::version(&file));
    }
    known()
}

fn load(path: &Path) -> io::Result<Roster> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Roster::from_bytes(&bytes)
}

/// The same without a look at the file.
pub fn known() -> Option<Arc<Roster>> {
    KNOWN.borrow().clone()
}

/// The same; the receiver sees later rosters too.
pub fn changes() -> watch::Receiver<Option<Arc<Roster>>> {
    KNOWN.subscribe()
}

/// How often the roster has changed in this process.
#[cfg(feature = "tls")]
pub(crate) fn change_count() -> u64 {
    CHANGES.load(SeqCst)
}

fn replace(new: Roster, is_better: impl FnOnce(&Roster, &Roster) -> bool) -> bool {
    let replaced = KNOWN.send_if_modified(|known| {
        let replaces = known.as_deref().is_none_or(|old| is_better(old, &new));
        if replaces {
            *known = Some(Arc::new(new));
        }
        replaces
    });
    CHANGES.fetch_add(replaced.into(), SeqCst);
    replaced
}

/// Uses this roster from now on, if it is newer than the known one. Connections with removed members end.
pub fn adopt(roster: Roster) {
    let is_new = replace(roster, |old, new| old.cluster == new.cluster && old.version < new.version);
    // A host has a daemon that writes the file. An operator's computer has only its commands.
    if is_new
        && keys::path() != Path::new(HOST_KEYS)
        && let Some(Err(error)) = known().map(|roster| store(&roster))
    {
        tracing::warn!("{} cannot be written: {error}", path().display());
    }
}

/// Replaces this computer's copy, durably.
pub fn store(roster: &Roster) -> io::Result<()> {
    write_durably(&path(), &serde_json::to_vec_pretty(roster)?, 0o644)
}

/// Replaces a file by one with these permissions. After a power failure, it is the old one or the new one.
pub fn write_durably(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let beside = path.with_extension(format!("new-{}", std::process::id()));
    let mut options = File::options();
    std::os::unix::fs::OpenOptionsExt::mode(options.write(true).create(true).truncate(true), mode);
    let mut file = options.open(&beside)?;
    // Whatever the umask is.
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&beside, path)?;
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}
