//! `lockstep store`: a storage node.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use lockstep_cluster::files::space::{ImagesOfLogs, delete, unneeded_images};
use lockstep_cluster::records::replica_entry::reachable;
use lockstep_health::web::{Metrics, Report, Source};
use lockstep_hypervisor::host::machine_log::replayer::{NodeReplayer, OpeningImage};
use lockstep_hypervisor::process::{raise_descriptor_limit, runtime};
use lockstep_hypervisor::units;
use lockstep_image::roots::Roots;
use lockstep_machine::log::file::LogReader;
use lockstep_operations::volumes::{NODE_TIMEOUT, state_of};
use lockstep_os::priority::{limit_realtime_share, set_lowest_realtime_priority};
use lockstep_os::task::AnyFuture;
use lockstep_store::blocks::store::Store;
use lockstep_store::catalogue::{CatalogueError, Known};
use lockstep_store::chain::config::NodeId;
use lockstep_store::daemon::number::{self, Number};
use lockstep_store::daemon::{self, Plan};
use lockstep_store::link;
use lockstep_store::machine_log::archive::Archive;
use lockstep_store::machine_log::keeper::Policy;
use lockstep_store::machine_log::retention::{Retention, newest_snapshots, own_images};
use lockstep_store::nbd::protocol;
use lockstep_store::space::reclaim::{Disposable, Holder, Reason, Reclaimer};
use lockstep_store::space::{self, Limits};
use lockstep_store::wire::DiskHealth;
use lockstep_transport::Service;
use tokio::time::{sleep, timeout};

use super::args::hosts::address;
use super::args::http::HttpArgs;
use super::args::listen::{listen, wait_for_predecessor};
use super::volume::CatalogueArgs;

/// The time between two attempts of a new disk to replace a lost one.
const NUMBER_PAUSE: Duration = Duration::from_secs(1);

/// Run a storage node. The nodes keep volumes (disks that no single host holds) and the logs of VMs.
///
/// Each volume has a chain of nodes, each with a whole copy. While one of them lives, the volume can
/// be read and written, and nothing that was written is lost. Start each node with its own number:
///
///   a$ lockstep store --id 1 --listen 10.0.0.1:7720 --arbiter zk://10.0.0.21,10.0.0.22,10.0.0.23
///   b$ lockstep store --id 2 --listen 10.0.0.2:7720 --arbiter zk://10.0.0.21,10.0.0.22,10.0.0.23
///   c$ lockstep store --id 3 --listen 10.0.0.3:7720 --arbiter zk://10.0.0.21,10.0.0.22,10.0.0.23
///
/// Then run `lockstep volume create NAME …`. Every node serves every volume by NBD: nbd://10.0.0.1/NAME
///
/// If a node has lost its disk, start it again with an empty directory, at its old address or with its
/// old number (--id): it gets new copies of its volumes from the others. Logs of VMs get another node by
/// themselves. If a node is only gone, those of running VMs do after ten minutes. `--remove` does not wait.
#[derive(Clone, Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct StoreArgs {
    /// Number of this node; by default the one that its data belong to. Without data: that of the node that had this
    /// address, or a free one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    id: Option<u32>,
    /// Address of this node, where other nodes and clients reach it: HOST:PORT
    #[arg(long, value_name = "ADDR", value_parser = address, required_unless_present = "remove")]
    listen: Option<String>,
    /// Address of this node for NBD clients: HOST:PORT; by default the host in --listen, with port 10809
    #[arg(long, value_name = "ADDR", value_parser = address)]
    nbd: Option<String>,
    /// Directory for this node's copies; by default /var/lib/lockstep/store-N
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Name of the site where this node is, such as a building. The nodes that keep the log of a virtual machine are at
    /// different sites, if there are enough; by default, this host is a site of its own
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
    /// Time between two snapshots of a VM whose log this node keeps, in seconds; 0: make none here
    ///
    /// The node makes them by replaying the log. It gets the root image of a Linux program from an
    /// agent. If there are none, run `lockstep image show FILE` once on this host.
    #[arg(long, value_name = "SECONDS", value_parser = units::seconds, default_value_t = 60)]
    snapshot_every: u64,
    /// Make no snapshots of a VM whose host makes them (--snapshot-after of `primary`). Agents start their nodes so
    #[arg(long)]
    prefer_host_snapshots: bool,
    /// Directory for the root images that it gets from agents; by default `images` in --data
    #[arg(long, value_name = "DIR")]
    images: Option<PathBuf>,
    /// How far back such a VM can be restored (`lockstep history`), if it has no disk: 90s, 2h, 7days. Use the same
    /// value on all nodes, because the shortest one counts
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    history: Duration,
    /// The most space for the history of all VMs on this node; by default a quarter of the file system. The oldest
    /// snapshots go first, on all nodes
    #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
    history_budget: Option<u64>,
    /// Keep this much of the disk free for volumes and machine logs; by default 1G, or a quarter of a smaller file
    /// system. History gives way when less is free
    #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
    keep_free: Option<u64>,
    /// Move older snapshots, with the log between them, to this archive, so that VMs can be restored from there:
    /// file:///DIRECTORY, or s3://BUCKET/PATH if lockstep was built with the feature `s3`. Use the same on all nodes
    #[arg(long, value_name = "URL", env = "LOCKSTEP_ARCHIVE", hide_env_values = true)]
    archive: Option<String>,
    /// Run no node, but remove the one with this number, which does not come back. The logs that it kept get another
    /// node at once, if there is one
    #[arg(long, value_name = "N", conflicts_with_all = ["id", "listen", "nbd", "data", "site"])]
    remove: Option<NodeId>,
    #[command(flatten)]
    catalogue: CatalogueArgs,
    #[command(flatten)]
    http: HttpArgs,
}

