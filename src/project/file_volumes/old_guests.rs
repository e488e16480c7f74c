//! Saves the mounted files that a guest of release 0.8 has in its memory, before a command ends it.
//!
//! Such a file is gone as soon as its program has ended. So a program that has changed one is frozen, and killed after the
//! copy: a stop signal would let it write more.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use lockstep_abi::exec::pod::SIGNAL;
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::KeptFile;
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::process::GRACE;
use lockstep_image::tree::Kind;
use lockstep_operations::guest_files;
use lockstep_operations::roots::files_of;
use lockstep_operations::volumes::owners::named_by;
use lockstep_operations::volumes::{self, least_used, staged_name, unreachable, wait_for_chain};
use lockstep_service::names::shown;
use lockstep_service::settings::keep_files_from_next_boot;
use lockstep_spec::root_files::ProgramRoot;
use lockstep_store::growth::INITIAL_BYTES;
use lockstep_store::transfer::{Check, Image, Transfer};
use lockstep_tree::contents::Contents;
use lockstep_tree::kept_file::{self, FILE, JOURNALS, digest};
use nix::libc::{SIGCONT, SIGSTOP};

use crate::Stack;
use crate::inventory::{Inventory, delete_volumes};
use crate::origin::is_blank;

/// Only a program's first process can be frozen. A file that others write is read until it is still, but at most so often.
const MAX_READS: usize = 5;

/// A running service.
struct Guest<'a> {
    stack: &'a Stack<'a>,
    vm: &'a str,
    service: &'a str,
    /// Empty: it is alone in its VM.
    container: &'a str,
}

