//! `lockstep snapshot`: writes the state of a running guest to a file.

use std::fs::File;
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{bail, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use lockstep_admin::lookup::Access;
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::files::replace;
use lockstep_hypervisor::migration::chunk::{ChunkError, Part, Unpacker};
use lockstep_hypervisor::process::{self, runtime};
use lockstep_machine::log::boot::decode_boot;
use lockstep_machine::log::frame::{Frame, FrameKind};

use super::args::hosts::{LookupArgs, machine};
use super::args::overwrite::Overwrite;

/// Take a snapshot of a running guest, for `lockstep run --from` and `lockstep record --from`.
///
/// The guest continues to run, and stops only for a moment at the end. The snapshot does not include the contents of a
/// disk.
#[derive(Clone, Debug, clap::Args)]
pub struct SnapshotArgs {
    /// Name of the VM, or the console port of the host that runs it
    #[arg(value_name = "VM|ADDR", value_parser = machine)]
    pub address: String,
    /// The file to write
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    #[command(flatten)]
    overwrite: Overwrite,
    #[command(flatten)]
    lookup: LookupArgs,
}

/// How long the host may send nothing.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `lockstep snapshot`.
pub fn run(args: SnapshotArgs) -> anyhow::Result<ExitCode> {
    args.overwrite.check(&args.file)?;
    ensure!(!args.address.contains(','), "name only the host that runs the guest");
    let find = async {
        let target = args.lookup.scope().find(&args.address, Access::Read).await?;
        anyhow::Ok((target.addresses().await?, target))
    };
    let (hosts, target) = runtime()?.block_on(find)?;
    let port = Port { address: &hosts[0], vm: target.registered_name() };
    let Taken { bytes, entries, disk } = replace(&args.file, |out| take(port, out))?;
    if disk {
        note!(
            "the guest has a disk, whose contents are not in the snapshot: copy the image now, and use the copy with \
                 the snapshot"
        );
    }
    super::print(&format!("{}: {bytes} bytes, as before log entry {entries}\n", args.file.display()))?;
    Ok(ExitCode::SUCCESS)
}

struct Taken {
    bytes: u64,
    entries: u64,
    disk: bool,
}

fn take(port: Port<'_>, mut out: &File) -> anyhow::Result<Taken> {
    let bar = if std::io::stderr().is_terminal() {
        ProgressBar::new(0)
            .with_style(ProgressStyle::with_template("{wide_bar} {bytes}/{total_bytes} of memory {eta}")?)
    } else {
        ProgressBar::hidden()
    };
    let mut taken = Taken { bytes: 0, entries: 0, disk: false };
    let mut unpacker = Unpacker::default();
    let write = |frame: Frame<'_>, whole: &[u8]| {
        match frame.kind {
            FrameKind::Transfer => {
                let boot = decode_boot(frame.payload).map_err(std::io::Error::other)?;
                bar.set_length(boot.memory_bytes);
                taken.disk = boot.needs_disk();
            }
            FrameKind::Chunk => {
                // The progress is the highest page received so far. Pages of zeros are not sent.
                let mut last = 0;
                let told = |part: Part<'_>| {
                    if let Part::Page { number, .. } = part {
                        last = (u64::from(number) + 1) << 12;
                    }
                    Ok::<(), ChunkError>(())
                };
                unpacker.unpack(frame.payload, told).map_err(std::io::Error::other)?;
                bar.set_position(bar.position().max(last));
            }
            FrameKind::State => taken.entries = frame.number,
            _ => {}
        }
        taken.bytes += whole.len() as u64;
        out.write_all(whole)
    };
    let answer = runtime()?.block_on(async {
        tokio::select! {
            answer = port.snapshot(TIMEOUT, write) => Ok(answer?),
            _ = process::signalled() => bail!("stopped before the snapshot was complete"),
        }
    })?;
    bar.finish_and_clear();
    anyhow::ensure!(answer.accepted, "{}: {}", port.address, answer.text);
    Ok(taken)
}