/// Runs `lockstep store`.
pub fn run(args: StoreArgs) -> anyhow::Result<ExitCode> {
    if let Some(node) = args.remove {
        return remove(&args.catalogue, node);
    }
    let listen_at = args.listen.context("--listen")?;
    let (host, _) = listen_at.rsplit_once(':').context("an address is HOST:PORT")?;
    let nbd = args.nbd.clone().unwrap_or_else(|| format!("{host}:{}", protocol::PORT));
    let data = match (args.data, args.id) {
        (Some(data), _) => data,
        (None, Some(id)) => format!("/var/lib/lockstep/store-{id}").into(),
        (None, None) => bail!("a node needs a number (--id) or a directory with its data (--data)"),
    };
    let site = match args.site {
        Some(site) => site,
        None => nix::unistd::gethostname()?.to_string_lossy().into_owned(),
    };
    let archive = args.archive.as_deref().map(Archive::open).transpose().context("--archive")?;
    let register = args.catalogue.open()?;
    lockstep_hypervisor::files::create_private_directory(&data)?;
    wait_for_predecessor([&listen_at, &nbd], || Store::is_in_use(&data));
    lockstep_hypervisor::output::messages::write_in_background();
    super::allocator::tune_for_store();
    let mut limits = Limits::default();
    (limits.reserve, limits.history) = (args.keep_free, args.history_budget);
    space::configure(limits);
    // Each log of a machine takes five, and more for its connections.
    raise_descriptor_limit();
    node_runtime().context("cannot start the I/O runtime")?.block_on(async {
        let mut stopped = std::pin::pin!(lockstep_hypervisor::process::signalled());
        let servers = args.catalogue.arbiter.servers();
        let listener = listen(&listen_at, "--listen", Service::Storage).await?;
        let address = reachable(listener.local_addr()?, &servers);
        let nbd = listen(&nbd, "--nbd", Service::Nbd).await?.into_socket();
        let nbd_address = reachable(nbd.local_addr()?, &servers);
        let id = match args.id {
            Some(id) => id,
            None => {
                let known = args.catalogue.read().await?;
                tokio::select! {
                    id = own_number(&known, &data, [&address, &nbd_address, &site]) => id?,
                    _ = &mut stopped => return Ok(ExitCode::SUCCESS),
                }
            }
        };
        note!("storage node {id} at {address}, NBD at {nbd_address}, data in {}", data.display());
        let (own, arbiter) = (address.clone(), args.catalogue.arbiter.clone());
        let report = move || -> AnyFuture<Report> { Box::pin(report(own.clone())) };
        args.http.ordering_at(&arbiter).serve(|| Source::cluster(arbiter), Box::new(report)).await?;
        let (listener, nbd) = ((listener, address), (nbd, nbd_address));
        let has_disk = |snapshot: &Path| Some(LogReader::open(snapshot).ok()?.boot().needs_disk());
        let (retention, _history) = Retention::start(&data, has_disk)?;
        // Any other directory may be an agent's.
        let fetched = OwnImages { data: data.clone(), of_snapshots: ImagesOfLogs::default() };
        let _images = args.images.is_none().then(|| Reclaimer::start(data.clone(), fetched)).transpose()?;
        let images = Roots::at(args.images.unwrap_or_else(|| own_images(&data)));
        let arbiter = args.catalogue.arbiter.clone();
        let _fetching = lockstep_cluster::files::images::fetch_when_needed(&arbiter, Some(images.clone()))?;
        let open_image = Box::new(move |id| -> OpeningImage {
            let (arbiter, images) = (arbiter.clone(), images.clone());
            Box::pin(async move { lockstep_cluster::files::images::open(&arbiter, id, Some(images)).await })
        });
        let plan = Plan { id, data, site, archive: args.archive, listener, nbd, register };
        let policy = Policy { every: Duration::from_secs(args.snapshot_every), history: args.history, archive };
        let snapshots = |known: Known, me| {
            let replayer = NodeReplayer { open_image, known: known.clone() };
            retention.preferring_hosts(args.prefer_host_snapshots).run(known, me, policy, replayer)
        };
        let stopped = async {
            stopped.await;
            lockstep_cluster::local_system::shutdown::await_replicas().await;
        };
        daemon::run(plan, snapshots, stopped).await?;
        Ok(ExitCode::SUCCESS)
    })
}

