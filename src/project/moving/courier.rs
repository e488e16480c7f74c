//! Reads and writes Docker's volumes and directories in a process of its own, the courier.
//!
//! That is this very program. If only the engine can reach the files, it runs in a container. So a move also works
//! without root, with a remote or rootless engine, and with any volume driver.
//!
//! With `userns-remap`, data that move in are read in the containers' user namespace, so that a guest sees the owners
//! that its container saw. All other couriers run outside of it, because there they could not name the host's users.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, anyhow, ensure};
use lockstep_docker::client::{Engine, Info};
use lockstep_image::host::gather;
use lockstep_tree::attributes::Provenance;
use lockstep_tree::ids::IdMaps;
use lockstep_tree::kept_file::overwrite;
use lockstep_tree::pack::Packer;
use lockstep_tree::unpack::unpack;
use lockstep_tree::walk::{Disk, Layout, Usage, measure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Marks a courier's container with its project.
const LABEL: &str = "lockstep.courier";
/// What a courier prints after it has written all.
const DONE: &str = "done";

/// Where Docker keeps data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    Volume(String),
    /// A directory of the engine's host.
    Directory(PathBuf),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Volume(name) => write!(f, "Docker's volume `{name}`"),
            Place::Directory(path) => path.display().fmt(f),
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Task {
    Measure,
    /// Measures a place that is to be written.
    Survey,
    /// Like `Survey`, and makes a directory that is missing.
    Prepare,
    /// Measures only the file system.
    Room,
    /// Sends the tree with all attributes, for a copy on the same host.
    PackExactly,
    /// Sends drafts, and then the tree when a byte arrives.
    PackWithDrafts,
    Unpack(Provenance),
    /// Gives the file of this name so many bytes of new contents, after copying it aside.
    Overwrite {
        name: String,
        aside: String,
        bytes: u64,
    },
}

impl Task {
    fn writes(&self) -> bool {
        matches!(self, Task::Prepare | Task::Unpack(_) | Task::Overwrite { .. })
    }

    /// Whether the task must see the owners as the host does, and not as the services do.
    fn needs_host_ids(&self) -> bool {
        match self {
            Task::Measure | Task::PackWithDrafts => false,
            Task::Survey
            | Task::Prepare
            | Task::Room
            | Task::PackExactly
            | Task::Unpack(_)
            | Task::Overwrite { .. } => true,
        }
    }
}

#[derive(Serialize, Deserialize)]
enum Order {
    Files(Task, Layout<PathBuf>),
    /// Prints the mappings of the courier's user namespace.
    IdMaps,
}

/// Carries out the order that a move gives a courier.
pub fn serve(order: &str) -> anyhow::Result<()> {
    // The standard output itself would look for the ends of lines.
    let mut output = File::from(std::os::fd::AsFd::as_fd(&io::stdout()).try_clone_to_owned()?);
    let (task, layout) = match serde_json::from_str(order).context("the order is damaged")? {
        Order::Files(task, layout) => (task, layout),
        Order::IdMaps => return Ok(serde_json::to_writer(output, &IdMaps::of_this_process()?)?),
    };
    if task.writes() {
        std::fs::create_dir_all(&layout.root)?;
    }
    match task {
        Task::Measure | Task::Survey | Task::Prepare => Ok(serde_json::to_writer(output, &measure(&layout)?)?),
        Task::Room => Ok(serde_json::to_writer(output, &Disk::at(&layout.root)?)?),
        Task::PackExactly => Packer::exact(output).tree(&layout),
        Task::PackWithDrafts => {
            let mut packer = Packer::new(output);
            packer.drafts(&layout)?;
            io::stdin().read_exact(&mut [0]).context("the move was given up")?;
            packer.tree(&layout)
        }
        Task::Unpack(provenance) => {
            unpack(io::stdin().lock(), &layout, &provenance)?;
            Ok(output.write_all(DONE.as_bytes())?)
        }
        Task::Overwrite { name, aside, bytes } => {
            overwrite(&layout.root.join(name), &layout.root.join(aside), io::stdin().lock(), bytes)?;
            Ok(output.write_all(DONE.as_bytes())?)
        }
    }
}

/// A courier that runs. It ends when its pipes are closed.
pub struct Courier {
    child: Child,
    messages: File,
}

impl Courier {
    /// Waits for its end. `result` is that of this side of its pipes, which must be closed by now.
    pub fn end<T>(mut self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        let (status, mut said) = (self.child.wait()?, Vec::new());
        self.messages.rewind().and_then(|()| self.messages.take(4096).read_to_end(&mut said))?;
        let said = String::from_utf8_lossy(&said);
        let said = Vec::from_iter(said.lines().map(|line| line.trim_start_matches("lockstep: ")));
        match result {
            Ok(value) if status.success() => {
                said.iter().for_each(|line| note!("{line}"));
                Ok(value)
            }
            Ok(_) => Err(anyhow!("{} ({status})", said.join(" "))),
            Err(error) if said.is_empty() => Err(error),
            Err(error) => Err(anyhow!("{error:#}: {}", said.join(" "))),
        }
    }
}

/// Starts the couriers of one project. All calls block.
#[derive(Clone)]
pub struct Couriers {
    engine: Engine,
    shares_files: bool,
    remaps_users: bool,
    /// The directory of the engine's volumes.
    volumes: PathBuf,
    project: String,
    /// Whether the engine has got their image.
    has_image: Arc<Mutex<bool>>,
}

/// Removes the couriers' containers and image when it is dropped.
pub struct Dismissal(Couriers);

impl Drop for Dismissal {
    fn drop(&mut self) {
        if *self.0.has_image.lock().unwrap_or_else(PoisonError::into_inner) {
            self.0.remove().unwrap_or_else(|error| note!("warning: {error:#}"));
        }
    }
}

impl Couriers {
    /// Removes what a killed command has left.
    pub fn new(engine: &Engine, info: &Info, project: &str) -> anyhow::Result<(Self, Dismissal)> {
        let (shares_files, remaps_users, has_image) = (engine.shares_files(info), info.remaps_users(), Arc::default());
        let volumes = info.docker_root_dir.join("volumes");
        let couriers = Couriers {
            engine: engine.clone(),
            shares_files,
            remaps_users,
            volumes,
            project: project.into(),
            has_image,
        };
        couriers.remove().map(|()| (couriers.clone(), Dismissal(couriers)))
    }

    fn image(&self) -> String {
        format!("lockstep-courier:{:016x}", xxhash_rust::xxh3::xxh3_64(self.project.as_bytes()))
    }

    fn remove(&self) -> anyhow::Result<()> {
        let filter = format!("--filter=label={LABEL}={}", self.project);
        for container in self.engine.answer(&["ps", "--all", "--quiet", &filter])?.lines() {
            // It may be removing itself.
            let _ = self.engine.order(&["rm", "--force", container]);
        }
        if !self.engine.answer(&["images", "--quiet", &self.image()])?.is_empty() {
            self.engine.order(&["rmi", "--force", &self.image()])?;
        }
        Ok(())
    }

    /// The path at which this process can reach a place.
    fn path_of(&self, place: &Place) -> Option<PathBuf> {
        match place {
            _ if !self.shares_files => None,
            Place::Directory(path) => Some(path.clone()),
            // Other volumes are mounted only while a container has them.
            Place::Volume(name) => {
                let volume = self.engine.volume(name).ok()?;
                let is_plain = volume.driver == "local" && volume.options.is_empty() && volume.mountpoint.is_dir();
                is_plain.then_some(volume.mountpoint)
            }
        }
    }

    /// The command for a container with these further options of `docker run`.
    fn container(&self, options: &[String]) -> anyhow::Result<Command> {
        let program = std::env::current_exe()?;
        let mut has_image = self.has_image.lock().unwrap_or_else(PoisonError::into_inner);
        if !*has_image {
            let files = gather(&program, &[], Path::new("/"), "".as_ref(), &[])?.tree;
            self.engine.load(&self.image(), &files, &serde_json::json!({}))?;
            *has_image = true;
        }
        let mut command = Command::new("docker");
        command.args(["run", "--rm", "--interactive", "--network=none", "--log-driver=none", "--read-only"]);
        // The capability is for the attributes `trusted.*`.
        command.args(["--cap-add=SYS_ADMIN", "--security-opt=label=disable"]).args(options);
        command.arg(format!("--label={LABEL}={}", self.project)).arg(self.image()).arg(program);
        Ok(command)
    }

    /// The command for a container with these places, and where it has them.
    fn in_container(&self, task: &Task, layout: &Layout<Place>) -> anyhow::Result<(Command, Layout<PathBuf>)> {
        let (writes, mut count) = (task.writes(), 0);
        let mut options = Vec::from_iter((self.remaps_users && task.needs_host_ids()).then(|| "--userns=host".into()));
        let inside = layout.try_map(|place| {
            count += 1;
            let target = format!("/lockstep-{count}");
            let rest = format!("target={target}{}", if writes { "" } else { ",readonly" });
            options.push(match place {
                Place::Volume(name) => format!("--mount=type=volume,source={name},volume-nocopy,{rest}"),
                // Only this form makes a directory that is missing.
                Place::Directory(path) if writes => format!("--volume={}:{target}", path.to_str()?),
                Place::Directory(path) => {
                    format!("--mount=type=bind,\"source={}\",{rest}", path.to_str()?.replace('"', "\"\""))
                }
            });
            Some(target.into())
        });
        Ok((self.container(&options)?, inside.context("a path is not UTF-8")?))
    }

    pub fn start(&self, task: Task, layout: &Layout<Place>) -> anyhow::Result<(Courier, ChildStdin, ChildStdout)> {
        match layout.try_map(|place| self.path_of(place)) {
            Some(paths) => self.start_here(task, &paths),
            None => {
                let (command, paths) = self.in_container(&task, layout)?;
                spawn(command, &Order::Files(task, paths))
            }
        }
    }

    /// Starts a courier for files of this computer.
    pub(crate) fn start_here(
        &self,
        task: Task,
        paths: &Layout<PathBuf>,
    ) -> anyhow::Result<(Courier, ChildStdin, ChildStdout)> {
        spawn(Command::new(std::env::current_exe()?), &Order::Files(task, paths.clone()))
    }

    /// How the files of a volume are to be written for this engine.
    pub(crate) fn provenance_of_volumes(&self) -> anyhow::Result<Provenance> {
        if !self.remaps_users {
            return Ok(Provenance::Volume);
        }
        let maps = answer_of(spawn(self.container(&[])?, &Order::IdMaps)?);
        maps.map(Provenance::RemappedVolume).context("cannot read the mapping of Docker's userns-remap")
    }

    /// `task`: [`Task::Measure`], [`Task::Survey`] or [`Task::Prepare`].
    pub fn measure(&self, task: Task, layout: &Layout<Place>) -> anyhow::Result<Usage> {
        answer_of(self.start(task, layout)?).with_context(|| format!("cannot read {}", layout.root))
    }

    /// The file system on which a new entry of this directory would be.
    pub fn disk_at(&self, directory: &Path) -> anyhow::Result<Disk> {
        let disk = answer_of(self.start(Task::Room, &Layout::whole(Place::Directory(directory.into())))?);
        match directory.parent() {
            // A container cannot mount a directory that is missing.
            Some(parent) if disk.is_err() => self.disk_at(parent),
            _ => disk.with_context(|| format!("cannot read {}", directory.display())),
        }
    }

    /// The file system on which a new volume would be.
    pub fn disk_of_volumes(&self) -> anyhow::Result<Disk> {
        if self.shares_files {
            return self.disk_at(&self.volumes);
        }
        let command = self.container(&["--mount=type=volume,target=/lockstep-1".into()])?;
        let disk = answer_of(spawn(command, &Order::Files(Task::Room, Layout::whole("/lockstep-1".into())))?);
        disk.context("cannot measure the room for Docker's volumes")
    }

    /// Makes a place equal to the tree that `write` sends.
    pub fn write(
        &self,
        layout: &Layout<Place>,
        provenance: Provenance,
        write: impl FnOnce(ChildStdin) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.send(Task::Unpack(provenance), layout, write)
    }

    /// Carries out a task that takes what `write` sends.
    pub(crate) fn send(
        &self,
        task: Task,
        layout: &Layout<Place>,
        write: impl FnOnce(ChildStdin) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (courier, input, output) = self.start(task, layout)?;
        let (written, answer) = (write(input), io::read_to_string(output));
        let confirmed = written.and_then(|()| {
            ensure!(answer? == DONE, "the copy is incomplete");
            Ok(())
        });
        courier.end(confirmed).with_context(|| format!("cannot write {}", layout.root))
    }

    /// Makes an exact copy.
    pub fn copy(&self, from: &Place, to: &Place) -> anyhow::Result<()> {
        self.write(&Layout::whole(to.clone()), Provenance::Host, |mut input| {
            let (courier, _, mut output) = self.start(Task::PackExactly, &Layout::whole(from.clone()))?;
            // Between two pipes it would use `splice`, which fails once the reader is done, even with nothing to copy.
            let copied = io::copy(&mut output as &mut dyn Read, &mut input);
            drop(output);
            courier.end(copied.map(drop).map_err(Into::into)).with_context(|| format!("cannot read {from}"))
        })
    }
}

/// What a courier prints before it ends.
fn answer_of<T: DeserializeOwned>((courier, _, output): (Courier, ChildStdin, ChildStdout)) -> anyhow::Result<T> {
    courier.end(serde_json::from_reader(io::BufReader::new(output)).ok().context("it was not measured"))
}

fn spawn(mut command: Command, order: &Order) -> anyhow::Result<(Courier, ChildStdin, ChildStdout)> {
    let messages = tempfile::tempfile()?;
    command.args(["compose", "courier"]).arg(serde_json::to_string(order)?);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(messages.try_clone()?).spawn()?;
    let (input, output) = child.stdin.take().zip(child.stdout.take()).expect("they are piped");
    Ok((Courier { child, messages }, input, output))
}
