//! `lockstep volume` for the volumes that `run -v` and `record -v` keep on this host.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, ensure};
use lockstep_hypervisor::disk::lock::{self, Hold};
use lockstep_operations::volumes::Local;
use lockstep_store::growth::INITIAL_BYTES;
use serde_json::json;

use super::{doubled, shown};
use crate::cli::tables::Table;

pub fn create(name: &str, size: Option<u64>) -> anyhow::Result<()> {
    let local = Local::open()?;
    ensure!(local.create(name, size.unwrap_or(INITIAL_BYTES))?, "there is a volume `{name}` already");
    size.map_or(Ok(()), |_| local.keep_size(name))
}

pub fn resize(name: &str, size: Option<u64>) -> anyhow::Result<()> {
    let local = Local::open()?;
    let size = size.unwrap_or(doubled(local.file(name)?.metadata()?.len()));
    let old = local.enlarge(name, size)?;
    ensure!(size >= old, "the volume `{name}` has {}, and can only grow", shown(old));
    Ok(())
}

/// The names of the files in the volumes' directory.
fn file_names(local: &Local) -> anyhow::Result<Vec<String>> {
    let entries = match fs::read_dir(local.directory()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot read {}", local.directory().display()))?,
    };
    let mut names: Vec<String> = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    Ok(names)
}

pub fn has(name: &str) -> bool {
    Local::open().is_ok_and(|local| local.path(name).is_ok_and(|path| path.exists()))
}

pub fn delete(name: &str) -> anyhow::Result<()> {
    let local = Local::open()?;
    let _held = lock::lock(local.file(name)?, Hold::Alone)?.with_context(|| format!("a VM has the volume `{name}`"))?;
    let (image, metadata) = (format!("{name}.img"), format!("{name}.img.lockstep"));
    let is_numbered = |file: &str| file.rsplit_once('.').is_some_and(|(stem, end)| stem == metadata && end != "img");
    for file in file_names(&local)?.iter().filter(|file| **file == image || **file == metadata || is_numbered(file)) {
        let path = local.directory().join(file);
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

pub fn status(name: &str, json: bool) -> anyhow::Result<()> {
    Local::open()?.file(name)?;
    Ok(crate::cli::print(&list(Some(name), json)?)?)
}

/// All volumes, or `only` one. Empty if there are none.
pub fn list(only: Option<&str>, json: bool) -> anyhow::Result<String> {
    let local = Local::open()?;
    let (mut table, mut lines) = (Table::new(["VOLUME", "SIZE", "ON DISK", "FILE"]), String::new());
    let files = only.map_or_else(|| file_names(&local), |name| Ok(vec![format!("{name}.img")]))?;
    for name in files.iter().filter_map(|file| file.strip_suffix(".img")) {
        // It may be another file, or have just been deleted.
        let Some((path, Ok(found))) = local.path(name).ok().map(|path| (path.clone(), path.metadata())) else {
            continue;
        };
        let (size, stored, file) = (found.len(), found.blocks() * 512, path.display().to_string());
        lines += &format!("{}\n", json!({ "name": name, "size": size, "stored": stored, "file": file }));
        table.row([name.into(), shown(size), format!("{}M", stored.div_ceil(1 << 20)), file]);
    }
    Ok(if json || table.is_empty() { lines } else { table.to_string() })
}