/// The root images in a node's own directory. Those of its machine logs stay.
struct OwnImages {
    data: PathBuf,
    of_snapshots: ImagesOfLogs,
}

impl Holder for OwnImages {
    fn list(&mut self) -> Vec<Disposable> {
        let Ok(snapshots) = newest_snapshots(&self.data) else { return Vec::new() };
        unneeded_images(&Roots::at(own_images(&self.data)), &self.of_snapshots.of(snapshots))
    }

    fn give_up(&mut self, file: &Disposable, _: Reason) -> std::io::Result<()> {
        delete(file)
    }
}

/// A write passes the workers of each node twice, and must not wait for a busy guest there. So they get a real-time
/// priority, and at most half of the processors.
fn node_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    thread_local!(static IS_REALTIME: bool = set_lowest_realtime_priority());
    limit_realtime_share()?;
    let half = std::thread::available_parallelism().map_or(0, |processors| processors.get() / 2);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if half > 0 {
        // The hook for a thread's start would also reach those for blocking work.
        builder.worker_threads(half).on_thread_park(|| IS_REALTIME.with(|_| ()));
    }
    builder.thread_name("store").enable_all().build()
}

/// Whether the node at `address` can take writes, and its metrics.
async fn report(address: String) -> Report {
    let mut metrics = Metrics::default();
    let (state, disk) = match timeout(NODE_TIMEOUT, link::health(Some(address))).await {
        Ok(Ok(health)) => health,
        Ok(Err(error)) => return Report { ready: Err(error.to_string()), metrics },
        Err(_) => return Report { ready: Err("the node does not answer".into()), metrics },
    };
    let full = f64::from(u8::from(state.is_full));
    metrics.gauge("lockstep_store_full", "Whether the node's disk has no room for writes", &[], full);
    metrics.gauge("lockstep_store_volumes", "Volumes that the node keeps", &[], state.volumes.len() as f64);
    for (number, volume) in &state.volumes {
        let (of, status) = ([("volume", number.to_string())], &volume.status);
        let of = of.each_ref().map(|(name, value)| (*name, value.as_str()));
        let uncommitted = status.last.number.saturating_sub(status.committed.number);
        let help = "Writes that not all nodes of the volume have";
        metrics.gauge("lockstep_store_uncommitted_writes", help, &of, uncommitted as f64);
        metrics.gauge("lockstep_store_copies", "Nodes that have the whole volume", &of, volume.chain.copies() as f64);
        metrics.counter("lockstep_store_reads", "Reads that the node has answered", &of, volume.reads);
    }
    let ready = match disk {
        DiskHealth::Ok => Ok(()),
        DiskHealth::Full => Err("the node's disk has no room for writes".into()),
        sick => Err(format!("the node's disk is {sick}")),
    };
    Report { ready, metrics }
}

/// Removes a node that does not run any more.
fn remove(catalogue: &CatalogueArgs, node: NodeId) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let known = catalogue.read().await?;
        if let Some(record) = known.newest().catalogue.nodes.get(&node)
            && state_of(record).await.is_some()
        {
            return Err(CatalogueError::NodeRuns(node, record.address.clone()).into());
        }
        known.change(move |new| new.catalogue.remove_node(node)).await?;
        Ok(ExitCode::SUCCESS)
    })
}

/// The number of the node with this data. If it has none yet, it gets one, with these addresses and this site.
async fn own_number(known: &Known, data: &Path, place: [&str; 3]) -> anyhow::Result<u32> {
    let mut said = None;
    loop {
        let found = number::find(known, data, place).await?;
        match &found {
            Number::Own(node) => return Ok((*node).try_into()?),
            Number::Inherited(node) => {
                note!("{} is empty: it replaces the disk of storage node {node}, and gets new copies", data.display());
                return Ok((*node).try_into()?);
            }
            Number::Withheld(..) if said.as_ref() == Some(&found) => {}
            Number::Withheld(node, needed) => note!(
                "{} is empty, and waits to replace the disk of storage node {node}: {needed}. If that disk is not \
                 mounted, mount it. To give it up: lockstep store --remove {node}",
                data.display()
            ),
        }
        said = Some(found);
        sleep(NUMBER_PAUSE).await;
    }
}
