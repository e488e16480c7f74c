//! What a VM's process may still do once its VM runs (docs/security.md).

use std::ffi::CString;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, ensure};
use caps::{CapSet, Capability};
use clap::builder::FalseyValueParser;
use nix::sys::{prctl, statfs};
use nix::unistd::{self, AccessFlags, Gid, Uid, User};

use super::machine_args::volume_arbiter;
use crate::arbiter::uri::ArbiterUri;
use crate::disk::spec::DiskSpec;
use crate::machine::vcpu;
use crate::os::confinement::{self, ThreadKind};

/// The user and the group of a VM's process are this number plus the process ID. systemd gives the range from here on
/// to no user and no container (<https://systemd.io/UIDS-GIDS>).
const FIRST_USER: u32 = 0x7000_0000;

/// The directories in which this process creates files while its VM runs.
static DIRECTORIES: OnceLock<Vec<PathBuf>> = OnceLock::new();

/// Options of all commands that run a VM.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct LimitArgs {
    /// Go on as this user of the host as soon as everything is open (as root). By default, a process that root starts
    /// takes a user ID of its own, but still reads files as root
    #[arg(long, value_name = "USER")]
    run_as: Option<String>,
    /// Limit neither the system calls of this process nor where it writes, to find out whether the limits cause a
    /// problem. Someone who breaks out of the guest can then start programs on this host
    #[arg(long, env = "LOCKSTEP_NO_SECCOMP", value_parser = FalseyValueParser::new())]
    no_seccomp: bool,
}

/// What makes a process create files while its VM runs.
#[derive(Default)]
pub struct Writes<'a> {
    /// The guest's disk, which may have metadata files.
    pub disk: Option<&'a DiskSpec>,
    /// The arbiter of a pair, which may be a directory.
    pub arbiter: Option<&'a ArbiterUri>,
    /// Files that are created later.
    pub files: Vec<&'a Path>,
}

impl LimitArgs {
    /// Call this before the process starts a thread.
    pub fn begin(&self, writes: Writes) -> anyhow::Result<()> {
        confinement::expect_vm();
        let of_volume = writes.disk.map(|disk| volume_arbiter(disk, writes.arbiter)).transpose()?.flatten();
        let registers = match writes.arbiter.or(of_volume.as_ref()) {
            Some(ArbiterUri::File(directory)) => Some(directory.clone()),
            Some(ArbiterUri::ZooKeeper(_) | ArbiterUri::Etcd(_)) | None => None,
        };
        let metadata = writes.disk.and_then(DiskSpec::written_metadata);
        let files = writes.files.iter().copied().chain(metadata.as_deref());
        let mut directories: Vec<PathBuf> = files.map(|file| directory_of(file).into()).collect();
        // Logs and snapshots of a pair pass through temporary files.
        directories.extend(writes.arbiter.map(|_| std::env::temp_dir()));
        if self.no_seccomp {
            confinement::allow_all_calls();
        } else {
            // A limit belongs to a directory, not to its name. A failover must still be possible after the arbiter's
            // directory was restored from a copy, or after shared storage was mounted again.
            let mut shared: Vec<_> = registers.iter().map(|directory| directory.join("..")).collect();
            shared.extend(metadata.as_deref().map(|file| directory_of(file).into()));
            let mut allowed: Vec<_> = shared.into_iter().map(above_shared_storage).collect();
            allowed.extend(directories.iter().cloned());
            // These may be symbolic links that lead elsewhere.
            allowed.extend(writes.files.iter().map(PathBuf::from));
            confinement::allow_writes_only_in(&allowed)?;
        }
        directories.extend(registers);
        let _ = DIRECTORIES.set(directories);
        if self.run_as.is_some() {
            confinement::expect_change_of_user();
        } else if unistd::geteuid().is_root() {
            become_own_user().context("cannot continue as a user of its own (--run-as root goes without one)")?;
        }
        Ok(())
    }

