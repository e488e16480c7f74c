//! Serves an agent's port.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use lockstep_image::blocks::{Hashes, MOST_BYTES};
use lockstep_image::cache;
use lockstep_image::delta::DeltaFile;
use lockstep_image::file::Part;
use lockstep_image::roots::{RootId, Roots};
use lockstep_machine::machine::root_index;
use lockstep_os::task;
use lockstep_store::space::FileSystem;
use lockstep_store::space::usage::FileSystemUsage;
use lockstep_store::wire::{self, FrameError};
use lockstep_transport::accept::Acceptor;
use lockstep_transport::{Listener, Role, Service, Stream};
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;
use tempfile::NamedTempFile;
use tokio::sync::Semaphore;

use super::{
    Answer, Directory, Listed, Request, UNKNOWN_REQUEST, blocking, blocks, is_name, receive_file, send, send_file,
};
use crate::local_system::reporter::Reporter;

/// The port of an agent, if it is free.
pub const DEFAULT_PORT: u16 = 7730;

/// The most requests that are served at a time.
const MOST_REQUESTS: usize = 32;

/// The most files of a directory that are listed.
const MOST_LISTED: usize = 2000;

/// Counts what uses the host's space.
type Count = Arc<dyn Fn() -> io::Result<Vec<FileSystemUsage>> + Send + Sync>;

/// An agent's port.
pub struct Server {
    listener: Listener,
    data: Arc<Path>,
    count: Count,
    reporter: Option<Arc<Reporter>>,
}

// Its callback only counts files, so a panic leaves nothing half changed.
impl std::panic::UnwindSafe for Server {}
impl std::panic::RefUnwindSafe for Server {}

impl Server {
    /// Listens for requests for the files in the agent's directory `data`. Without a `port`, it takes
    /// [`DEFAULT_PORT`], or any free one if that is in use.
    pub async fn bind(address: IpAddr, port: Option<u16>, data: &Path) -> io::Result<Self> {
        // The roles are those of a VM's console port: a host serves hosts and operators.
        let bind = |port| Listener::bind((address, port), Service::Control);
        let listener = match bind(port.unwrap_or(DEFAULT_PORT)).await {
            Err(error) if error.kind() == ErrorKind::AddrInUse && port.is_none() => bind(0).await?,
            bound => bound?,
        };
        Ok(Server {
            listener,
            data: data.into(),
            reporter: None,
            count: Arc::new(|| Err(io::Error::other("it counts no files"))),
        })
    }

    /// Has it answer with the result of `count` when it is asked what uses the host's space.
    pub fn with_usage(self, count: impl Fn() -> io::Result<Vec<FileSystemUsage>> + Send + Sync + 'static) -> Self {
        Server { count: Arc::new(count), ..self }
    }

    /// Also serves the reports of this reporter.
    pub fn with_reporter(self, reporter: Reporter) -> Self {
        Server { reporter: Some(Arc::new(reporter)), ..self }
    }

    /// Where it listens.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves requests until the future is dropped.
    pub async fn serve(self) {
        let mut acceptor = Acceptor::new("clients of the agent");
        let places = Arc::new(Semaphore::new(MOST_REQUESTS));
        loop {
            let (mut stream, request) = acceptor.next(|| self.listener.accept(), greet).await;
            let Ok(place) = places.clone().try_acquire_owned() else {
                // This cannot wait: nothing was sent on the connection yet.
                let _ = send(&mut stream, &Answer::Refused(format!("it serves {MOST_REQUESTS} others"))).await;
                continue;
            };
            let (data, count, reporter) = (self.data.clone(), self.count.clone(), self.reporter.clone());
            task::spawn(async move {
                if let Err(error) = answer(&mut stream, request, &data, count, reporter.as_deref()).await {
                    tracing::info!(%error, "a request for a file has failed");
                }
                drop(place);
            });
        }
    }
}

/// Reads a connection's request, and refuses it if its client may not make it.
async fn greet(mut stream: Stream, _: SocketAddr) -> Option<(Stream, Request)> {
    let refusal = match wire::read(&mut stream).await {
        Ok((request, _)) => match permit(&stream, &request) {
            Ok(()) => return Some((stream, request)),
            Err(refusal) => refusal,
        },
        Err(FrameError::Meaning(_)) => UNKNOWN_REQUEST.into(),
        Err(_) => return None,
    };
    let _ = send(&mut stream, &Answer::Refused(refusal)).await;
    None
}

