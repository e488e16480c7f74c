//! `lockstep image`: pulls container images, and creates and inspects root images.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use lockstep_admin::prune::Pruned;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::output::visible;
use lockstep_hypervisor::process::runtime;
use lockstep_image::cache;
use lockstep_image::container::{self, Config};
use lockstep_image::reference::Reference;
use lockstep_image::store::{Pulled, Store};
use lockstep_image::tree::{Data, Kind, Tree};
use serde_json::{Value, json};

use super::args::own_cluster::default_arbiter;
use super::args::pull::{self, Policy};
use super::tables::Table;

/// Pull container images, and create and inspect root images: the files of a Linux guest.
#[derive(Debug, clap::Args)]
pub struct ImageArgs {
    #[command(subcommand)]
    command: ImageCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ImageCommand {
    /// Pull a container image from its registry, or the image that its tag stands for now
    ///
    /// It uses the logins of `docker login`, and Docker's mirrors, certificates and proxy variables. With
    /// LOCKSTEP_REGISTRY_MIRROR=URL, Docker Hub's images come only from that registry.
    Pull(PullArgs),
    /// List the images that were pulled
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Remove pulled images, and the layers that no other image has
    ///
    /// Running VMs keep their images. To replay a recording, pull its image again.
    #[command(visible_alias = "rm")]
    Remove {
        /// Their names
        #[arg(value_name = "IMAGE", required = true)]
        images: Vec<Reference>,
    },
    /// Remove the pulled images that have no tag, such as those that a later pull or build has superseded
    ///
    /// It keeps what running processes need, and the VMs of this computer's cluster and of its Compose projects, with
    /// their logs, rollbacks and recordings of --keep-last. It cannot know your own recordings, snapshots and archives.
    Prune {
        /// Also keep what the VMs of this arbiter need
        #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
        arbiter: Option<ArbiterUri>,
        /// Only list what would be removed
        #[arg(long)]
        dry_run: bool,
    },
    /// Create an image from a directory, an archive or a container image
    ///
    /// The same files always give the same image, byte for byte. A container image comes from `docker save`, `podman
    /// save` or `skopeo copy … oci:DIR`; its entry point, environment and working directory are kept.
    Make {
        /// The image to write; an existing one is replaced
        out: PathBuf,
        /// A directory, a tar archive (also with gzip or zstd), or a container image: an OCI layout or the output of `docker
        /// save`
        from: PathBuf,
        /// Rewrite large programs now, so that they start sooner at each boot. The image grows, and differs between
        /// releases
        #[arg(long)]
        rewrite: bool,
    },
    /// Show an image's size, digest and files, and the program that it starts
    Show {
        /// A root image, or the name of a pulled image
        image: PathBuf,
        /// List all files
        #[arg(long)]
        files: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct PullArgs {
    /// Its name: `[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`
    #[arg(value_name = "IMAGE")]
    name: Reference,
    /// Print only the name on standard output
    #[arg(long, short)]
    quiet: bool,
    /// As in Docker, but there is only one platform
    #[arg(long, value_name = "PLATFORM", value_parser = ["linux/amd64"])]
    platform: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(super) struct ListArgs {
    /// Only the images of this name
    #[arg(value_name = "REPOSITORY[:TAG]")]
    name: Option<String>,
    /// Print only their names
    #[arg(long, short, conflicts_with = "json")]
    quiet: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs `lockstep image`.
pub fn run(args: ImageArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        ImageCommand::Pull(args) => pull(args)?,
        ImageCommand::List(args) => list(args)?,
        ImageCommand::Remove { images } => images.iter().try_for_each(remove)?,
        ImageCommand::Prune { arbiter, dry_run } => prune(arbiter, dry_run)?,
        ImageCommand::Make { out, from, rewrite } => {
            let place = out.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
            cache::write(&lockstep_image::files(&from, place)?, &out, rewrite)?;
        }
        ImageCommand::Show { image, files } => super::print(&show(&pulled_or_file(image), files)?)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `lockstep pull`.
pub(super) fn pull(args: PullArgs) -> anyhow::Result<()> {
    let (Pulled { name, digest, .. }, root) = pull::get(&args.name, Policy::Always)?;
    // This adds it to the index, in which a standby and a replay look for it.
    lockstep_machine::machine::root_image::open(&root)?;
    Ok(super::print(&if args.quiet { format!("{name}\n") } else { format!("{name} {digest}\n") })?)
}

/// Runs `lockstep images`.
pub(super) fn list(args: ListArgs) -> anyhow::Result<()> {
    let store = Store::open()?;
    let mut images = store.list()?;
    if let Some(text) = &args.name {
        let wanted: Reference = text.parse()?;
        let has_version = text.rsplit('/').next().is_some_and(|last| last.contains(':'));
        let is_wanted = |name: Reference| {
            (&name.registry, &name.repository) == (&wanted.registry, &wanted.repository)
                && (!has_version || name.version == wanted.version)
        };
        images.retain(|image| image.name.parse().is_ok_and(is_wanted));
    }
    let text = if args.json {
        format!("{:#}\n", Value::from_iter(images.iter().map(|image| json_of(&store, image))))
    } else if args.quiet {
        images.iter().map(|image| format!("{}\n", image.name)).collect()
    } else {
        let mut table = Table::new(["IMAGE", "DIGEST", "SIZE"]);
        for Pulled { name, digest, root, .. } in images {
            table.row([name, digest.short().into(), indicatif::HumanBytes(root.bytes).to_string()]);
        }
        table.to_string()
    };
    Ok(super::print(&text)?)
}

fn json_of(store: &Store, Pulled { name, digest, root, .. }: &Pulled) -> Value {
    json!({ "name": name, "digest": digest, "bytes": root.bytes, "root": store.roots().path(*root) })
}

/// The pulled image with this name, and how its program starts.
pub(super) fn inspect(name: &str) -> anyhow::Result<Option<Value>> {
    let (store, Ok(name)) = (Store::open()?, name.parse::<Reference>()) else { return Ok(None) };
    let Some(image) = store.find(&name)? else { return Ok(None) };
    let (_, tree) = lockstep_machine::image::open(&store.roots().path(image.root))?;
    let mut object = json_of(&store, &image);
    object["config"] = json!(Config::of(&tree)?);
    Ok(Some(object))
}

fn remove(name: &Reference) -> anyhow::Result<()> {
    let removed = Store::open()?.remove(name)?;
    anyhow::ensure!(!removed.is_empty(), "there is no image {name} (lockstep image list)");
    Ok(super::print(&removed.iter().map(|image| format!("removed {}\n", image.name)).collect::<String>())?)
}

fn prune(arbiter: Option<ArbiterUri>, is_dry_run: bool) -> anyhow::Result<()> {
    let mut arbiters = Vec::from_iter(arbiter.into_iter().chain(default_arbiter()));
    arbiters.dedup_by_key(|arbiter| arbiter.to_string());
    let Pruned { kept, removed, bytes } = runtime()?.block_on(lockstep_admin::prune::prune(&arbiters, is_dry_run))?;
    if !removed.is_empty() {
        note!(
            "warning: lockstep cannot know your own recordings, snapshots and archives. If one needs a removed image, \
             pull it again by the name below, or build it again"
        );
    }
    let (remove, free) = if is_dry_run { ("would remove", "would free") } else { ("removed", "freed") };
    let mut text: String =
        kept.iter().map(|(image, user)| format!("kept {} for {}\n", image.name, visible(user))).collect();
    text.extend(removed.iter().map(|image| format!("{remove} {}\n", image.name)));
    Ok(super::print(&format!("{text}{free} {}\n", indicatif::HumanBytes(bytes)))?)
}

/// The root image of the pulled image with this name, unless there is such a file.
fn pulled_or_file(word: PathBuf) -> PathBuf {
    let name = word.to_str().filter(|_| !word.exists()).and_then(|name| name.parse().ok());
    name.and_then(|name| pull::get(&name, Policy::Never).ok()).map_or(word, |(_, root)| root)
}

/// How many directories are shown, beginning with the largest.
const DIRECTORIES: usize = 10;

fn show(path: &Path, all: bool) -> anyhow::Result<String> {
    let (id, tree) = lockstep_machine::image::open(path)?;
    let mut text = String::new();
    if all {
        for (path, id) in tree.walk().skip(1) {
            let node = tree.node(id);
            let target = match &node.kind {
                Kind::Link(target) => format!(" -> {}", visible(&String::from_utf8_lossy(target))),
                _ => String::new(),
            };
            text += &format!(
                "{:04o} {:>5}:{:<5} {:>11} {}{target}\n",
                node.permissions,
                node.user,
                node.group,
                size(&tree, id),
                visible(&path.to_string_lossy())
            );
        }
        return Ok(text);
    }
    let mut files = 0;
    let mut directories: BTreeMap<PathBuf, u64> = BTreeMap::new();
    for (path, id) in tree.walk() {
        files += u64::from(!matches!(tree.node(id).kind, Kind::Directory(_)));
        // Two levels of names are enough to show where the bytes are: /usr/lib, but nothing below it.
        let place = path.parent().unwrap_or(Path::new("/")).components().take(3).collect();
        *directories.entry(place).or_default() += size(&tree, id);
    }
    let mut largest: Vec<(u64, PathBuf)> = directories.into_iter().map(|(path, bytes)| (bytes, path)).collect();
    largest.sort_by(|a, b| b.cmp(a));
    let mut line = |name: &str, value: &str| text += &format!("{name:<12} {}\n", visible(value));
    line("size", &format!("{:.1} MiB", id.bytes as f64 / f64::from(1 << 20)));
    line("digest", &format!("{:032x}", id.digest));
    line("files", &files.to_string());
    let config = Config::of(&tree)?;
    if !config.program().is_empty() {
        line("program", &config.program().join(" "));
    }
    config.working_dir.iter().filter(|directory| !directory.is_empty()).for_each(|value| line("directory", value));
    config.user.iter().filter(|user| !user.is_empty()).for_each(|value| line("user", value));
    config.stop_signal.iter().for_each(|value| line("stop signal", value));
    config.healthcheck.iter().for_each(|check| line("health check", &check.test.join(" ")));
    config.exposed_ports.iter().flat_map(|ports| ports.keys()).for_each(|value| line("port", value));
    container::volumes(&tree)?.iter().for_each(|value| line("volume", value));
    config.env.iter().flatten().for_each(|value| line("environment", value));
    for (bytes, path) in largest.into_iter().take(DIRECTORIES).filter(|(bytes, _)| *bytes > 0) {
        text += &format!("{:>8.1} MiB {}\n", bytes as f64 / f64::from(1 << 20), visible(&path.to_string_lossy()));
    }
    Ok(text)
}

/// Bytes of a regular file; 0 for everything else.
fn size(tree: &Tree, id: usize) -> u64 {
    match &tree.node(id).kind {
        Kind::File(Data::Part { length, .. }) => *length,
        _ => 0,
    }
}