    /// Gives up what the process needs only to open its files, devices and ports. `has_tap`: it may have to open a TAP
    /// device again (no other link has offloads).
    pub fn confine(&self, has_tap: bool) -> anyhow::Result<()> {
        // Threads that start later ask for real-time priority.
        let mut kept = vec![Capability::CAP_SYS_NICE];
        kept.extend(has_tap.then_some(Capability::CAP_NET_ADMIN));
        // Later this process may not read the file with the keys any more, and a backup may have used none so far. The
        // address is that of any other host. Without keys, the connections report that.
        let _ = lockstep_transport::must_encrypt((Ipv4Addr::new(192, 0, 2, 1), 0).into());
        match &self.run_as {
            Some(name) => {
                become_user(name).with_context(|| format!("cannot continue as `{name}` (--run-as)"))?;
                vcpu::host_cpuid().with_context(|| format!("`{name}` cannot run VMs (--run-as)"))?;
                for directory in DIRECTORIES.get().into_iter().flatten().filter(|directory| directory.is_dir()) {
                    unistd::access(directory, AccessFlags::W_OK).with_context(|| {
                        format!("`{name}` cannot create files in {} (--run-as)", directory.display())
                    })?;
                }
            }
            // Files may belong to other users.
            None => kept.push(Capability::CAP_DAC_OVERRIDE),
        }
        Ok(confinement::confine(ThreadKind::General, &kept)?)
    }
}

/// The directory in which a file is created.
fn directory_of(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// `directory` if it is on a file system of this host alone. Otherwise the directory that holds its mount point.
fn above_shared_storage(directory: PathBuf) -> PathBuf {
    use statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, XFS_SUPER_MAGIC};
    let local = [BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, XFS_SUPER_MAGIC];
    let is_shared = statfs::statfs(&directory).is_ok_and(|found| !local.contains(&found.filesystem_type()));
    let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
    let path = directory.canonicalize().ok().filter(|_| is_shared);
    let above = path.and_then(|path| Some(path.ancestors().find(|above| device(above) != device(&path))?.into()));
    above.unwrap_or(directory)
}

/// Changes from root to a user that no other process has, while there is only one thread. The capabilities stay until
/// the process is confined.
fn become_own_user() -> anyhow::Result<()> {
    let (id, root_group) = (FIRST_USER + std::process::id(), unistd::getegid());
    // Root of a container may have neither the right nor such a user.
    let may_change = caps::has_cap(None, CapSet::Effective, Capability::CAP_SETUID)?;
    if !may_change || !std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| has_user(&map, id)) {
        tracing::info!("this process stays root, because its container has no user for it");
        return Ok(());
    }
    keeping_death_signal(|| {
        unistd::setgroups(&[])?;
        change_ids(Uid::from_raw(id), Gid::from_raw(id))?;
        caps::set(None, CapSet::Effective, &caps::read(None, CapSet::Permitted)?)?;
        // Files are still used as root. The other host must be able to replace what this one creates on shared storage,
        // and a file server knows nothing of capabilities.
        unistd::setfsgid(root_group);
        unistd::setfsuid(Uid::from_raw(0));
        Ok(())
    })
}

/// Whether a user namespace with this map (user_namespaces(7)) has the user `id`.
fn has_user(map: &str, id: u32) -> bool {
    let numbers: Vec<u64> = map.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    numbers.chunks_exact(3).any(|range| (range[0]..range[0] + range[2]).contains(&u64::from(id)))
}

/// Changes the user of all threads. They lose their capabilities, except for this one.
fn become_user(name: &str) -> anyhow::Result<()> {
    let user = User::from_name(name)?.context("there is no such user")?;
    keeping_death_signal(|| {
        unistd::initgroups(&CString::new(name)?, user.gid)?;
        change_ids(user.uid, user.gid)?;
        // Otherwise /proc/self would belong to root.
        Ok(prctl::set_dumpable(true)?)
    })
}

fn change_ids(user: Uid, group: Gid) -> nix::Result<()> {
    prctl::set_keepcaps(true)?;
    unistd::setresgid(group, group, group)?;
    unistd::setresuid(user, user, user)
}

/// A change of the user makes the kernel forget that this process is to end with its parent.
fn keeping_death_signal(change: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let (signal, parent) = (prctl::get_pdeathsig()?, unistd::getppid());
    change()?;
    prctl::set_pdeathsig(signal)?;
    ensure!(signal.is_none() || unistd::getppid() == parent, "the process that started this one has ended");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_may_have_no_user_for_a_vm() {
        assert!(has_user("         0          0 4294967295\n", FIRST_USER));
        assert!(!has_user("0 1000 1\n1 100000 65536\n", FIRST_USER));
    }

    #[test]
    fn storage_that_may_be_mounted_again_is_allowed_by_the_directory_of_its_mount_point() {
        assert_eq!(above_shared_storage("/dev/shm".into()), Path::new("/dev/shm"));
        assert_eq!(above_shared_storage("/dev/pts".into()), Path::new("/dev"));
        assert_eq!(above_shared_storage("/proc/sys/kernel".into()), Path::new("/"));
    }
}
