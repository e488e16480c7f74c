//! What an engine says of itself, and the commands that change something there. Those take as long as they need.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use lockstep_image::tree::{Kind, Tree};
use nix::libc;
use serde::Deserialize;
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

use super::{Engine, Volume, printed};

/// What `docker info` says.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Info {
    /// The name of its host.
    pub name: String,
    docker_root_dir: PathBuf,
    #[serde(default)]
    security_options: Option<Vec<String>>,
}

impl Info {
    fn has_option(&self, name: &str) -> bool {
        self.security_options.iter().flatten().any(|option| option.starts_with(name))
    }

    /// Whether the engine runs without root's rights.
    pub fn is_rootless(&self) -> bool {
        self.has_option("name=rootless")
    }

    /// Whether the engine runs with `userns-remap`.
    pub fn remaps_users(&self) -> bool {
        self.has_option("name=userns")
    }
}

impl Engine {
    /// Asks the engine about itself.
    pub fn info(&self) -> anyhow::Result<Info> {
        self.get("/info")
    }

    /// Inspects one volume.
    pub fn volume(&self, name: &str) -> anyhow::Result<Volume> {
        let [volume]: [Volume; 1] = serde_json::from_str(&self.answer(&["volume", "inspect", "--", name])?)?;
        Ok(volume)
    }

    /// Whether this process sees the engine's files as its containers do: all of them, and with the same owners.
    pub fn shares_files(&self, info: &Info) -> bool {
        self.socket().is_some()
            && nix::unistd::geteuid().is_root()
            && nix::unistd::gethostname().is_ok_and(|name| name == info.name.as_str())
            && info.docker_root_dir.join("volumes").is_dir()
            && !info.is_rootless()
            && !info.remaps_users()
    }

    /// Runs `docker` with these arguments, and returns its output.
    pub fn order(&self, arguments: &[&str]) -> anyhow::Result<String> {
        printed(arguments, Command::new("docker").args(arguments).stdin(Stdio::null()).output())
    }

    /// Gives it an image with one layer. `config` has `Cmd`, `Env` and so on.
    pub fn load(&self, name: &str, files: &Tree, config: &Value, scratch: &Path) -> anyhow::Result<()> {
        let mut layer = tempfile::tempfile_in(scratch)?;
        write_layer(files, BufWriter::new(&layer))?;
        let root = json!({ "type": "layers", "diff_ids": [digest(&mut layer)?] });
        let config = json!({ "os": "linux", "architecture": "amd64", "config": config, "rootfs": root });
        let manifest = json!([{ "Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"] }]);

        let (arguments, mut command) = (["load", "--quiet"], Command::new("docker"));
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context("docker")?;
        let mut archive = Builder::new(BufWriter::new(child.stdin.take().expect("it is piped")));
        let mut write = || {
            for (path, text) in [("config.json", config.to_string()), ("manifest.json", manifest.to_string())] {
                archive.append_data(&mut header(EntryType::Regular, text.len() as u64), path, text.as_bytes())?;
            }
            layer.rewind()?;
            archive.append_data(&mut header(EntryType::Regular, layer.metadata()?.len()), "layer.tar", &layer)
        };
        let written = write().and(archive.into_inner().and_then(|mut pipe| pipe.flush()));
        printed(&arguments, child.wait_with_output()).and(written.map_err(Into::into))
    }
}

fn digest(file: &mut File) -> io::Result<String> {
    let (mut hash, mut buffer) = (ring::digest::Context::new(&ring::digest::SHA256), vec![0; 1 << 20]);
    file.rewind()?;
    while let length @ 1.. = file.read(&mut buffer)? {
        hash.update(&buffer[..length]);
    }
    Ok(hash.finish().as_ref().iter().fold("sha256:".into(), |text, byte| format!("{text}{byte:02x}")))
}

fn header(kind: EntryType, bytes: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(bytes);
    header.set_mode(0o644);
    header
}

fn write_layer(files: &Tree, to: impl Write) -> anyhow::Result<()> {
    let (mut layer, mut first_names) = (Builder::new(to), BTreeMap::<_, PathBuf>::new());
    for (path, id) in files.walk().skip(1) {
        let (path, node) = (path.strip_prefix("/")?, files.node(id));
        let header = |kind, bytes| {
            let mut header = header(kind, bytes);
            header.set_mode(node.permissions);
            header.set_uid(node.user.into());
            header.set_gid(node.group.into());
            header.set_mtime(node.modified);
            header
        };
        // An archive has no sockets.
        if matches!(node.kind, Kind::Special(libc::S_IFSOCK, _)) {
            continue;
        }
        let extended = files.extended(id).into_iter().flatten();
        let extended =
            Vec::from_iter(extended.map(|(name, it)| (format!("SCHILY.xattr.{}", String::from_utf8_lossy(name)), it)));
        layer.append_pax_extensions(extended.iter().map(|(name, value)| (name.as_str(), value.as_slice())))?;
        if let Some(first) = first_names.get(&id) {
            layer.append_link(&mut header(EntryType::Link, 0), path, first)?;
            continue;
        }
        match &node.kind {
            Kind::Directory(_) => layer.append_data(&mut header(EntryType::Directory, 0), path, io::empty())?,
            Kind::File(data) => {
                let (bytes, contents) = data.open()?;
                layer.append_data(&mut header(EntryType::Regular, bytes), path, contents)?;
                first_names.insert(id, path.into());
            }
            Kind::Link(target) => {
                layer.append_link(&mut header(EntryType::Symlink, 0), path, std::ffi::OsStr::from_bytes(target))?;
            }
            Kind::Special(kind, device) => {
                let kind = match *kind {
                    libc::S_IFCHR => EntryType::Char,
                    libc::S_IFBLK => EntryType::Block,
                    _ => EntryType::Fifo,
                };
                let mut header = header(kind, 0);
                header.set_device_major(libc::major((*device).into()))?;
                header.set_device_minor(libc::minor((*device).into()))?;
                layer.append_data(&mut header, path, io::empty())?;
            }
        }
    }
    Ok(layer.into_inner()?.flush()?)
}
