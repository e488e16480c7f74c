//! Installs the packages of a group of services in a directory, and makes a root image of it. Both stay in
//! `~/.cache/lockstep/services` until the group's packages change.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use lockstep_testbed::process;

use crate::catalogue::{Registry, Service, project, services};

/// Debian's packages in every group: what any installed system has, and the most common clients.
const ALWAYS: [&str; 5] = ["netbase", "procps", "hostname", "curl", "python3-requests"];

/// The files of a service and of its client.
pub struct Files {
    pub directory: PathBuf,
    /// The guest's root image.
    pub image: PathBuf,
}

/// Runs a command without a time limit, and returns its output.
pub fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot start {command:?}"))?;
    let (told, said) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "{command:?}: {}\n{told}{said}", output.status);
    Ok(told.into_owned())
}

/// The directory that a registry's packages fill, and the command that installs those that are appended to it.
fn installer(registry: Registry, root: &Path) -> (PathBuf, Command) {
    let (place, program, options) = match registry {
        Registry::Debian => ("", project("scripts/debian-image"), ""),
        Registry::Conda => (
            "opt/conda",
            "micromamba".into(),
            "create --yes --quiet --override-channels --channel conda-forge --relocate-prefix /opt/conda --prefix",
        ),
        // A group with conda-forge's Python uses it for PyPI's packages.
        Registry::Pypi if root.join("opt/conda/bin/pip").exists() => {
            ("opt/pypi", root.join("opt/conda/bin/python"), "-m pip install --quiet --no-compile --target")
        }
        Registry::Pypi => {
            ("opt/pypi", "python3".into(), "-m pip install --quiet --python-version 3.11 --only-binary :all: --target")
        }
        // Their scripts would run on this host.
        Registry::Npm => ("opt/npm", "npm".into(), "install --ignore-scripts --prefix"),
        Registry::Musl => ("opt/musl", project("tests/services/build-on-musl"), ""),
    };
    let (place, mut command) = (root.join(place), Command::new(program));
    command.args(options.split_whitespace()).arg(&place);
    (place, command)
}

impl Files {
    /// The files of a group, and their image. Makes what is missing.
    pub fn of(group: &str) -> anyhow::Result<Files> {
        Files::install(group)?.with_image(&["--rewrite"])
    }

    /// Makes the image if it is missing, with these options of `image make`.
    pub fn with_image(self, options: &[&str]) -> anyhow::Result<Files> {
        if !self.image.exists() {
            output(process::lockstep(["image", "make"]).args(options).args([&self.image, &self.directory]))?;
        }
        Ok(self)
    }

    /// The files of a group, without making the image.
    pub fn install(group: &str) -> anyhow::Result<Files> {
        Files::install_as(group, &Vec::from_iter(services().into_iter().filter(|service| service.group == group)))
    }

    /// The same for any services, as if they were a group with this name.
    pub fn install_as(group: &str, services: &[Service]) -> anyhow::Result<Files> {
        let images = lockstep_image::cache::directory().context("neither XDG_CACHE_HOME nor HOME is set")?;
        let cache = images.with_file_name("services").join(group);
        fs::create_dir_all(&cache)?;
        let files = Files { directory: cache.join("root"), image: cache.join("root.img") };
        for registry in [Registry::Debian, Registry::Conda, Registry::Pypi, Registry::Npm, Registry::Musl] {
            let all = services.iter().flat_map(Service::packages);
            let all = all.chain(ALWAYS.map(|name| (Registry::Debian, name)));
            let wanted: BTreeSet<&str> = all.filter(|(from, _)| *from == registry).map(|(_, name)| name).collect();
            let is_from_here = |service: &&Service| service.packages().take(1).any(|(from, _)| from == registry);
            let scripts = services.iter().filter(is_from_here).filter_map(|service| service.install.as_deref());
            let list = Vec::from_iter(wanted.iter().copied().chain(scripts.clone())).join(" ");
            // The list is written last, so it also says that the installation was finished.
            let (place, mut install) = installer(registry, &files.directory);
            if wanted.is_empty() || fs::read_to_string(place.join(".packages")).is_ok_and(|there| there == list) {
                continue;
            }
            println!("{group}: installing from {}: {list}", registry.name());
            if files.image.exists() {
                fs::remove_file(&files.image)?;
            }
            if place.exists() {
                fs::remove_dir_all(&place)?;
            }
            if registry == Registry::Npm {
                // n8n would take this package from its makers' site instead of the registry.
                fs::create_dir_all(&place)?;
                fs::write(place.join("package.json"), r#"{"overrides": {"xlsx": "0.18.5"}}"#)?;
            }
            output(install.args(wanted))?;
            for script in scripts {
                output(Command::new(project("tests/services").join(script)).arg(&files.directory))?;
            }
            fs::write(place.join(".packages"), list)?;
        }
        Ok(files)
    }

    /// The registry and the upstream version of a service.
    pub fn origin(&self, service: &Service) -> anyhow::Result<String> {
        let (registry, package) = service.packages().next().context("it has no package")?;
        let name = package.split(['=', '>', '@']).next().unwrap_or(package);
        let (place, _) = installer(registry, &self.directory);
        let in_file_name = |directory: &Path| {
            let names = directory.read_dir().ok()?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
            names.filter_map(|file| Some(file.strip_prefix(&format!("{name}-"))?.to_owned())).min()
        };
        let version = match registry {
            Registry::Debian => {
                let mut query = Command::new("dpkg-query");
                query.arg("--admindir").arg(place.join("var/lib/dpkg"));
                let version = output(query.args(["--show", "--showformat=${Version}", name]))?;
                version.rsplit(':').next().map(str::to_owned)
            }
            Registry::Conda => in_file_name(&place.join("conda-meta")),
            Registry::Pypi | Registry::Musl => in_file_name(&place),
            Registry::Npm => {
                let manifest = fs::read(place.join("node_modules").join(name).join("package.json"))?;
                serde_json::from_slice::<serde_json::Value>(&manifest)?["version"].as_str().map(str::to_owned)
            }
        };
        let version = version.with_context(|| format!("{name} has no version"))?;
        let numbers = version.split(|letter: char| !letter.is_ascii_digit() && letter != '.').next().unwrap_or("");
        Ok(format!("{} {}", registry.name(), numbers.trim_end_matches('.')))
    }
}
