//! `lockstep volume export`, `import` and `clone`.

use std::io::{IsTerminal, stdin, stdout};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::ensure;
use lockstep_hypervisor::process::signalled;
use lockstep_operations::volumes::{least_used, unreachable, wait_for_chain};
use lockstep_store::catalogue::Known;
use lockstep_store::chain::config::NodeId;
use lockstep_store::transfer::{Check, Image, Output, Transfer, TransferError};
use tokio::task::spawn_blocking;

use super::Storage;

#[derive(Clone, Debug, clap::Subcommand)]
pub(super) enum TransferCommand {
    /// Copy a volume or a snapshot to a raw image, also while a VM uses it
    ///
    /// The image is the volume of one moment: a file system in it is as after a power failure. The file is sparse, and
    /// appears only when it is whole.
    Export {
        /// Name of the volume, or NAME@SNAPSHOT
        #[arg(value_name = "NAME")]
        name: String,
        /// The file to write, or - for standard output
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        storage: Storage,
    },
    /// Create a volume from a raw image
    ///
    /// The volume has the size of the image, takes no space for zeros, and appears only when it is whole.
    Import {
        /// Name for the new volume
        #[arg(value_name = "NAME")]
        name: String,
        /// The file to read, or - for standard input
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Take the image although it looks cut off, or not like a raw image
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        nodes: NodesArgs,
    },
    /// Create a volume as a copy of another one or of a snapshot, also while a VM uses that
    ///
    /// The two share nothing afterwards. The data pass through this computer.
    Clone {
        /// Name of the volume to copy, or NAME@SNAPSHOT
        #[arg(value_name = "SOURCE")]
        source: String,
        /// Name for the new volume
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        nodes: NodesArgs,
    },
}

/// Where a new volume goes.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct NodesArgs {
    /// Numbers of the storage nodes that shall keep it: N,N,…; by default up to three with the fewest volumes
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    chain: Vec<NodeId>,
    #[command(flatten)]
    storage: Storage,
}

impl NodesArgs {
    async fn choose(&self, known: &Known) -> anyhow::Result<Vec<NodeId>> {
        let catalogue = &known.newest().catalogue;
        ensure!(!catalogue.nodes.is_empty(), "there are no storage nodes");
        Ok(if self.chain.is_empty() {
            least_used(catalogue, &unreachable(catalogue).await)
        } else {
            self.chain.clone()
        })
    }
}

/// Runs one of these commands.
pub(super) async fn run(command: &TransferCommand) -> anyhow::Result<ExitCode> {
    let catalogue = match command {
        TransferCommand::Export { name, storage, .. } => storage.of(name).await?,
        TransferCommand::Import { nodes, .. } => nodes.storage.scope().require(nodes.storage.any().await)?,
        TransferCommand::Clone { source, nodes, .. } => nodes.storage.of(source).await?,
    };
    let known = catalogue.read().await?;
    let mut transfer = Transfer::begin(known.clone()).await;
    let copied = tokio::select! {
        signal = signalled() => Ok(ExitCode::from(128 + signal.as_raw_value() as u8)),
        copied = copy(command, &known, &mut transfer) => copied.map(|()| ExitCode::SUCCESS),
    };
    match (transfer.end().await, copied) {
        (Ok(()), copied) => copied,
        (Err(left), Ok(_)) => Err(left.into()),
        (Err(left), failed) => {
            note!("{left}");
            failed
        }
    }
}

async fn copy(command: &TransferCommand, known: &Known, transfer: &mut Transfer) -> anyhow::Result<()> {
    let (name, nodes) = match command {
        TransferCommand::Export { name, file, .. } => {
            let output = output(file).await?;
            output.write(transfer.read(name).await?).await?;
            return Ok(());
        }
        TransferCommand::Import { name, file, force, nodes } => {
            let (nodes, check) = (nodes.choose(known).await?, if *force { Check::Nothing } else { Check::Content });
            transfer.may_create(name, &nodes)?;
            match transfer.write(input(file).await?, name, &nodes, check).await {
                Err(error @ (TransferError::Sectors(_) | TransferError::CutOff { .. } | TransferError::NotRaw(_))) => {
                    anyhow::bail!("{error}. To take it as it is, add --force")
                }
                written => written?,
            }
            (name, nodes)
        }
        TransferCommand::Clone { source, name, nodes } => {
            let nodes = nodes.choose(known).await?;
            transfer.may_create(name, &nodes)?;
            let image = transfer.read(source).await?;
            transfer.write(image, name, &nodes, Check::Nothing).await?;
            (name, nodes)
        }
    };
    if nodes.len() == 1 {
        note!("the volume `{name}` is on one storage node, and is lost with its disk");
    }
    wait_for_chain(known, name).await
}

async fn output(file: &Path) -> anyhow::Result<Output> {
    if file != "-" {
        let file = file.to_owned();
        // A named pipe is not open until it has a reader.
        return Ok(spawn_blocking(move || Output::create(&file)).await??);
    }
    ensure!(!stdout().is_terminal(), "standard output is a terminal: name a file, or use a pipe");
    Ok(Output::stream(stdout().as_fd().try_clone_to_owned()?.into()))
}

async fn input(file: &Path) -> anyhow::Result<Image> {
    if file != "-" {
        return Ok(Image::open(file).await?);
    }
    ensure!(!stdin().is_terminal(), "standard input is a terminal: name a file, or use a pipe");
    Ok(Image::of_stream(stdin()))
}
