//! `lockstep snapshots`: the snapshots of projects and VMs, in the cluster and in restic repositories.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_backup::repositories::{Library, Listed, Restore, Sources, serve};
use lockstep_hypervisor::process::runtime;

use super::tables::Table;
use super::{FAILED, print};

/// List and restore the snapshots and backups of projects and VMs.
///
/// A schedule comes from `x-lockstep.snapshots` in a Compose file, or from `lockstep protect --snapshots`. To read a
/// repository, this computer needs restic.
#[derive(Debug, clap::Args)]
pub struct SnapshotsArgs {
    /// The cluster's arbiter; by default this computer's cluster, or else this machine alone
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true, global = true)]
    arbiter: Option<ArbiterUri>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Default, clap::Args)]
struct RepositoryArgs {
    /// Use only this restic repository, instead of the cluster and the repositories of its schedules
    #[arg(long, short, value_name = "REPOSITORY")]
    repo: Option<String>,
    /// A file with its credentials, such as RESTIC_PASSWORD; by default they are in the environment
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
struct ChoiceArgs {
    /// The project or VM
    name: String,
    /// The snapshot; by default the newest
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    #[command(flatten)]
    from: RepositoryArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the complete snapshots, and the schedules with their repositories' last checks
    #[command(visible_alias = "ls")]
    List {
        /// Only those of this project or VM
        name: Option<String>,
        #[command(flatten)]
        from: RepositoryArgs,
        /// Print a JSON object for each snapshot
        #[arg(long)]
        json: bool,
    },
    /// Run a schedule now, and wait for its snapshot
    Take {
        /// The project or VM
        name: String,
    },
    /// Restore a project or VM from a repository, with its volumes, images, settings and schedule
    Restore {
        #[command(flatten)]
        choice: ChoiceArgs,
        /// Stop it if it exists, and keep its volumes under other names
        #[arg(long)]
        replace: bool,
        /// Leave its VMs stopped
        #[arg(long)]
        no_start: bool,
        /// Leave its schedule out, as for a trial
        #[arg(long)]
        no_schedule: bool,
    },
    /// Print a file of a snapshot
    Get {
        #[command(flatten)]
        choice: ChoiceArgs,
        /// The volume: its name, or as in the Compose file, such as ./data
        volume: String,
        /// The file's path in the volume. A repository gives a directory as a tar archive
        path: String,
        /// Write it to this file, which only you can read
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Delete a snapshot
    Delete {
        /// The project or VM
        name: String,
        /// The snapshot
        snapshot: String,
        #[command(flatten)]
        from: RepositoryArgs,
    },
    /// Take a scheduled snapshot for an agent
    #[command(hide = true)]
    Serve {
        /// The ID of the agent's claim
        run: u32,
        /// Its directory of root images
        images: PathBuf,
    },
}

async fn list(library: &Library, name: Option<&str>, is_json: bool) -> anyhow::Result<ExitCode> {
    library.schedules(name).iter().filter(|_| !is_json).for_each(|schedule| note!("{schedule}"));
    let (all, errors) = library.list(name).await?;
    let (mut table, mut objects) = (Table::new(["SNAPSHOT", "OF", "TIME", "KIND", "IN", "RESTIC ID"]), String::new());
    for Listed { name, .. } in all.iter().filter(|it| it.is_last_of_volume && !is_json) {
        note!("retention spares {name}: later backups may lack one of its volumes (lockstep snapshots delete)");
    }
    for listed in all {
        objects += &format!("{}\n", serde_json::to_string(&listed)?);
        let Listed { name, owner, time, kind, repository, restic_id, .. } = listed;
        let id = format!("{:.8}", restic_id.as_deref().unwrap_or("-"));
        table.row([name, owner.name().into(), time, kind, repository.unwrap_or("cluster".into()), id]);
    }
    print(&if is_json { objects } else { table.to_string() })?;
    errors.iter().for_each(|error| note!("{error:#}"));
    Ok(if errors.is_empty() { ExitCode::SUCCESS } else { FAILED.into() })
}

/// Has `write` write to standard output, or to a file, which is replaced only after its success.
async fn output_to(path: Option<&Path>, write: impl AsyncFnOnce(File) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let Some(path) = path.filter(|path| *path != Path::new("-")) else {
        return write(std::io::stdout().as_fd().try_clone_to_owned()?.into()).await;
    };
    let cannot = || format!("cannot write {}", path.display());
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return write(File::options().write(true).open(path).with_context(cannot)?).await;
    }
    let path = path.canonicalize().or_else(|_| std::path::absolute(path)).with_context(cannot)?;
    let partial = tempfile::NamedTempFile::new_in(path.parent().with_context(cannot)?).with_context(cannot)?;
    write(partial.reopen()?).await?;
    partial.as_file().sync_all()?;
    partial.persist(&path).map(drop).with_context(cannot)
}

/// Runs `lockstep snapshots`.
pub fn run(SnapshotsArgs { arbiter, command }: SnapshotsArgs) -> anyhow::Result<ExitCode> {
    let open = async |from: RepositoryArgs, needs_cluster: bool| {
        let sources = Sources { arbiter: arbiter.clone(), repository: from.repo, env_file: from.env_file };
        Library::open(&sources, needs_cluster).await
    };
    runtime()?.block_on(async {
        match command {
            Command::List { name, from, json } => return list(&open(from, false).await?, name.as_deref(), json).await,
            Command::Take { name } => {
                print(&format!("{}\n", open(RepositoryArgs::default(), true).await?.take(&name).await?))?;
            }
            Command::Restore { choice: ChoiceArgs { name, snapshot, from }, replace, no_start, no_schedule } => {
                let options =
                    Restore { snapshot, replaces: replace, skips_start: no_start, skips_schedule: no_schedule };
                open(from, true).await?.restore(&name, &options).await?;
            }
            Command::Get { choice: ChoiceArgs { name, snapshot, from }, volume, path, output } => {
                let library = open(from, false).await?;
                let get = async |to: File| library.get(&name, snapshot.as_deref(), &volume, &path, to).await;
                output_to(output.as_deref(), get).await?;
            }
            Command::Delete { name, snapshot, from } => {
                open(from, false).await?.delete(&name, &snapshot).await?;
                print(&format!("{snapshot}: deleted\n"))?;
            }
            Command::Serve { run, images } => serve(arbiter.as_ref().context("--arbiter")?, run, images).await?,
        }
        Ok(ExitCode::SUCCESS)
    })
}
