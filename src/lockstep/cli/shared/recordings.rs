//! Finds the recordings that a VM has saved (`--keep-last`): at the agents of its cluster, or on this computer.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use indicatif::HumanBytes;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::files::{self, Directory};
use lockstep_cluster::images;
use lockstep_cluster::view::View;
use lockstep_hypervisor::keeper::directory::{self, Name};
use lockstep_machine::log::file::LogReader;
use lockstep_machine::log::frame;
use lockstep_machine::os::task;

use super::cluster::{ClusterArgs, look};
use super::files::replace;
use super::table::Table;
use super::{cluster_images, keep_args, pull};
use crate::process::runtime;

/// The options of `lockstep debug` that need a replay.
const OF_GDB: [&str; 5] = ["process", "processes", "start", "gdb", "arguments"];

/// Which of a VM's recordings to use.
#[derive(Clone, Debug, clap::Args)]
pub struct RecordingArgs {
    /// The VM's recording with this name, or the only one whose name begins so; by default the newest
    #[arg(long, value_name = "NAME")]
    recording: Option<String>,
    /// Only list the VM's recordings
    #[arg(long, conflicts_with_all = ["recording", "save", "root"], conflicts_with_all = OF_GDB)]
    pub list: bool,
    /// Only fetch the VM's recording into this new file, for `lockstep replay` or for later
    #[arg(long, value_name = "FILE", conflicts_with_all = OF_GDB)]
    pub save: Option<PathBuf>,
    /// The arbiter of the cluster whose agents have the VM's recordings, and their root images: zk://HOST,…
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    arbiter: Option<ArbiterUri>,
}

/// Where a recording is.
enum Place {
    Here(PathBuf),
    Agent { host: String, address: String },
}

struct Found {
    name: Name,
    bytes: u64,
    place: Place,
}

/// A recording that this process can open.
pub struct Recording {
    /// Its path.
    pub path: PathBuf,
    /// The copy of a recording from another host. It has no name, so the guest's secrets go with this process.
    _copy: Option<File>,
}

impl RecordingArgs {
    /// The table of a VM's recordings.
    pub fn table(&self, vm: &Path) -> anyhow::Result<String> {
        let mut table = Table::new(["RECORDING", "HOST", "SIZE"]);
        for Found { name, bytes, place } in runtime()?.block_on(self.find(name_of(vm)?))? {
            let host = match place {
                Place::Here(_) => "this one".into(),
                Place::Agent { host, .. } => host,
            };
            table.row([name.to_string(), host, HumanBytes(bytes).to_string()]);
        }
        Ok(table.to_string())
    }

    /// The file with this path, or else a recording of the VM with this name. Its root image is fetched too.
    pub fn open(&self, what: &Path) -> anyhow::Result<Recording> {
        runtime()?.block_on(async {
            let is_file = self.recording.is_none() && self.save.is_none() && means_file(what);
            let recording = match is_file {
                true => Recording { path: what.into(), _copy: None },
                false => self.fetch(name_of(what)?).await?,
            };
            // A file that is no log gets its error from whoever uses it.
            let root = LogReader::open(&recording.path).ok().and_then(|reader| reader.boot().root);
            if let (Some(arbiter), Some(root)) = (&self.arbiter, root) {
                cluster_images::open(arbiter, root, None).await?;
            }
            Ok(recording)
        })
    }

    /// The recordings of a VM, the oldest first. There is at least one.
    async fn find(&self, vm: &str) -> anyhow::Result<Vec<Found>> {
        let view = match &self.arbiter {
            Some(arbiter @ ArbiterUri::ZooKeeper(_)) => Some(look(&ClusterArgs { arbiter: arbiter.clone() }).await?),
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

    async fn fetch(&self, vm: &str) -> anyhow::Result<Recording> {
        let mut found = self.find(vm).await?;
        if let Some(wanted) = &self.recording {
            found.retain(|found| found.name.to_string().starts_with(wanted));
            let is_one = found.windows(2).all(|pair| pair[0].name.time() == pair[1].name.time());
            ensure!(is_one, "several recordings of `{vm}` begin with `{wanted}` (--list)");
        }
        let Found { name, bytes, place } =
            found.pop().with_context(|| format!("`{vm}` has no such recording (--list)"))?;
        let (host, address) = match place {
            Place::Here(path) => {
                note!("{}", path.display());
                return Ok(Recording { path, _copy: None });
            }
            Place::Agent { host, address } => (host, address),
        };
        note!("fetching {name} from {host}");
        let (copy, bar) = (tempfile::tempfile().context("cannot create a temporary file")?, pull::bar(bytes));
        let file = (Directory::Recordings(vm.into()), &*name.to_string());
        let fetched = files::fetch(&address, file, 0, &copy, |done, _| bar.set_position(done)).await;
        bar.finish_and_clear();
        fetched.with_context(|| format!("cannot fetch {name} from {host}"))?;
        Ok(Recording { path: format!("/proc/self/fd/{}", copy.as_raw_fd()).into(), _copy: Some(copy) })
    }
}

impl Recording {
    /// Copies it to a new file that only its owner can read.
    pub fn save(&self, to: &Path) -> anyhow::Result<()> {
        ensure!(!to.exists(), "{} exists already: choose another name", to.display());
        replace(to, |mut out| {
            out.set_permissions(fs::Permissions::from_mode(0o600))?;
            Ok(std::io::copy(&mut File::open(&self.path)?, &mut out).map(drop)?)
        })
    }
}

/// A name without a `/` means a file only if that is a log. The program, or its directory, often has the VM's name.
fn means_file(what: &Path) -> bool {
    let mut first = [0; frame::MAGIC.len()];
    let is_log = File::open(what).and_then(|mut file| file.read_exact(&mut first)).is_ok() && first == frame::MAGIC;
    is_log || name_of(what).is_err()
}

fn name_of(vm: &Path) -> anyhow::Result<&str> {
    let name = vm.to_str().filter(|name| !name.contains('/'));
    name.with_context(|| format!("{} is no name of a VM", vm.display()))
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
    let Some(directory) = keep_args::default_directory(vm) else { return Vec::new() };
    let found = |name: Name| {
        let path = directory.join(name.to_string());
        Some(Found { name, bytes: path.metadata().ok()?.len(), place: Place::Here(path) })
    };
    directory::list(&directory).into_iter().filter_map(found).collect()
}
