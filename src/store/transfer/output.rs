//! Writes an image to a file or a pipe.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use tempfile::TempPath;
use tokio::task::spawn_blocking;

use super::checksum::Checksum;
use super::{Image, TransferError};

/// Where an image goes.
pub struct Output {
    writer: Writer,
    /// The name of a new file until it is whole, and after that. The file is removed if this is dropped.
    names: Option<(TempPath, PathBuf)>,
}

struct Writer {
    file: File,
    /// How many bytes a stream has got. `None`: this is a new file, in which zeros are holes.
    streamed: Option<u64>,
}

impl Writer {
    /// Everything between the last data and `at` is zeros.
    fn write(&mut self, at: u64, data: &[u8]) -> io::Result<()> {
        static ZEROS: [u8; 64 << 10] = [0; _];
        let Some(streamed) = &mut self.streamed else { return self.file.write_all_at(data, at) };
        for from in (*streamed..at).step_by(ZEROS.len()) {
            self.file.write_all(&ZEROS[..(at - from).min(ZEROS.len() as u64) as usize])?;
        }
        *streamed = at + data.len() as u64;
        self.file.write_all(data)
    }

    fn end(&mut self, size: u64) -> io::Result<()> {
        match self.streamed {
            Some(_) => self.write(size, &[])?,
            None => self.file.set_len(size)?,
        }
        match self.file.sync_all() {
            // A pipe cannot be synced.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput && self.streamed.is_some() => Ok(()),
            synced => synced,
        }
    }
}

impl Output {
    /// A sparse file that only its owner can read. It replaces an older one when it is whole. If the path names a
    /// device or a pipe, that gets every byte.
    pub fn create(path: &Path) -> Result<Self, TransferError> {
        let create = || {
            let path = match fs::metadata(path) {
                Ok(found) if found.is_file() => path.canonicalize()?,
                Ok(_) => return Ok(Self::stream(File::options().write(true).open(path)?)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => std::path::absolute(path)?,
                Err(error) => return Err(error),
            };
            let directory = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
            let (file, name) = tempfile::Builder::new().prefix(".incomplete-").tempfile_in(directory)?.into_parts();
            Ok(Output { writer: Writer { file, streamed: None }, names: Some((name, path)) })
        };
        create().map_err(|error| TransferError::Open(path.into(), error))
    }

    /// A pipe, or anything else that gets every byte in order.
    pub fn stream(file: File) -> Self {
        Output { writer: Writer { file, streamed: Some(0) }, names: None }
    }

    /// Writes the image, and makes it stable. Returns the checksum for [`Image::expecting`].
    pub async fn write(self, mut image: Image) -> Result<String, TransferError> {
        let (Output { mut writer, names }, mut checksum) = (self, Checksum::default());
        while let Some((at, data)) = image.next().await? {
            checksum.add(at, &data);
            writer = blocking(move || writer.write(at, &data).map(|()| writer)).await?;
        }
        let size = image.size;
        blocking(move || writer.end(size)).await?;
        let checksum = checksum.finish(size);
        let Some((name, path)) = names else { return Ok(checksum) };
        blocking(move || {
            name.persist(&path)?;
            path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all()).map(|()| checksum)
        })
        .await
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, TransferError> {
    spawn_blocking(work).await.expect("writing does not panic").map_err(TransferError::Write)
}
