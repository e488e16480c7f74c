//! Gets the images of services to this computer: pulls them, or has Docker, Podman or Buildah build them.

pub mod handover;
pub mod moved;
pub mod ran;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::{Build, PullPolicy, Service};
use lockstep_docker::client::Engine;
use lockstep_image::reference::Reference;
use lockstep_image::store::{Pulled, Store};

/// Asks an image's registry.
pub type Pull = fn(&Store, &Reference) -> anyhow::Result<Pulled>;

/// How one command gets images.
pub struct Images {
    store: Store,
    pull: Pull,
    /// Replaces each service's `pull_policy`.
    pub policy: Option<PullPolicy>,
    /// Whether services with `build` are built although their images exist, or not even if they are missing.
    pub builds: Option<bool>,
    /// Whether builds pull their base images anew.
    pub pulls_bases: bool,
    /// Whether builds repeat every step.
    pub skips_cache: bool,
    /// The images that the command has pulled or built.
    fresh: BTreeSet<String>,
    moved: moved::Moved,
}

impl Images {
    /// Opens this user's store.
    pub fn open(pull: Pull) -> anyhow::Result<Self> {
        let (policy, builds, pulls_bases, skips_cache, fresh, moved) = Default::default();
        Ok(Images { store: Store::open()?, pull, policy, builds, pulls_bases, skips_cache, fresh, moved })
    }

    /// This computer's pulled images.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The image that has the name which a service gives.
    fn fetch(&mut self, service: &Service) -> anyhow::Result<Pulled> {
        let name: Reference = service.image.parse()?;
        let (known, policy) = (self.store.find(&name)?, self.policy.unwrap_or(service.pull_policy));
        let is_due = policy == PullPolicy::Build || (known.is_none() && policy != PullPolicy::Always);
        let build = service.build.as_ref().filter(|_| self.builds.unwrap_or(is_due));
        let image = match (known, build, policy) {
            (Some(known), ..) if self.fresh.contains(&known.name) => return Ok(known),
            (_, Some(build), _) => {
                self.build(&name, build).with_context(|| format!("cannot build {}", service.image))?
            }
            (Some(known), None, PullPolicy::Missing | PullPolicy::Never | PullPolicy::Build) => return Ok(known),
            (None, None, PullPolicy::Never) => bail!("{name} has not been pulled, and its pull policy is `never`"),
            (None, None, PullPolicy::Missing | PullPolicy::Build) if service.build.is_some() => {
                bail!("{} has not been built yet: {COMPOSE} build {}", service.image, service.name)
            }
            (known, None, _) => match ((self.pull)(&self.store, &name), &service.build) {
                // No registry need have an image that is built here.
                (Err(error), Some(build)) if known.is_some() || self.builds != Some(false) => {
                    note!("warning: {error:#}");
                    known.map_or_else(|| self.build(&name, build), Ok)?
                }
                (pulled, _) => pulled?,
            },
        };
        self.fresh.insert(image.name.clone());
        Ok(image)
    }

    fn build(&self, name: &Reference, build: &Build) -> anyhow::Result<Pulled> {
        ensure!(build.context.is_dir(), "its context {} is no directory", build.context.display());
        let options = build_options(build);
        let Some(engine) = ENGINES.into_iter().find(|engine| works(engine)) else {
            bail!(
                "neither Docker, Podman nor Buildah works here. Run `docker build --tag REGISTRY/NAME {} && docker \
                 push REGISTRY/NAME` on another computer, and write `image: REGISTRY/NAME` in place of `build`",
                shlex::try_join(options.iter().map(String::as_str))?
            );
        };
        let roots = self.store.roots();
        let scratch = tempfile::tempdir_in(roots.directory().parent().context("the store has no directory")?)?;
        let (id_file, archive) = (scratch.path().join("id"), scratch.path().join("image.tar"));
        let mut command = Command::new(engine);
        command.arg("build").args(self.skips_cache.then_some("--no-cache"));
        match engine {
            "docker" => command.args(knows_load().then_some("--load")).args(self.pulls_bases.then_some("--pull")),
            // In the format of the OCI, an image would lose its HEALTHCHECK.
            _ => command.arg("--format=docker").args(self.pulls_bases.then_some("--pull-always")),
        };
        run(command.arg(format!("--tag={name}")).arg("--iidfile").arg(&id_file).args(options))?;
        let id = std::fs::read_to_string(&id_file).with_context(|| format!("{engine} has named no image"))?;
        let digest = id.trim().to_owned().try_into().map_err(|_| anyhow::anyhow!("{engine} has named no image"))?;
        // A build that has changed nothing gives the image that the store has.
        if let Some(known) = self.store.find(name)?.filter(|known| known.digest == digest) {
            return self.store.add(&known).map(|()| known);
        }
        if engine == "docker" {
            let mut unpacker = self.store.unpacker();
            let files = Engine::find()?.files_with(&name.to_string(), roots.directory(), Some(&mut unpacker))?;
            return self.store.import_unpacked(name, digest, &files, unpacker);
        }
        run(&mut save(engine, &name.to_string(), &archive))?;
        self.store.import(name, digest, &archive)
    }
}

const ENGINES: [&str; 3] = ["docker", "podman", "buildah"];

/// Docker's client may be installed without its engine.
fn works(engine: &str) -> bool {
    let mut command = Command::new(engine);
    command.arg("info").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Whether `docker build` is that of buildx, whose builder may keep an image unless it is loaded into the engine.
fn knows_load() -> bool {
    let help = Command::new("docker").args(["build", "--help"]).stdin(Stdio::null()).output();
    help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).split_whitespace().any(|word| word == "--load"))
}

/// The arguments of `build` that all engines share.
fn build_options(Build { context, dockerfile, target, args, .. }: &Build) -> Vec<String> {
    let file = dockerfile.iter().map(|file| format!("--file={}", context.join(file).display()));
    let target = target.iter().map(|target| format!("--target={target}"));
    let args = args.iter().map(|(name, value)| format!("--build-arg={name}={value}"));
    let options = ["--platform=linux/amd64".to_owned()].into_iter().chain(file).chain(target).chain(args);
    options.chain([context.display().to_string()]).collect()
}

fn save(engine: &str, image: &str, archive: &Path) -> Command {
    let mut command = Command::new(engine);
    match engine {
        "buildah" => command.args(["push", "--quiet", image]).arg(format!("docker-archive:{}", archive.display())),
        _ => command.args(["save", "--output"]).arg(archive).arg(image),
    };
    command
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let engine = command.get_program().display().to_string();
    let status = command.stdin(Stdio::null()).stdout(std::io::stderr()).status().context(engine.clone())?;
    ensure!(status.success(), "{engine} has failed ({status})");
    Ok(())
}
