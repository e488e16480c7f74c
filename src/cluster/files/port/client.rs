//! Requests to an agent's port.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_image::blocks::{Hashes, MOST_BYTES};
use lockstep_image::delta::DeltaFile;
use lockstep_image::file::Part;
use lockstep_image::roots::{RootId, Roots};
use lockstep_store::space::usage::FileSystemUsage;
use lockstep_transport::{Service, Stream};
use tokio::sync::OnceCell;

use super::answers::{FilesError, answer};
use super::{
    Answer, Directory, Listed, Request, UNKNOWN_REQUEST, blocking, blocks, image_name, is_name, receive_file, send,
    send_file,
};
use crate::local_system::report::HostReport;

/// How long an agent may take to accept a connection. A host that is down does not refuse it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

async fn ask(address: &str, request: Request) -> Result<(Stream, Answer), FilesError> {
    let mut stream = lockstep_transport::connect(address, Service::Control, CONNECT_TIMEOUT).await?;
    send(&mut stream, &request).await?;
    let answer = answer(&mut stream).await?;
    Ok((stream, answer))
}

/// The files in a directory of the agent at `address`, by name. Their names are safe to use in a local directory.
pub async fn list(address: &str, directory: Directory) -> Result<Vec<Listed>, FilesError> {
    match ask(address, Request::List(directory)).await? {
        (_, Answer::Listed(files)) if files.iter().all(|file| is_name(&file.name)) => Ok(files),
        _ => Err(FilesError::NoAgent),
    }
}

/// Writes a file of the agent at `address`, from the offset `from` on, to `out`. `progress` gets the bytes so far, and
/// how many there are. Returns that number.
pub async fn fetch(
    address: &str,
    (directory, name): (Directory, &str),
    from: u64,
    out: &File,
    mut progress: impl FnMut(u64, u64),
) -> Result<u64, FilesError> {
    let (mut stream, Answer::Follows(bytes)) = ask(address, Request::Fetch(directory, name.into(), from)).await? else {
        return Err(FilesError::NoAgent);
    };
    let mut done = 0;
    let received = |piece: &[u8]| {
        done += piece.len() as u64;
        progress(done, bytes);
    };
    receive_file(&mut stream, bytes, out.try_clone()?, received).await?;
    Ok(bytes)
}

/// Whether the host of the agent at `address` has a file at this path.
pub async fn has_file(address: &str, path: &Path) -> Result<bool, FilesError> {
    match ask(address, Request::HasFile(path.into())).await {
        Ok((_, Answer::Stored)) => Ok(true),
        Ok(_) => Err(FilesError::NoAgent),
        Err(FilesError::Missing) => Ok(false),
        Err(error) => Err(error),
    }
}

/// What uses the space of the host of the agent at `address`.
pub async fn usage(address: &str) -> Result<Vec<FileSystemUsage>, FilesError> {
    match ask(address, Request::Usage).await? {
        (_, Answer::Usage(json)) => serde_json::from_str(&json).map_err(|_| FilesError::NoAgent),
        _ => Err(FilesError::NoAgent),
    }
}

/// What the agent at `address` observes of its host.
pub async fn report(address: &str) -> Result<HostReport, FilesError> {
    match ask(address, Request::Report).await? {
        (_, Answer::Report(json)) => serde_json::from_str(&json).map_err(|_| FilesError::NoAgent),
        _ => Err(FilesError::NoAgent),
    }
}

/// Gives the whole root image with this digest to the agent at `address`, unless it has it. `progress` is as for [`fetch`].
pub async fn put(
    address: &str,
    digest: u128,
    image: DeltaFile,
    mut progress: impl FnMut(u64, u64),
) -> Result<(), FilesError> {
    let bytes = image.length()?;
    let (mut stream, mut last) = ask(address, Request::PutImage(image_name(digest), bytes)).await?;
    if let Answer::Ready = last {
        let mut done = 0;
        let sent = |piece: &[u8]| {
            done += piece.len() as u64;
            progress(done, bytes);
        };
        send_file(Part::new(Box::new(image), 0, bytes), bytes, &mut stream, sent).await?;
        last = answer(&mut stream).await?;
    }
    if let Answer::Stored = last { Ok(()) } else { Err(FilesError::NoAgent) }
}

