//! The networks of `run`: files of this user.
//!
//! A network is an empty file. A VM's file has its name, its membership and its console port, a line each. The VM is a
//! member while its process holds the file's lock, and the file keeps its address for its next run.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_hypervisor::net::user::membership::{self, Member, Membership, Networks};
use lockstep_hypervisor::net::user::router::{Directory, Listed};
use lockstep_spec::document::MAX_BYTES;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::unix::AsyncFd;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_128;

use super::{Network, free_address};
use crate::volumes::data_directory;

/// The members are read again this long after a change: Linux reports that a file is closed before it releases its lock.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The networks of this user on this host.
#[derive(Clone, Debug)]
pub struct Local(PathBuf);

/// Keeps a VM in its networks until its process ends.
#[derive(Debug)]
pub struct Joined {
    /// The VM's address and its networks.
    pub membership: Membership,
    vm: String,
    local: Local,
    file: File,
    changes: Changes,
}

#[derive(Debug)]
struct Changes(Inotify);

impl AsRawFd for Changes {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl Local {
    /// The networks in `$XDG_DATA_HOME/lockstep/networks`, or `~/.local/share/lockstep/networks`.
    pub fn open() -> anyhow::Result<Self> {
        let local = Local(data_directory("networks")?);
        for directory in [local.networks(), local.vms()] {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
            made.with_context(|| format!("cannot create {}", directory.display()))?;
        }
        Ok(local)
    }

    fn networks(&self) -> PathBuf {
        self.0.join("names")
    }

    fn vms(&self) -> PathBuf {
        self.0.join("vms")
    }

    /// Keeps other commands from changing anything, until the result is dropped.
    fn lock(&self) -> io::Result<File> {
        let directory = File::open(&self.0)?;
        directory.lock().map(|()| directory)
    }

    /// All VMs that have been members, each with whether it is one now.
    fn known(&self) -> io::Result<Vec<(Member, bool)>> {
        let read = |entry: fs::DirEntry| {
            let (file, mut text) = (File::open(entry.path()).ok()?, String::new());
            (&file).take(MAX_BYTES as u64).read_to_string(&mut text).ok()?;
            let mut lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
            let (vm, membership) = (lines.next()?.into(), lines.next()?.parse().ok()?);
            let runs = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
            Some((Member::new(vm, membership, lines.map(String::from).collect()), runs))
        };
        let mut all: Vec<_> = fs::read_dir(self.vms())?.flatten().filter_map(read).collect();
        all.sort_by(|(one, _), (other, _)| one.vm.cmp(&other.vm));
        Ok(all)
    }

    fn members(&self) -> io::Result<Vec<Member>> {
        Ok(self.known()?.into_iter().filter_map(|(member, runs)| runs.then_some(member)).collect())
    }

    /// Lists the networks, with the VMs that run.
    pub fn list(&self) -> anyhow::Result<Vec<Network>> {
        let entries = fs::read_dir(self.networks())?.flatten();
        let names: BTreeSet<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        let members = self.members()?;
        Ok(names.into_iter().map(|name| Network::of(name, &members)).collect())
    }

    /// Creates a network. `false`: there is one of this name.
    pub fn create(&self, name: &str) -> anyhow::Result<bool> {
        membership::check_network(name).map_err(anyhow::Error::msg)?;
        match File::create_new(self.networks().join(name)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            made => made.map(|_| true).with_context(|| format!("cannot write to {}", self.networks().display())),
        }
    }

    /// Removes a network in which no VM runs. `false`: there is none of this name.
    pub fn remove(&self, name: &str) -> anyhow::Result<bool> {
        let _lock = self.lock()?;
        let Some(network) = self.list()?.into_iter().find(|network| network.name == name) else { return Ok(false) };
        network.check_unused()?;
        fs::remove_file(self.networks().join(name))?;
        let exists = |network: &String| self.networks().join(network).exists();
        for (member, _) in self.known()?.iter().filter(|(member, _)| !member.membership.networks.keys().any(exists)) {
            fs::remove_file(self.file_of(&member.vm))?;
        }
        Ok(true)
    }

    fn file_of(&self, vm: &str) -> PathBuf {
        self.vms().join(format!("{:032x}", xxh3_128(vm.as_bytes())))
    }

