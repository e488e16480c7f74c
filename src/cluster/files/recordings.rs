//! Finds the recordings that a VM has saved (`--keep-last`): at the agents of its cluster, or on this computer.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::files::replace;
use lockstep_hypervisor::keeper::directory::{self, Name};
use lockstep_hypervisor::migration::snapshot;
use lockstep_hypervisor::output::progress_bar;
use lockstep_machine::log::file::LogReader;
use lockstep_os::task;

use super::{Directory, images};
use crate::files;
use crate::state::View;
use crate::state::reader::read_current;

/// Where a recording is.
enum Place {
    Here(PathBuf),
    Agent { host: String, address: String },
}

/// A recording that was found.
pub struct Found {
    /// The file's name.
    pub name: Name,
    /// The file's size.
    pub bytes: u64,
    place: Place,
}

impl Found {
    /// The host whose agent has it. `None`: it is a file of this user.
    pub fn host(&self) -> Option<&str> {
        match &self.place {
            Place::Here(_) => None,
            Place::Agent { host, .. } => Some(host),
        }
    }
}

/// A recording that this process can open.
pub struct Recording {
    /// The recording's path.
    pub path: PathBuf,
    /// The copy of a recording from another host. It has no name, so the guest's secrets go with this process.
    _copy: Option<File>,
}

/// The recordings of a VM, the oldest first. There is at least one.
pub async fn find(vm: &str, arbiter: Option<&ArbiterUri>) -> anyhow::Result<Vec<Found>> {
    let view = match arbiter {
        Some(arbiter @ ArbiterUri::ZooKeeper(_)) => Some(read_current(arbiter).await?),
        Some(ArbiterUri::File(_) | ArbiterUri::Etcd(_)) | None => None,
    };
    let mut found = match &view {
        Some(view) => at_agents(view, vm).await,
        None => Vec::new(),
    };
    let spec = view.as_ref().and_then(|view| view.vms.get(vm)?.spec.as_ref());
    if found.is_empty() && spec.is_none() {
        found = here(vm);
    }
    match spec.filter(|_| found.is_empty()).map(|spec| spec.is.keep) {
        Some(Some(_)) => bail!("no host has a recording of `{vm}`: `lockstep save {vm}` makes one"),
        Some(None) => bail!("`{vm}` saves no recordings: it needs --keep-last"),
        None => ensure!(!found.is_empty(), "`{vm}` is no log, and no VM with recordings (--keep-last, --arbiter)"),
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(found)
}

/// Gets the VM's newest recording, or the only one whose name begins with `wanted`.
pub async fn fetch(vm: &str, wanted: Option<&str>, arbiter: Option<&ArbiterUri>) -> anyhow::Result<Recording> {
    let mut found = find(vm, arbiter).await?;
    if let Some(wanted) = wanted {
        found.retain(|found| found.name.to_string().starts_with(wanted));
        let is_one = found.windows(2).all(|pair| pair[0].name.time() == pair[1].name.time());
        ensure!(is_one, "several recordings of `{vm}` begin with `{wanted}` (--list)");
    }
    let Found { name, bytes, place } = found.pop().with_context(|| format!("`{vm}` has no such recording (--list)"))?;
    let (host, address) = match place {
        Place::Here(path) => {
            note!("{}", path.display());
            return Ok(Recording::at(path));
        }
        Place::Agent { host, address } => (host, address),
    };
    note!("fetching {name} from {host}");
    let (copy, bar) = (tempfile::tempfile().context("cannot create a temporary file")?, progress_bar(bytes));
    let file = (Directory::Recordings(vm.into()), &*name.to_string());
    let fetched = files::fetch(&address, file, 0, &copy, |done, _| bar.set_position(done)).await;
    bar.finish_and_clear();
    fetched.with_context(|| format!("cannot fetch {name} from {host}"))?;
    Ok(Recording { path: format!("/proc/self/fd/{}", copy.as_raw_fd()).into(), _copy: Some(copy) })
}

impl Recording {
    /// The one in this file.
    pub fn at(path: PathBuf) -> Self {
        Recording { path, _copy: None }
    }

    /// Opens its root images, which the cluster's hosts may have. A file that is no log gets its error from its user.
    pub async fn open_root_image(&self, arbiter: &ArbiterUri) -> anyhow::Result<()> {
        for id in LogReader::open(&self.path).iter_mut().flat_map(snapshot::images).collect::<Vec<_>>() {
            images::open(arbiter, id, None).await?;
        }
        Ok(())
    }

    /// Copies it to a new file that only its owner can read.
    pub fn save(&self, to: &Path) -> anyhow::Result<()> {
        ensure!(!to.exists(), "{} exists already: choose another name", to.display());
        replace(to, |mut out| {
            out.set_permissions(fs::Permissions::from_mode(0o600))?;
            Ok(std::io::copy(&mut File::open(&self.path)?, &mut out).map(drop)?)
        })
    }
}

/// Asks all agents at once, because any of them may have had the VM.
async fn at_agents(view: &View, vm: &str) -> Vec<Found> {
    let ask = |(host, address): (String, String)| {
        let directory = Directory::Recordings(vm.into());
        task::spawn(async move { (files::list(&address, directory).await, host, address) })
    };
    let mut found = Vec::new();
    for asked in images::ports(view).into_iter().map(ask).collect::<Vec<_>>() {
        match asked.await.expect("a request does not panic") {
            (Ok(files), host, address) => found.extend(files.iter().filter_map(|file| {
                let place = Place::Agent { host: host.clone(), address: address.clone() };
                Some(Found { name: Name::parse(&file.name)?, bytes: file.bytes, place })
            })),
            (Err(error), host, _) => note!("warning: the recordings on {host} are left out: {error}"),
        }
    }
    found
}

fn here(vm: &str) -> Vec<Found> {
    let Some(directory) = directory::default_directory(vm) else { return Vec::new() };
    let found = |name: Name| {
        let path = directory.join(name.to_string());
        Some(Found { name, bytes: path.metadata().ok()?.len(), place: Place::Here(path) })
    };
    directory::list(&directory).into_iter().filter_map(found).collect()
}
