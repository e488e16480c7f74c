//! Makes the images of an update, and pushes them to a registry on the operator's computer.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;
use lockstep_testbed::cluster::{Cluster, OPERATOR};
use lockstep_testbed::process::Process;
use serde_json::json;
use tar::{Builder, Header};

use crate::cluster::docker::{DOCKER, Engine};

/// The bytes of the files in the application's image.
pub const IMAGE_BYTES: u64 = 520_000_000;
/// So many of them are programs, from this host's `/usr/bin`.
const PROGRAM_BYTES: u64 = IMAGE_BYTES / 4;

const ADDRESS: &str = "127.0.0.1:5000";
pub const NEIGHBOUR: &str = "127.0.0.1:5000/neighbour:1";

/// The name of a version of the application.
pub fn app(version: u8) -> String {
    format!("{ADDRESS}/app:{version}")
}

fn with_busybox(archive: &Path) -> anyhow::Result<Builder<File>> {
    let mut layer = Builder::new(File::create(archive)?);
    layer.append_path_with_name("/bin/busybox", "bin/busybox").context("this needs the package busybox-static")?;
    Ok(layer)
}

/// Writes the application's large layer. After the programs come files of 1 to 256 KB, which do not repeat.
fn write_base(archive: &Path) -> anyhow::Result<()> {
    let (mut layer, mut bytes) = (with_busybox(archive)?, 0);
    let mut programs: Vec<PathBuf> = fs::read_dir("/usr/bin")?.flatten().map(|entry| entry.path()).collect();
    programs.sort();
    for path in programs {
        let (found, mut magic) = (path.symlink_metadata()?, [0; 4]);
        let fits = found.is_file() && bytes + found.len() <= PROGRAM_BYTES;
        if fits && File::open(&path)?.read_exact(&mut magic).is_ok() && magic == *b"\x7fELF" {
            layer.append_path_with_name(&path, path.strip_prefix("/")?)?;
            bytes += found.len();
        }
    }
    let (mut random, mut number) = (File::open("/dev/urandom")?, 0);
    while bytes < IMAGE_BYTES {
        let (length, mut header) = ((IMAGE_BYTES - bytes).min(1000 << (number % 9)), Header::new_gnu());
        header.set_metadata(&Path::new("/bin/busybox").metadata()?);
        header.set_size(length);
        layer.append_data(&mut header, format!("srv/{}/{number}", number / 100), random.by_ref().take(length))?;
        (bytes, number) = (bytes + length, number + 1);
    }
    Ok(layer.finish()?)
}

/// A registry, which ends when it is dropped.
pub struct Registry {
    _process: Process,
    directory: PathBuf,
}

impl Registry {
    pub fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let directory = cluster.directory().join("registry");
        fs::create_dir(&directory)?;
        let (file, storage) = (directory.join("config.yml"), json!({ "rootdirectory": directory.join("storage") }));
        let settings = json!({ "version": "0.1", "storage": { "filesystem": storage }, "http": { "addr": ADDRESS } });
        fs::write(&file, settings.to_string())?;
        let process = cluster.start_on(OPERATOR, ["docker-registry", "serve", &file.display().to_string()])?;
        process.hears("that it listens", |line| line.contains("listening on").then_some(()))?;
        Ok(Registry { _process: process, directory })
    }

    /// Pushes the neighbour, and the application's versions from 0 to `last`. These differ in a top layer with one byte.
    /// The engine keeps only the first.
    pub fn fill(&self, cluster: &Cluster, engine: &Engine, last: u8) -> anyhow::Result<()> {
        let docker = |words: &[&str]| engine.docker(words)?.succeeds().map(drop);
        let (archive, context) = (self.directory.join("layer.tar"), self.directory.join("context"));
        let (archive_name, context_name) = (archive.display().to_string(), context.display().to_string());
        with_busybox(&archive)?.finish()?;
        docker(&["import", &archive_name, NEIGHBOUR])?;
        docker(&["push", NEIGHBOUR])?;
        write_base(&archive)?;
        docker(&["import", &archive_name, "base"])?;
        fs::remove_file(&archive)?;
        fs::create_dir(&context)?;
        fs::write(context.join("Dockerfile"), "FROM base\nCOPY index.html /www/\n")?;
        for version in 0..=last {
            let name = app(version);
            fs::write(context.join("index.html"), version.to_string())?;
            // BuildKit's cache would keep the layer, so that a pull would find it.
            let build =
                ["env", "DOCKER_BUILDKIT=0"].into_iter().chain(DOCKER).chain(["build", "--tag", &name, &context_name]);
            cluster.start_on(OPERATOR, build)?.succeeds()?;
            docker(&["push", &name])?;
            if version > 0 {
                docker(&["rmi", &name])?;
            }
        }
        // No update must wait for these writes.
        Ok(nix::unistd::syncfs(File::open(&self.directory)?)?)
    }
}
