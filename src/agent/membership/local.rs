//! This computer's part of a cluster: its files, its keys and its ports.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, ensure};
use lockstep_cluster::records::replica_entry::own_ip;
use lockstep_transport::roster::{self, HOST_KEYS, Roster};
use lockstep_transport::{Keys, Settings};

/// The port of an arbiter, for the other arbiters.
pub(crate) const PEER_PORT: u16 = 7710;
/// The port of a storage node, as its agent starts it.
pub(crate) const STORE_PORT: u16 = 7720;
/// The port of an agent.
pub(crate) const AGENT_PORT: u16 = 7730;
/// The daemon's own [port](super::port).
pub(crate) const MEMBER_PORT: u16 = 7740;
/// The ports of the VMs, unless [`AGENT_OPTIONS`] has others.
pub(crate) const VM_PORTS: (u16, u16) = (7800, 7999);

/// The parent of the directories of the agent, the storage node and the arbiter.
pub const DATA: &str = "/var/lib/lockstep/cluster";
/// The file in it with [the ID of the data](super::data).
pub(crate) const DATA_ID: &str = "data-id";
/// The administrator's options for the agent.
pub(crate) const AGENT_OPTIONS: &str = "/etc/lockstep/agent.toml";
/// The administrator's program for notifications.
pub const NOTIFY_OPTIONS: &str = "/etc/lockstep/notify.toml";
/// The variable by which a process knows that a member's daemon has started it.
pub(crate) const MEMBER_VARIABLE: &str = "LOCKSTEP_MEMBER";
/// The daemon locks this file.
const DAEMON_LOCK: &str = "/var/lib/lockstep/cluster.lock";

/// A random number, never 0, that tells this process from the daemon of a clone.
pub(crate) static INSTANCE: LazyLock<u64> = LazyLock::new(|| getrandom::u64().expect("Linux has random numbers") | 1);

/// Seconds since 1970, by this computer's clock.
pub(crate) fn now_s() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The directory of the arbiter with this number.
pub(crate) fn arbiter_directory(number: u32) -> String {
    format!("{DATA}/arbiter-{number}")
}

/// Makes this process use these keys, and the roster beside them.
pub(crate) fn use_keys(path: &Path) {
    lockstep_transport::configure(Settings { keys: Some(path.into()), ..lockstep_transport::settings() });
}

/// Makes this process use the host's keys and roster, even if root has others in its home directory.
pub(crate) fn act_as_host() -> anyhow::Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "a host's keys and data belong to root: run this command as root");
    ensure!(
        lockstep_transport::settings().keys.is_none_or(|keys| keys == Path::new(HOST_KEYS)),
        "a host of a cluster has its keys in {HOST_KEYS}: use this command without --keys or LOCKSTEP_KEYS"
    );
    use_keys(Path::new(HOST_KEYS));
    Ok(())
}

/// The file of this process's keys.
pub(crate) fn keys_path() -> PathBuf {
    lockstep_transport::keys_path()
}

/// The copy of [`DATA_ID`].
pub(crate) fn data_id_path() -> PathBuf {
    keys_path().with_file_name(DATA_ID)
}

/// This machine's copy of the settings of notifications.
pub(crate) fn notifications_path() -> PathBuf {
    keys_path().with_file_name("notifications.json")
}

/// This process's keys. `None`: there are none yet.
pub fn keys() -> anyhow::Result<Option<Keys>> {
    let path = keys_path();
    match Keys::read(&path) {
        Ok(keys) => Keys::from_pem(keys.pem).map(Some).with_context(|| {
            format!(
                "{} has keys of a site that was set up by hand (lockstep keys): if nothing uses them any more, move \
                 that file away",
                path.display()
            )
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| {
            format!("cannot read {}: use root, or get keys of your own (lockstep cluster login)", path.display())
        }),
    }
}

/// This computer as a member of its cluster, as far as it knows.
pub struct Membership {
    /// The ID of its keys.
    pub id: String,
    /// The host's name.
    pub name: String,
    /// The host's copy of the roster.
    pub roster: Arc<Roster>,
}

impl Membership {
    /// `None`: it is in no cluster.
    pub fn find() -> anyhow::Result<Option<Self>> {
        let Some((keys, roster)) = keys()?.zip(roster::current()) else { return Ok(None) };
        let name = roster.with_id(keys.id()).map(|(name, _)| name.clone());
        Ok(name.map(|name| Membership { id: keys.id().into(), name, roster }))
    }

    /// Whether this computer lacks the address that the newest known roster has for it.
    pub fn lacks_address(&self) -> bool {
        roster::current().and_then(|roster| roster.with_id(&self.id)?.1.address).is_some_and(lacks_address)
    }

    /// The result of [`find`](Self::find), or an error that says how to get into a cluster.
    pub fn required() -> anyhow::Result<Self> {
        Self::find()?.context(
            "this computer is in no cluster: `lockstep cluster init` makes one, `join` adds a host, and `login` an \
             operator",
        )
    }
}

/// The address of the default route, or else the only one that the host has.
pub(crate) fn own_address() -> Option<IpAddr> {
    own_ip(&[]).or_else(|| {
        let all =
            nix::ifaddrs::getifaddrs().ok()?.filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()));
        let [only] = Vec::from_iter(all.filter(|address| !address.is_loopback()))[..] else { return None };
        Some(only.into())
    })
}