fn permit(client: &Stream, request: &Request) -> Result<(), String> {
    let (directory, name) = match request {
        Request::List(directory) => (directory, None),
        Request::Fetch(directory, name, _) => (directory, Some(name)),
        Request::PutImage(name, _) | Request::PutBlocks(name, _) | Request::FetchBlocks(name) => {
            (&Directory::Images, Some(name))
        }
        Request::HasFile(_) | Request::Usage => (&Directory::Images, None),
        Request::Report => return Ok(()),
    };
    if name.is_some_and(|name| !is_name(name)) {
        return Err("that is no name of a file".into());
    }
    if matches!(directory, Directory::Recordings(_)) && client.peer_lacks(Role::Operator) {
        return Err("recordings have the guest's secrets, and need an operator's keys".into());
    }
    Ok(())
}

async fn answer(
    stream: &mut Stream,
    request: Request,
    data: &Path,
    count: Count,
    reporter: Option<&Reporter>,
) -> io::Result<()> {
    let answer = match request {
        Request::List(directory) => {
            let path = directory.path(data);
            blocking(move || list(&path)).await.map(Answer::Listed)
        }
        Request::Fetch(directory, name, from) => {
            let data = data.to_owned();
            match blocking(move || open_served(&data, &directory, &name)).await {
                Ok((file, length)) => {
                    let bytes = length.saturating_sub(from);
                    send(stream, &Answer::Follows(bytes)).await?;
                    return send_file(Part::new(Box::new(file), from, bytes), bytes, stream, |_| ()).await;
                }
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(Answer::Missing),
                Err(error) => Err(error),
            }
        }
        Request::FetchBlocks(name) => {
            let data = data.to_owned();
            let open = move || {
                let (file, bytes) = open_served(&data, &Directory::Images, &name)?;
                check_size(bytes)?;
                let stored = Hashes::stored(&Directory::Images.path(&data).join(name), bytes);
                Ok((stored.map_or_else(|| Hashes::of(&file, bytes), Ok)?, file, bytes))
            };
            match blocks::working(stream, blocking(open)).await {
                Ok((hashes, file, bytes)) => {
                    send(stream, &Answer::Follows(bytes)).await?;
                    return blocks::offer(stream, file, bytes, &hashes, |_, _| ()).await.map_err(io::Error::other);
                }
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(Answer::Missing),
                Err(error) => Err(error),
            }
        }
        Request::Report => match reporter {
            Some(reporter) => {
                serde_json::to_string(&reporter.report().await).map(Answer::Report).map_err(io::Error::from)
            }
            None => Ok(Answer::Missing),
        },
        Request::HasFile(path) => {
            blocking(move || Ok(if path.is_file() { Answer::Stored } else { Answer::Missing })).await
        }
        Request::Usage => blocking(move || Ok(Answer::Usage(serde_json::to_string(&count()?)?))).await,
        Request::PutImage(name, bytes) => receive_image(stream, data, &name, bytes).await,
        Request::PutBlocks(name, bytes) => receive_blocks(stream, data, &name, bytes).await,
    };
    send(stream, &answer.unwrap_or_else(|error| Answer::Refused(error.to_string()))).await
}

/// A VM's process writes some of the directories, and a guest may have taken control of it. So no symbolic link is
/// followed there.
fn open_directory(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?)
}

fn list(path: &Path) -> io::Result<Vec<Listed>> {
    match open_directory(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        opened => drop(opened?),
    }
    let listed = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok().filter(|name| is_name(name))?;
        let file = entry.metadata().ok().filter(fs::Metadata::is_file)?;
        let modified_ms = file.modified().ok()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        Some(Listed { name, bytes: file.len(), modified_ms })
    };
    let mut files: Vec<Listed> = fs::read_dir(path)?.flatten().filter_map(listed).take(MOST_LISTED + 1).collect();
    if files.len() > MOST_LISTED {
        return Err(io::Error::other(format!("the directory has more than {MOST_LISTED} files")));
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}

