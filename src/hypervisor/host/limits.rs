//! What a VM's process may still do once its VM runs (docs/reference/security.md).

use std::ffi::CString;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, ensure};
use caps::{CapSet, Capability};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_machine::machine::{Backend, process, vcpu};
use lockstep_os::confinement::{self, ThreadKind};
use nix::sys::prctl;
use nix::sys::statfs::statfs;
use nix::unistd::{self, AccessFlags, Gid, Uid, User};

use crate::disk::spec::DiskSpec;

/// The user and the group of a VM's process are this number plus the process ID. systemd gives the range from here on
/// to no user and no container (<https://systemd.io/UIDS-GIDS>).
const FIRST_USER: u32 = 0x7000_0000;

/// The numbers by which statfs(2) names NFS, SMB (two), Ceph, GFS2, OCFS2, Lustre, 9P and FUSE.
const SHARED: [u32; 9] =
    [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0116_1970, 0x7461_636f, 0x0bd0_0bd0, 0x0102_1997, 0x6573_5546];

/// The directories in which this process creates files while its VM runs.
static DIRECTORIES: OnceLock<Vec<PathBuf>> = OnceLock::new();

/// What makes a process create files while its VM runs.
#[derive(Default)]
pub struct Writes<'a> {
    /// The guest's disk, which may have metadata files.
    pub disk: Option<&'a DiskSpec>,
    /// The arbiter of a pair, which may be a directory.
    pub arbiter: Option<&'a ArbiterUri>,
    /// Files that are created later.
    pub files: Vec<&'a Path>,
    /// The directory of the recordings.
    pub recordings: Option<&'a Path>,
}

/// The limits of this process.
#[derive(Clone, Debug)]
pub struct Limits {
    run_as: Option<String>,
    no_seccomp: bool,
}

impl Limits {
    /// `run_as`: the user as whom it continues. `no_seccomp`: neither its system calls nor its writes are limited.
    pub fn new(run_as: Option<String>, no_seccomp: bool) -> Self {
        Limits { run_as, no_seccomp }
    }

    /// Call this before the process starts a thread. `of_volume`: the arbiter of the disk, if that is a volume.
    pub fn begin(&self, writes: Writes, of_volume: Option<&ArbiterUri>) -> anyhow::Result<()> {
        confinement::expect_vm();
        let registers = match writes.arbiter.or(of_volume) {
            Some(ArbiterUri::File(directory)) => Some(directory.clone()),
            Some(ArbiterUri::ZooKeeper(_) | ArbiterUri::Etcd(_)) | None => None,
        };
        let metadata = writes.disk.and_then(DiskSpec::written_metadata).map(|file| directory_of(&file));
        // Devices and pipes are only opened. Their directory may be /dev, with the disks of the host.
        let is_special = |file: &&Path| file.metadata().is_ok_and(|found| !found.is_file());
        let (special, files): (Vec<&Path>, Vec<&Path>) = writes.files.into_iter().partition(is_special);
        let mut directories: Vec<_> = files.iter().map(|file| directory_of(file)).chain(metadata.clone()).collect();
        let targets = files.iter().filter_map(|link| Some(directory_of(link).join(link.read_link().ok()?)));
        directories.extend(targets.map(|target| directory_of(&target)));
        directories.extend(writes.recordings.map(PathBuf::from));
        // Logs and snapshots of a pair pass through temporary files.
        directories.extend(writes.arbiter.map(|_| std::env::temp_dir()));
        if self.no_seccomp {
            confinement::allow_all_calls();
        } else {
            // A limit belongs to a directory, not to its name. A failover must still be possible after the arbiter's
            // directory was restored from a copy, or after shared storage was mounted again.
            let shared = registers.iter().map(|directory| directory.join("..")).chain(metadata);
            let others = directories.iter().cloned().chain(special.into_iter().map(PathBuf::from));
            limit_writes(shared.map(above_shared_storage).chain(others))?;
        }
        directories.extend(registers);
        let _ = DIRECTORIES.set(directories);
        if self.run_as.is_some() {
            confinement::expect_change_of_user();
        } else if unistd::geteuid().is_root() {
            become_own_user().context("cannot continue as a user of its own (--run-as root goes without one)")?;
        }
        if Backend::current() == Backend::Process {
            // `confine` reports a user who does not exist.
            let user = self.run_as.as_ref().and_then(|name| User::from_name(name).ok()?);
            process::start_spawner(user.map(|user| (user.uid, user.gid)))
                .context("cannot prepare the guest's processes (back end `process`)")?;
        }
        Ok(())
    }

    /// The ID of the user of `--run-as`, if there is one.
    pub fn user_id(&self) -> Option<u32> {
        Some(User::from_name(self.run_as.as_ref()?).ok()??.uid.as_raw())
    }

    /// Gives up what the process needs only to open its files, devices and ports. `has_tap`: it may have to open a TAP
    /// device again.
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
fn directory_of(file: &Path) -> PathBuf {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")).into()
}

fn limit_writes(allowed: impl Iterator<Item = PathBuf>) -> anyhow::Result<()> {
    // This leaves out pipes without a name, such as `/dev/fd/63`. They need no rule, and can have none.
    let allowed: Vec<_> = allowed.filter_map(|path| path.canonicalize().ok()).collect();
    let is_wide = |path: &&PathBuf| ["/", "/dev", "/etc"].map(Path::new).contains(&path.as_path());
    if let Some(wide) = allowed.iter().find(is_wide).filter(|_| unistd::geteuid().is_root()) {
        note!("this VM's process may change all files in {}: see docs/reference/security.md", wide.display());
    }
    Ok(confinement::allow_writes_only_in(&allowed)?)
}

/// The directory that holds the mount point of `directory`, if other hosts may share its file system. Otherwise
/// `directory` itself.
fn above_shared_storage(directory: PathBuf) -> PathBuf {
    let is_shared = statfs(&directory).is_ok_and(|found| SHARED.contains(&(found.filesystem_type().0 as u32)));
    directory.canonicalize().ok().filter(|_| is_shared).and_then(|path| above_mount_point(&path)).unwrap_or(directory)
}

/// `None`: `path` is on the root file system.
fn above_mount_point(path: &Path) -> Option<PathBuf> {
    let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
    path.ancestors().find(|above| device(above) != device(path)).map(PathBuf::from)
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
        // A core dump would have the guest's memory.
        Ok(prctl::set_dumpable(false)?)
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
        assert_eq!(above_shared_storage("/dev/pts".into()), Path::new("/dev/pts"));
        assert_eq!(above_mount_point(Path::new("/dev/pts")), Some("/dev".into()));
        assert_eq!(above_mount_point(Path::new("/proc/sys/kernel")), Some("/".into()));
    }
}
