//! Paths of the host, and reading its files within limits.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Component, Path, PathBuf};

use crate::error::Report;

const MAX_FILE_BYTES: u64 = 4 << 20;
/// No file that is read has this character itself.
pub(crate) const NOT_UTF_8: char = '\0';

/// `path` from `base`, without `.` and `..`. As in Docker Compose, symbolic links are not resolved.
pub(crate) fn absolute(base: &Path, path: impl AsRef<Path>) -> PathBuf {
    let mut clean = PathBuf::new();
    for component in base.join(path).components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => _ = clean.pop(),
            Component::Prefix(_) | Component::RootDir | Component::Normal(_) => clean.push(component),
        }
    }
    clean
}

pub(crate) fn parent(file: &Path) -> PathBuf {
    file.parent().unwrap_or(file).to_owned()
}

/// A file's name in messages.
pub(crate) fn short_name(file: &Path, directory: &Path) -> String {
    file.strip_prefix(directory).unwrap_or(file).display().to_string()
}

/// The text of a file, without a byte order mark.
pub(crate) fn read(path: &Path, report: &Report) -> Result<String, String> {
    read_as(path, report, |bytes| String::from_utf8(bytes).ok())
}

/// The same for a file of variables, whose comments may have any encoding. What is not UTF-8 becomes [`NOT_UTF_8`].
pub(crate) fn read_variables(path: &Path, report: &Report) -> Result<String, String> {
    read_as(path, report, |bytes| {
        let mut text = String::new();
        for chunk in bytes.utf8_chunks() {
            text.extend(chunk.valid().chars().chain(chunk.invalid().iter().map(|_| NOT_UTF_8)));
        }
        Some(text)
    })
}

fn read_as(path: &Path, report: &Report, decode: fn(Vec<u8>) -> Option<String>) -> Result<String, String> {
    let read = || -> Result<String, Box<dyn std::error::Error>> {
        // Opening a pipe could wait for ever. `--env-file /dev/null` is the usual way to skip `.env`.
        let located = report.locate(path);
        let metadata = fs::metadata(&located)?;
        if !metadata.is_file() && path != Path::new("/dev/null") {
            return Err("it is not a regular file".into());
        } else if metadata.len() > MAX_FILE_BYTES {
            return Err(format!("it is larger than {} MiB", MAX_FILE_BYTES >> 20).into());
        }
        // An empty file costs something too, which bounds how many are opened.
        report.spend(metadata.len() as usize + 4096)?;
        let mut bytes = Vec::new();
        File::open(located)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
        report.inputs.borrow_mut().texts.extend(metadata.is_file().then(|| (path.into(), bytes.clone())));
        let text = Some(bytes).filter(|bytes| !bytes.contains(&0)).and_then(decode).ok_or("it is not UTF-8 text")?;
        Ok(text.strip_prefix('\u{feff}').unwrap_or(&text).to_owned())
    };
    read().map_err(|error| format!("cannot read {}: {error}", path.display()))
}
