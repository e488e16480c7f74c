//! Reads the files of an engine's images, and gives it new ones.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, anyhow};
use lockstep_image::layers::Unpacker;
use lockstep_image::tree::{Data, Kind, Tree};
use lockstep_image::{archive, container};
use nix::libc;
use ring::digest;
use serde::Deserialize;
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

use super::{Container, Engine, Image, printed};

/// Marks a container that exists only to be exported, with its image.
const EXPORT_LABEL: &str = "lockstep.export";

impl Engine {
    /// The image of a container, among the `known` ones. The containerd image store drops an image when a build takes
    /// its tag, even if nothing but an attestation differs. The new image then has the container's manifest too.
    pub fn image_of<'a>(&self, container: &Container, known: &'a [Image]) -> anyhow::Result<Option<&'a Image>> {
        if let Some(image) = known.iter().find(|image| image.id == container.image) {
            return Ok(Some(image));
        }
        let (Some(manifest), Ok(name)) = (container.manifest(), container.config.image.parse()) else {
            return Ok(None);
        };
        let Some(tagged) = known.iter().find(|image| image.has_name(&name)) else { return Ok(None) };
        let described: Value = self.get(&format!("/images/{}/json?manifests=1", tagged.id))?;
        Ok(described["Manifests"].as_array().into_iter().flatten().any(|it| it["ID"] == manifest).then_some(tagged))
    }

    /// The bytes of an image's layers when they are unpacked. The containerd image store reports them packed.
    pub fn unpacked_bytes(&self, image: &Image) -> u64 {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Layer {
            size: u64,
        }
        // An incomplete image has no history.
        let layers: Vec<Layer> = self.get(&format!("/images/{}/history", image.id)).unwrap_or_default();
        layers.iter().fold(0, |sum: u64, layer| sum.saturating_add(layer.size)).max(image.size)
    }

    /// The files of an image, with its configuration. Their contents are in unnamed files in `scratch`.
    pub fn files_of(&self, image: &str, scratch: &Path) -> anyhow::Result<Tree> {
        self.files_with(image, scratch, None)
    }

    /// Like `files_of`. An `unpacker` skips the layers that it knows, but the engine saves them all the same.
    pub fn files_with(&self, image: &str, scratch: &Path, unpacker: Option<&mut Unpacker>) -> anyhow::Result<Tree> {
        let mut saved = Tree::default();
        archive::unpack(&mut saved, &output_of(&["save", image], scratch)?, false, scratch)?;
        match container::unpack_with(&saved, scratch, unpacker) {
            // The containerd image store does not fetch a layer that it has unpacked already, so it cannot save that.
            Err(error) if error.is::<container::Incomplete>() => self
                .export(image, scratch)
                .map_err(|second| anyhow!("Docker's copy is damaged, so pull or build it anew: {error:#}; {second:#}")),
            files => files?.context("`docker save` has written no image"),
        }
    }

    /// Reads an image through a container that never runs.
    fn export(&self, image: &str, scratch: &Path) -> anyhow::Result<Tree> {
        let remove = || {
            let filter = format!("--filter=label={EXPORT_LABEL}={image}");
            let all = self.answer(&["ps", "--all", "--quiet", &filter])?;
            all.lines().try_for_each(|id| self.order(&["rm", "--volumes", id]).map(drop))
        };
        // `docker create` would add the variables of this user's proxies.
        let create = |command: Option<&str>| {
            let settings = json!({ "Image": image, "Cmd": command.map(|it| [it]), "Labels": { EXPORT_LABEL: image } });
            let created: Value = self.request("POST", "/containers/create", &settings.to_string())?;
            let id = created["Id"].as_str().context("the Docker Engine has named no container")?.to_owned();
            let mut config = self.get::<Value>(&format!("/containers/{id}/json"))?["Config"].take();
            if let (Some(config), Some(_)) = (config.as_object_mut(), command) {
                config.remove("Cmd");
            }
            anyhow::Ok((id, config))
        };
        // The engine refuses a container without a command.
        let files = create(None)
            .or_else(|_| create(Some("none")))
            .and_then(|(id, config)| container::exported(output_of(&["export", &id], scratch)?, config, scratch));
        remove().and(files)
    }

    /// Gives it an image with one layer. `config` has `Cmd`, `Env` and so on.
    pub fn load(&self, name: &str, files: &Tree, config: &Value) -> anyhow::Result<()> {
        // The layer is written twice, so that it needs no room here.
        let mut layer = Measurement { hash: digest::Context::new(&digest::SHA256), bytes: 0 };
        write_layer(files, &mut layer)?;
        let id = layer.hash.finish().as_ref().iter().fold("sha256:".into(), |id: String, it| format!("{id}{it:02x}"));
        let root = json!({ "type": "layers", "diff_ids": [id] });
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
            // A layer is an archive itself, so it ends with a whole block.
            archive.append_data(&mut header(EntryType::Regular, layer.bytes), "layer.tar", io::empty())?;
            write_layer(files, archive.get_mut())
        };
        let written = write().and(archive.into_inner().and_then(|mut pipe| pipe.flush()).map_err(Into::into));
        printed(&arguments, child.wait_with_output()).and(written)
    }
}

/// What a command prints, in an unnamed file in `scratch`. So nothing is left of it if this process is killed.
fn output_of(arguments: &[&str], scratch: &Path) -> anyhow::Result<Data> {
    let file = tempfile::tempfile_in(scratch).with_context(|| scratch.display().to_string())?;
    printed(arguments, Command::new("docker").args(arguments).stdin(Stdio::null()).stdout(file.try_clone()?).output())?;
    Ok(Data::Part { length: file.metadata()?.len(), file: std::sync::Arc::new(file.into()), offset: 0 })
}

/// The hash and the length of what is written to it.
struct Measurement {
    hash: digest::Context,
    bytes: u64,
}

impl Write for Measurement {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.hash.update(data);
        self.bytes += data.len() as u64;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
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
