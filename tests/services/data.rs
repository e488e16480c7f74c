//! Makes the place that keeps a service's data between its starts. Like a container engine's new volume, it begins with
//! the files, the owner and the mode that the image has there.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::files::{Files, output};

/// Makes a directory in `scratch` for the service's directory `data`.
pub fn directory(files: &Files, data: &str, scratch: &Path) -> anyhow::Result<PathBuf> {
    let (original, copy) = (files.directory.join(data.trim_start_matches('/')), scratch.join("data"));
    // What this host's own services have stored is not in the image.
    if original.exists() && files.directory != Path::new("/") {
        output(Command::new("cp").arg("--archive").args([&original, &copy]))?;
    } else {
        fs::create_dir(&copy)?;
    }
    Ok(copy)
}

/// The same as a disk with ext4. Returns the value of `--disk`.
pub fn disk(files: &Files, data: &str, scratch: &Path) -> anyhow::Result<String> {
    let (content, image) = (directory(files, data, scratch)?, scratch.join("data.img"));
    let root = content.metadata()?;
    let options = format!("lazy_journal_init,root_owner={}:{}", root.uid(), root.gid());
    output(Command::new("mke2fs").args(["-t", "ext4", "-E", &options, "-d"]).args([&content, &image]).arg("4G"))?;
    let set_mode = format!("set_inode_field / mode 0{:o}", root.mode());
    output(Command::new("debugfs").args(["-w", "-R", &set_mode]).arg(&image))?;
    Ok(image.display().to_string())
}