impl Guest<'_> {
    async fn signal(&self, signal: i32) -> anyhow::Result<()> {
        self.stack.order(self.vm, SIGNAL, self.container, signal.unsigned_abs().into()).await.map(drop)
    }

    /// Copies a file to this computer, and returns its digest. `None`: there is no such file.
    async fn fetch(&self, path: &str, to: PathBuf) -> anyhow::Result<Option<String>> {
        let tree = guest_files::read(&self.stack.managed, self.vm, self.container, path).await;
        let Some(tree) = tree.with_context(|| format!("cannot read {path} of `{}`", self.service))? else {
            return Ok(None);
        };
        on_a_thread(move || {
            kept_file::receive(std::io::BufReader::new(tree), &to)?;
            Ok(Some(digest(File::open(to)?)?))
        })
        .await
    }

    /// Copies a file and its journals into a directory. Returns the digests of those that exist.
    async fn fetch_all(&self, target: &str, directory: &Path) -> anyhow::Result<Vec<String>> {
        let mut digests = Vec::new();
        for end in [""].into_iter().chain(JOURNALS) {
            let to = directory.join(format!("{FILE}{end}"));
            _ = fs::remove_file(&to);
            digests.extend(self.fetch(&format!("{target}{end}"), to).await?);
        }
        Ok(digests)
    }

    /// The digest of the copy of a file with which the guest has booted.
    async fn base(&self, target: &str) -> anyhow::Result<String> {
        let spec = self.stack.managed.specified(self.vm)?.0.is;
        let root = ProgramRoot::all(&spec)?.into_iter().find(|it| it.service.as_deref() == Some(self.service));
        let root = root.context("its VM lacks the service")?;
        let files = root.files(&files_of(&*self.stack.managed.view()?, &spec).await?)?;
        let place = root.mounts.host.iter().find(|it| it.target == target).map(|it| root.place_of(it));
        match place.and_then(|place| files.resolve(&place)).map(|id| &files.node(id).kind) {
            Some(Kind::File(data)) => Ok(digest(data.open()?.1)?),
            _ => bail!("its image lacks {target}"),
        }
    }

    /// Copies these files of the frozen program into their directories.
    async fn fetch_still(&self, files: &[(KeptFile<'_>, PathBuf)]) -> anyhow::Result<()> {
        for (file, directory) in files {
            let mut last = Vec::new();
            for _ in 0..MAX_READS {
                let now = self.fetch_all(file.target, directory).await?;
                if std::mem::replace(&mut last, now) == last {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the service had changed one of these files, and so was ended.
    async fn save(&self, files: &[KeptFile<'_>]) -> anyhow::Result<bool> {
        let (stack, mut changed) = (self.stack, Vec::new());
        let scratch = volumes::data_directory("compose")?;
        create_private_directory(&scratch)?;
        for file in files {
            let (directory, base) = (tempfile::tempdir_in(&scratch)?, self.base(file.target).await?);
            if self.fetch_all(file.target, directory.path()).await? != [base.as_str()] {
                kept_file::write_base(directory.path(), &base)?;
                changed.push((*file, directory));
            }
        }
        if changed.is_empty() {
            return Ok(false);
        }
        let copies = Vec::from_iter(changed.iter().map(|(file, directory)| (*file, directory.path().to_owned())));
        self.signal(SIGSTOP).await?;
        if let Err(error) = self.fetch_still(&copies).await {
            _ = self.signal(SIGCONT).await;
            return Err(error);
        }
        for (KeptFile { service, path, volume, .. }, directory) in changed {
            let (shown, copy) = (shown(stack.project, path), directory.keep().join(FILE));
            note!("`{service}` is killed, so that its {shown} can move to `{volume}`. Until then: {}", copy.display());
        }
        stack.life_cycle(self.vm)?.interrupt(self.service, Duration::ZERO).await?;
        for (file, directory) in copies {
            let stored = store(stack, file.volume, &directory, &scratch).await;
            stored.with_context(|| format!("its version of {} stays in {}", file.target, directory.display()))?;
            fs::remove_dir_all(directory)?;
        }
        Ok(true)
    }
}

/// Makes a volume of a directory. One that has this name already is kept under another.
async fn store(stack: &Stack<'_>, volume: &str, directory: &Path, scratch: &Path) -> anyhow::Result<()> {
    let (directory, file) = (directory.to_owned(), tempfile::tempfile_in(scratch)?);
    let file = on_a_thread(move || {
        let contents = Contents::of(&directory, &[])?;
        file.set_len(contents.room().max(INITIAL_BYTES))?;
        contents.write(&file, drop).map(|()| file)
    });
    let (file, staged) = (file.await?, staged_name(volume));
    delete_volumes(stack, [&staged]).await?;
    let before = Inventory::take(stack).await?;
    // `up` has just created it.
    if before.has(volume)
        && named_by(&*stack.managed.view()?, volume).is_none()
        && is_blank(&before.known, volume).await?
    {
        delete_volumes(stack, [&volume.to_owned()]).await?;
    }
    let Inventory { known, catalogue, .. } = Inventory::take(stack).await?;
    let image = Image::open(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd()))).await?;
    let (nodes, transfer) =
        (least_used(&catalogue, &unreachable(&catalogue).await), Transfer::begin(known.clone()).await);
    let written = transfer.write(image, &staged, &nodes, Check::Content).await;
    written.and(transfer.end().await)?;
    volumes::replace(&known, vec![(Some(staged), volume.into())], Vec::new()).await?;
    wait_for_chain(&known, volume).await
}

/// Gives the files that a service has changed in memory their volumes. Returns whether it has ended the service for that.
async fn save_service(stack: &Stack<'_>, vm: &str, name: &String) -> anyhow::Result<bool> {
    let (project, state) = (stack.project, stack.state_of(vm)?);
    let Some(service) = project.services.get(name).or(project.whole().services.get(name)) else { return Ok(false) };
    let container = state.program().containers.iter().find(|container| container.name == *name);
    let program = container.map_or(state.program(), |container| &container.program);
    let is_in_memory = |file: &KeptFile<'_>| {
        program.writable_files.iter().any(|target| target == file.target)
            && program.kept_files.iter().all(|kept| kept.directory != file.target)
    };
    let files = Vec::from_iter(service.kept_files().filter(is_in_memory));
    if files.is_empty()
        || state.runner().is_none()
        || super::obstacle(stack, &Inventory::take(stack).await?.catalogue)?.is_some()
        || !stack.life_cycle(vm)?.running().await?.contains(name)
    {
        return Ok(false);
    }
    let guest = Guest { stack, vm, service: name, container: container.map_or("", |it| &it.name) };
    let saved = guest.save(&files).await;
    saved.with_context(|| format!("cannot save the mounted files of `{name}`. `kill` would give their changes up"))
}

/// The same for one `service` of a VM, or for all. Returns whether it has ended any.
pub(crate) async fn save(stack: &Stack<'_>, vm: &str, service: Option<&str>) -> anyhow::Result<bool> {
    let mut has_ended = false;
    for (_, name) in stack.vms(&[])?.iter().filter(|it| it.0 == vm && service.is_none_or(|service| service == it.1)) {
        has_ended |= Box::pin(save_service(stack, vm, name)).await?;
    }
    Ok(has_ended)
}

/// The same for services that are to start again with the settings that they have.
pub(crate) async fn save_for_restart(stack: &Stack<'_>, vm: &str, service: Option<&str>) -> anyhow::Result<()> {
    if !save(stack, vm, service).await? {
        return Ok(());
    }
    Box::pin(keep_files_from_next_boot(stack.project, &stack.managed, vm)).await?;
    let running = stack.life_cycle(vm)?.running().await?;
    let Some(other) = running.first() else { return stack.keep_down(vm, GRACE).await };
    note!(
        "warning: while `{other}` runs in `{vm}`, a service there starts without its saved files. To boot them all with \
         those: {COMPOSE} up -d"
    );
    Ok(())
}