/// Whether an agent is of a release that transfers only whole images.
fn knows_no_blocks(error: &FilesError) -> bool {
    matches!(error, FilesError::Refused(why) if why == UNKNOWN_REQUEST)
}

/// A root image on its way to some agents. Its blocks are hashed once, when the first agent needs them.
pub struct Outgoing {
    path: PathBuf,
    id: RootId,
    hashes: OnceCell<Hashes>,
}

impl Outgoing {
    /// The image in this file.
    pub fn new(path: &Path, id: RootId) -> Self {
        Outgoing { path: path.into(), id, hashes: OnceCell::new() }
    }

    fn open(&self) -> io::Result<DeltaFile> {
        let naming = |error: io::Error| format!("cannot read {}: {error}", self.path.display());
        DeltaFile::open(&self.path).map_err(|error| io::Error::new(error.kind(), naming(error)))
    }

    async fn hashes(&self) -> io::Result<&Hashes> {
        let (file, bytes) = (self.open()?, self.id.bytes);
        self.hashes.get_or_try_init(|| blocking(move || Hashes::of(&file, bytes))).await
    }
}

/// Like [`put`], but sends only the blocks that the agent has in none of its images, if it can. `progress` begins again
/// if the whole image must follow.
pub async fn put_image(address: &str, image: &Outgoing, mut progress: impl FnMut(u64, u64)) -> Result<(), FilesError> {
    let RootId { bytes, digest } = image.id;
    if bytes <= MOST_BYTES {
        match ask(address, Request::PutBlocks(image_name(digest), bytes)).await {
            Ok((_, Answer::Stored)) => return Ok(()),
            Ok((mut stream, Answer::Ready)) => {
                let hashes = blocks::working(&mut stream, image.hashes()).await?;
                blocks::offer(&mut stream, image.open()?, bytes, hashes, &mut progress).await?;
                match answer(&mut stream).await? {
                    Answer::Stored => return Ok(()),
                    Answer::Mismatch => {}
                    _ => return Err(FilesError::NoAgent),
                }
            }
            Ok(_) => return Err(FilesError::NoAgent),
            Err(error) if knows_no_blocks(&error) => {}
            Err(error) => return Err(error),
        }
    }
    put(address, digest, image.open()?, progress).await
}

/// Adds an image of the agent at `address` to `roots`. It fetches only the blocks that none of their images has, if it
/// can. `progress` is as for [`put_image`].
pub async fn fetch_image(
    address: &str,
    id: RootId,
    roots: &Roots,
    mut progress: impl FnMut(u64, u64),
) -> Result<(), FilesError> {
    let (name, roots) = (image_name(id.digest), roots.clone());
    if id.bytes <= MOST_BYTES {
        match ask(address, Request::FetchBlocks(name.clone())).await {
            Ok((mut stream, Answer::Follows(bytes))) if bytes == id.bytes => {
                let file = roots.begin()?;
                let assembly = blocks::take(&mut stream, roots.clone(), id, file.as_file(), &mut progress).await?;
                if blocking(move || assembly.finish(file)).await? {
                    return Ok(());
                }
            }
            Ok((_, Answer::Follows(_))) => return Err(io::Error::other("its copy is damaged").into()),
            Ok(_) => return Err(FilesError::NoAgent),
            Err(error) if knows_no_blocks(&error) => {}
            Err(error) => return Err(error),
        }
    }
    let file = roots.begin()?;
    fetch(address, (Directory::Images, &name), 0, file.as_file(), progress).await?;
    Ok(blocking(move || roots.add(file, Some(id)).map(drop)).await?)
}