/// Whether no interface of this host has this address.
pub(crate) fn lacks_address(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// What the member with this ID, which is this host, waits for if it lacks its address.
pub(crate) fn awaited_address(roster: &Roster, id: &str) -> Option<String> {
    let (name, me) = roster.with_id(id)?;
    let old = me.address.filter(|address| lacks_address(*address))?;
    Some(match own_address() {
        Some(new) => format!(
            "its address {old}, but has {new} now. If that is to stay, name each host with a new address: lockstep \
             cluster readdress {name}={new} …"
        ),
        None => format!("its address {old}. If it has another one now: lockstep cluster readdress"),
    })
}

/// Deletes this computer's keys and its copies of the cluster's records.
pub(crate) fn forget_cluster() -> anyhow::Result<()> {
    for path in [roster::path(), keys_path(), data_id_path(), notifications_path()] {
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("cannot delete {}", path.display()));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Waits until no other command changes this computer's keys. None does until the result is dropped.
pub(crate) fn lock_keys() -> anyhow::Result<File> {
    let path = keys_path();
    let directory = path.parent().context("the keys have no directory")?;
    let lock = || {
        std::fs::create_dir_all(directory)?;
        let directory = File::open(directory)?;
        directory.lock().map(|()| directory)
    };
    lock().with_context(|| format!("cannot use {}", directory.display()))
}

/// The right to be this host's daemon. `None`: another process has had it for all of `timeout`.
pub(crate) fn lock_daemon(timeout: Duration) -> anyhow::Result<Option<File>> {
    let lock = || {
        Path::new(DAEMON_LOCK).parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let file = File::create(DAEMON_LOCK)?;
        let began = Instant::now();
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Some(file)),
                Err(TryLockError::WouldBlock) if began.elapsed() >= timeout => return Ok(None),
                Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(50)),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
    };
    lock().with_context(|| format!("cannot lock {DAEMON_LOCK}"))
}

/// Asks the daemon to end its children, and to give up its lock until the result is dropped.
pub(crate) fn lock_recovery() -> anyhow::Result<File> {
    let locked = File::open(DATA).and_then(|directory| directory.lock().map(|()| directory));
    locked.with_context(|| format!("cannot lock {DATA}"))
}

/// Whether a process has [that lock](lock_recovery).
pub(crate) fn is_being_recovered() -> bool {
    File::open(DATA).is_ok_and(|directory| matches!(directory.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Shows that this host has a daemon, also while that has stepped aside, until the result is dropped.
pub(crate) fn show_daemon() -> Option<File> {
    File::open(Path::new(DAEMON_LOCK).parent()?).ok().filter(|directory| directory.lock_shared().is_ok())
}

/// Whether a process [shows](show_daemon) that.
pub(crate) fn has_daemon() -> bool {
    let directory = Path::new(DAEMON_LOCK).parent().and_then(|directory| File::open(directory).ok());
    directory.is_some_and(|directory| matches!(directory.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Copies the keys and the roster to the data. If the cluster was recovered without this host, these may be newer than
/// the new cluster's, and only the old cluster can serve them.
pub(crate) fn keep_former_keys() -> std::io::Result<()> {
    let kept = Path::new(DATA).join("former-keys");
    std::fs::create_dir_all(&kept)?;
    for path in [roster::path(), keys_path()] {
        roster::write_durably(&kept.join(path.file_name().unwrap_or_default()), &std::fs::read(&path)?, 0o600)?;
    }
    Ok(())
}

/// Whether the administrator has chosen the agent's ports.
pub(crate) fn has_own_vm_ports() -> bool {
    let options = std::fs::read_to_string(AGENT_OPTIONS).ok().and_then(|text| text.parse::<toml::Table>().ok());
    options.is_some_and(|options| options.contains_key("ports"))
}