    /// Makes this process a member, under the first of `names` that no running member has.
    pub fn join(self, names: impl IntoIterator<Item = String>, networks: Networks) -> anyhow::Result<Joined> {
        let _lock = self.lock()?;
        if let Some(name) = networks.keys().find(|name| !self.networks().join(name).exists()) {
            bail!("there is no network `{name}` on this host: lockstep network create --local {name}");
        }
        let known = self.known()?;
        let is_free = |name: &String| !known.iter().any(|(member, runs)| *runs && member.vm == *name);
        let vm = names.into_iter().find(is_free).context("a VM of this name is in a network already (--name)")?;
        ensure!(!vm.contains('\n'), "the name of a VM in a network must be one line");
        let (own, others): (Vec<_>, Vec<_>) = known.iter().map(|(member, _)| member).partition(|it| it.vm == vm);
        let mut membership = Membership::new(&vm, networks);
        membership.address = match own.first() {
            Some(earlier) => earlier.membership.address,
            None => free_address(&vm, &others.iter().map(|member| member.membership.address).collect())?,
        };
        let enter = || {
            let changes = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
            changes.add_watch(&self.vms(), AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_CLOSE_WRITE)?;
            let mut file = File::create(self.file_of(&vm))?;
            file.lock()?;
            file.write_all(format!("{vm}\n{membership}\n").as_bytes())?;
            io::Result::Ok((file, Changes(changes)))
        };
        let (file, changes) = enter().with_context(|| format!("cannot use {}", self.vms().display()))?;
        Ok(Joined { membership, vm, local: self, file, changes })
    }
}

impl Joined {
    /// The VM's name.
    pub fn vm(&self) -> &str {
        &self.vm
    }

    /// Tells the other members this VM's console port, and returns its directory.
    pub fn announce(mut self, console: &str) -> io::Result<Directory> {
        self.file.write_all(format!("{console}\n").as_bytes())?;
        Ok(Directory::new(&self.vm.clone(), async move |listed| {
            let Err(error) = self.follow(listed).await;
            tracing::error!(%error, "the guest hears of no more VMs that join its networks");
        }))
    }

    async fn follow(self, listed: Listed) -> io::Result<std::convert::Infallible> {
        let Joined { local, file, changes, .. } = self;
        // The neighbours drop a VM's packets once it has left, so it stays until its process ends.
        std::mem::forget(file);
        // SAFETY: `changes` owns its descriptor, and nothing else can close or replace it.
        let changes = unsafe { AsyncFd::register(changes) }?;
        loop {
            listed(&local.members()?);
            let mut ready = match timeout(SETTLE_TIME, changes.readable()).await {
                Ok(ready) => ready?,
                Err(_) => {
                    listed(&local.members()?);
                    changes.readable().await?
                }
            };
            while changes.get_ref().0.read_events().is_ok() {}
            ready.clear_ready();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_is_a_member_while_it_runs_and_has_the_same_address_next_time() {
        let directory = tempfile::tempdir().unwrap();
        let local = Local(directory.path().into());
        [local.networks(), local.vms()].iter().for_each(|directory| fs::create_dir(directory).unwrap());
        let join = |vm: &str| local.clone().join([vm.into()], [("app".into(), [].into())].into());
        assert!(join("db").unwrap_err().to_string().contains("there is no network `app`"));
        assert_eq!([0, 1].map(|_| local.create("app").unwrap()), [true, false]);

        let preferred = |vm: &str| Membership::new(vm, Networks::new()).address;
        let rival = (0..).map(|number| format!("vm{number}")).find(|vm| preferred(vm) == preferred("db")).unwrap();
        let (first, db) = (join(&rival).unwrap(), join("db").unwrap());
        let address = db.membership.address;
        assert_ne!(first.membership.address, address);
        assert!(join("db").is_err());
        drop(first);
        assert!(local.remove("app").unwrap_err().to_string().contains("in use by `db` ("));
        drop(db);
        assert_eq!(join("db").unwrap().membership.address, address);
        assert_eq!([0, 1].map(|_| local.remove("app").unwrap()), [true, false]);
        assert_eq!(local.known().unwrap(), []);
    }
}
