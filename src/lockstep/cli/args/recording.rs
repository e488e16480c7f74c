//! The options of `lockstep debug` that choose one of a VM's recordings.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;
use indicatif::HumanBytes;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::files::recordings::{self, Recording};
use lockstep_hypervisor::process::runtime;
use lockstep_machine::log::frame;

use crate::cli::tables::Table;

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

impl RecordingArgs {
    /// The table of a VM's recordings.
    pub fn table(&self, vm: &Path) -> anyhow::Result<String> {
        let mut table = Table::new(["RECORDING", "HOST", "SIZE"]);
        for found in runtime()?.block_on(recordings::find(name_of(vm)?, self.arbiter.as_ref()))? {
            let host = found.host().unwrap_or("this one").into();
            table.row([found.name.to_string(), host, HumanBytes(found.bytes).to_string()]);
        }
        Ok(table.to_string())
    }

    /// The file with this path, or else a recording of the VM with this name. Its root image is fetched too.
    pub fn open(&self, what: &Path) -> anyhow::Result<Recording> {
        let arbiter = self.arbiter.as_ref();
        runtime()?.block_on(async {
            let recording = match self.recording.is_none() && self.save.is_none() && means_file(what) {
                true => Recording::at(what.into()),
                false => recordings::fetch(name_of(what)?, self.recording.as_deref(), arbiter).await?,
            };
            if let Some(arbiter) = arbiter {
                recording.open_root_image(arbiter).await?;
            }
            Ok(recording)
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