/// Opens a file. Also returns its length.
fn open_served(data: &Path, directory: &Directory, name: &str) -> io::Result<(DeltaFile, u64)> {
    let path = directory.path(data);
    let file = match (open_file(&path, name), directory) {
        (Ok(file), Directory::Images) => DeltaFile::of(file, &path.join(name))?,
        (Err(error), Directory::Images) if error.kind() == ErrorKind::NotFound => open_used_image(data, name)?,
        (opened, _) => opened?.into(),
    };
    file.length().map(|bytes| (file, bytes))
}

fn open_file(directory: &Path, name: &str) -> io::Result<File> {
    // Opening a named pipe would wait for its writer.
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let file = File::from(openat(open_directory(directory)?, name, flags, Mode::empty())?);
    if file.metadata()?.is_file() { Ok(file) } else { Err(ErrorKind::NotFound.into()) }
}

/// Opens an image that a VM of this host has used although it is not in [`Directory::Images`]: one that was named with
/// `--root`. Its file may have been replaced since.
fn open_used_image(data: &Path, name: &str) -> io::Result<DeltaFile> {
    let index = cache::directory().unwrap_or_else(|| data.join(cache::BELOW_CACHE_HOME)).join(cache::INDEX);
    let digest = name.strip_suffix(".img").and_then(|digest| u128::from_str_radix(digest, 16).ok());
    let digest = digest.ok_or(ErrorKind::NotFound)?;
    let is_intact = |path: &PathBuf| RootId::of(path).is_ok_and(|found| found.digest == digest);
    let path = root_index::paths(&index, digest).into_iter().find(is_intact).ok_or(ErrorKind::NotFound)?;
    let (directory, name) =
        path.parent().zip(path.file_name().and_then(|name| name.to_str())).ok_or(ErrorKind::NotFound)?;
    DeltaFile::of(open_file(directory, name)?, &path)
}

/// The directory and the identity of an image that is put.
fn destination(data: &Path, name: &str, bytes: u64) -> io::Result<(Roots, RootId)> {
    let digest = name.strip_suffix(".img").and_then(|digest| u128::from_str_radix(digest, 16).ok());
    let digest = digest.ok_or_else(|| io::Error::other("that is no name of an image"))?;
    Ok((Roots::at(Directory::Images.path(data)), RootId { bytes, digest }))
}

/// Receives an image, unless it is there and intact. It gets its name only if that is its digest.
async fn receive_image(stream: &mut Stream, data: &Path, name: &str, bytes: u64) -> io::Result<Answer> {
    let (roots, id) = destination(data, name, bytes)?;
    let Some(new) = make_room(roots.clone(), id).await? else { return Ok(Answer::Stored) };
    send(stream, &Answer::Ready).await?;
    receive_file(stream, bytes, new.as_file().try_clone()?, |_| ()).await?;
    blocking(move || roots.add(new, Some(id)).map(|_| Answer::Stored)).await
}

/// Like `receive_image`, and copies the blocks that other images have.
async fn receive_blocks(stream: &mut Stream, data: &Path, name: &str, bytes: u64) -> io::Result<Answer> {
    check_size(bytes)?;
    let (roots, id) = destination(data, name, bytes)?;
    let Some(new) = blocks::working(stream, make_room(roots.clone(), id)).await? else { return Ok(Answer::Stored) };
    send(stream, &Answer::Ready).await?;
    let assembly = blocks::take(stream, roots, id, new.as_file(), |_, _| ()).await.map_err(io::Error::other)?;
    let is_stored = blocks::working(stream, blocking(move || assembly.finish(new))).await?;
    Ok(if is_stored { Answer::Stored } else { Answer::Mismatch })
}

fn check_size(bytes: u64) -> io::Result<()> {
    match bytes {
        ..=MOST_BYTES => Ok(()),
        _ => Err(io::Error::other(format!("an image of more than {} GiB is only transferred whole", MOST_BYTES >> 30))),
    }
}

/// Creates the file for an image that is being received. `None`: it is there and intact.
async fn make_room(roots: Roots, id: RootId) -> io::Result<Option<NamedTempFile>> {
    blocking(move || {
        if roots.is_intact(id) {
            // It is about to be needed.
            roots.touch(id);
            return Ok(None);
        }
        let (new, free) = (roots.begin()?, FileSystem::of(roots.directory())?.free);
        if free < id.bytes {
            return Err(io::Error::other(format!("the image has {} bytes, and {free} are free", id.bytes)));
        }
        Ok(Some(new))
    })
    .await
}
