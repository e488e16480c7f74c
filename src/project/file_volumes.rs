//! The volumes that keep mounted files. A guest's kernel fills them and carries the user's edits in, so a command only
//! says which edit will not arrive, and refuses a start that would hide what a service has written.

pub(crate) mod old_guests;
pub(crate) mod reading;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::scheduling::features;
use lockstep_compose::{FileSource, KeptFile, Project, Service};
use lockstep_operations::volumes::provide_replicated;
use lockstep_plan::is_for_file_of;
use lockstep_service::names::shown;
use lockstep_service::settings::Settings;
use lockstep_spec::mounts::NamedVolume;
use lockstep_store::catalogue::Catalogue;
use lockstep_tree::kept_file::{State, digest};

use crate::Stack;
use crate::identity::{Identity, Location};
use crate::inventory::Inventory;

/// Why the cluster cannot keep files in volumes.
fn obstacle(stack: &Stack<'_>, catalogue: &Catalogue) -> anyhow::Result<Option<String>> {
    if catalogue.nodes.is_empty() {
        return Ok(Some("a volume needs storage nodes (lockstep agent --store)".into()));
    }
    Ok(features::check_setting(&*stack.managed.view()?, "kept-file").err().map(|lack| lack.to_string()))
}

/// Leaves the files of these services in memory if the cluster cannot keep them. Data that a volume has are never hidden.
pub(crate) async fn drop_if_unsupported(stack: &Stack<'_>, services: &mut [Settings<'_>]) -> anyhow::Result<()> {
    let names = BTreeSet::from_iter(services.iter().flat_map(Settings::file_volumes));
    if names.is_empty() {
        return Ok(());
    }
    let inventory = Inventory::take(stack).await?;
    let Some(why) = obstacle(stack, &inventory.catalogue)? else { return Ok(()) };
    for settings in services.iter_mut().filter(|it| !it.file_volumes().iter().any(|name| inventory.has(name))) {
        for KeptFile { service, path, .. } in settings.service.kept_files() {
            let shown = shown(stack.project, path);
            note!("warning: `{service}` has {shown} in memory, and loses its changes when it ends: {why}");
        }
        settings.drop_file_volumes();
    }
    Ok(())
}

/// The user's version of a file.
struct Given {
    digest: String,
    is_empty: bool,
    modified_s: i64,
}

impl Given {
    async fn read(path: &Path) -> anyhow::Result<Self> {
        let own = path.to_owned();
        let read = on_a_thread(move || {
            let file = File::open(own)?;
            let found = file.metadata()?;
            Ok(Given { digest: digest(file)?, is_empty: found.len() == 0, modified_s: found.mtime() })
        });
        read.await.with_context(|| format!("cannot read {}", path.display()))
    }

    /// Whether a volume has changes of a service that this version lacks.
    fn lacks(&self, state: &State) -> bool {
        state.is_changed() && state.current != self.digest
    }
}

/// A volume that is about to keep a file.
struct Claim {
    volume: String,
    path: PathBuf,
    /// The digest of the file, if that has nothing new for the volume.
    settled: Option<String>,
}

/// What a command has found out about the files of its services.
#[derive(Default)]
pub(crate) struct FileVolumes {
    claims: Vec<Claim>,
    /// The volumes that nothing mounts any more, and whose data the host's file has.
    passed_over: BTreeSet<String>,
    warnings: Vec<String>,
}

/// The files of some services, beside the cluster's volumes.
struct Survey<'a> {
    stack: &'a Stack<'a>,
    inventory: Inventory<'a>,
    found: FileVolumes,
}

impl<'a> Survey<'a> {
    /// The command that copies a file from its service to the host, and the one for the other way.
    fn copy_commands(&self, service: &str, target: &str, path: &Path) -> [String; 2] {
        let project = self.stack.project;
        let is_near = std::env::current_dir().is_ok_and(|here| here == project.directory);
        let here = if is_near { shown(project, path) } else { path.display().to_string() };
        let there = format!("{service}:{target}");
        [[&*there, &here], [&here, &there]]
            .map(|words| format!("{COMPOSE} cp {}", shlex::try_join(words).unwrap_or_default()))
    }

    /// `None`: the volume is blank or does not answer. That must not keep the services down: their kernels never overwrite
    /// their changes.
    async fn state(&mut self, volume: &str, expected: Option<&str>) -> Option<State> {
        let state = reading::state(self.stack, volume, expected).await;
        state.map_err(|error| self.found.warnings.push(format!("cannot tell what `{volume}` keeps: {error:#}"))).ok()?
    }

    /// Compares a file with the volume that it has. Returns whether the file has nothing new for that.
    async fn compare(&mut self, file: &KeptFile<'_>, given: &Given) -> anyhow::Result<bool> {
        let (project, KeptFile { service, path, target, volume, .. }) = (self.stack.project, *file);
        let (here, shown) = (Location::of(project, path), shown(project, path));
        let identity = self.inventory.identity(volume).cloned();
        let foreign = identity.as_ref().filter(|it| !it.belongs_to(project, &here));
        if foreign.is_none() && identity.as_ref().is_some_and(|it| it.settled.as_ref() == Some(&given.digest)) {
            return Ok(true);
        }
        let expected = foreign.is_none().then_some(&*given.digest);
        let Some(state) = self.state(volume, expected).await else { return Ok(false) };
        let [take_theirs, give_ours] = self.copy_commands(service, target, path);
        if let Some(identity) = foreign.filter(|_| given.lacks(&state)) {
            bail!(
                "the volume `{volume}` {}, with changes that {shown} lacks. Another application needs a project `name` \
                 of its own. If it is the same one, first run: {take_theirs}",
                identity.describe(&here)
            );
        }
        if given.digest == state.base || given.digest == state.current {
            return Ok(true);
        }
        if state.is_changed() {
            // An empty file only holds the place of the service's.
            self.found.warnings.extend((!given.is_empty).then(|| {
                format!(
                    "{shown} differs from the version that `{service}` has got, and `{service}` has changed its own, \
                     so it keeps that. To settle it, stop `{service}`, and copy one over the other: `{take_theirs}`, or \
                     `{give_ours}`"
                )
            }));
        } else if let Some(identity) =
            identity.as_ref().filter(|it| foreign.is_none() && (project.is_stored() || !it.was_last_at(&here)))
        {
            // The file may be a database that a move has brought, and the service has not written since.
            ensure!(
                !given.is_empty && given.modified_s >= state.modified_s,
                "{shown} is {} here, and would replace the version of `{service}`: the volume `{volume}` {}. To take that \
                 version: {take_theirs}. To replace it: {give_ours}",
                if given.is_empty { "empty" } else { "older" },
                identity.describe(&here)
            );
        }
        Ok(false)
    }

    /// The volumes for files that the project does not mount, and has not passed over.
    fn unmounted(&self) -> Vec<String> {
        let project = self.stack.project;
        let is_unmounted = |name: &&String| {
            Project::split_file_volume(name).is_some()
                && project.volumes.values().all(|declared| declared.name != **name)
                && project.kept_files().all(|file| file.volume != *name)
                && !self.inventory.identity(name).is_some_and(|it| it.readers.contains(&project.name))
        };
        self.inventory.catalogue.volumes.keys().filter(is_unmounted).cloned().collect()
    }

    /// Whether an unmounted volume may have kept this file under another name of the file or of the project.
    fn may_have_kept(&self, volume: &str, path: &Path) -> bool {
        let (project, own) = (self.stack.project, self.stack.project.file_volume(path));
        let (here, identity) = (Location::of(project, path), self.inventory.identity(volume));
        let (Some((owner, key)), Some((_, own_key))) =
            (Project::split_file_volume(volume), Project::split_file_volume(&own))
        else {
            return false;
        };
        let is_renamed = |it: &Identity| key.starts_with(own_key) && it.may_have_become(project, &here);
        // `~/app.db` is another path for another user.
        let is_namesake = own_key.rsplit_once('-').is_some_and(|(stem, _)| key.starts_with(&format!("{stem}-")));
        identity.is_some_and(|it| it.keeps(&here) || (owner != project.name && is_renamed(it)))
            || (owner == project.name && is_namesake && !identity.is_some_and(|it| it.is_in_place(&here)))
    }

    /// Refuses to give a service the host's file while another volume has a newer version.
    async fn check_others(&mut self, file: &KeptFile<'_>, given: &Given) -> anyhow::Result<()> {
        let (project, KeptFile { service, path, target, volume: own, .. }) = (self.stack.project, *file);
        let (shown, is_new) = (shown(project, path), !self.inventory.has(own));
        for volume in self.unmounted() {
            if !(volume.starts_with(&project.file_volume(path)) || (is_new && self.may_have_kept(&volume, path))) {
                continue;
            }
            let Some(state) = self.state(&volume, None).await else { continue };
            let owner = Project::split_file_volume(&volume).map_or("", |(owner, _)| owner);
            let [take_theirs, _] = self.copy_commands(service, target, path);
            let advice = match own == project.file_volume(path) {
                true => "",
                false => " Services share a file only in one VM: give them the same `x-lockstep.vm`.",
            };
            ensure!(
                !given.lacks(&state),
                "the volume `{volume}` has changes that {shown} lacks, and `{service}` would start without them.{advice} \
                 To bring them to the host, run this with the earlier files of `{owner}`: {take_theirs}. To give them \
                 up, remove the services that have the volume, and run: {}",
                self.stack.command("volume delete", &volume)
            );
            self.found.passed_over.insert(volume);
        }
        Ok(())
    }

    /// Judges the mounts that show a file without the volume that it has got earlier.
    async fn check_other_mounts(&mut self, service: &Service) -> anyhow::Result<()> {
        let (project, name) = (self.stack.project, &service.name);
        for volume in self.unmounted().into_iter().filter(|volume| is_for_file_of(project, volume)) {
            let delete = self.stack.command("volume delete", &volume);
            for mount in &service.volumes {
                let directory = &project.volumes[&mount.volume];
                let Some(path) = directory.host_directory.as_ref().filter(|_| !self.inventory.has(&directory.name))
                else {
                    continue;
                };
                let shown = shown(project, path);
                // A path that does not exist counts as a directory.
                if volume.starts_with(&project.file_volume(path)) {
                    let [take_theirs, _] = self.copy_commands(name, &mount.target, path);
                    bail!(
                        "{shown} is no file here, but the volume `{volume}` keeps it as one. Bring it from a computer \
                         that has it, or from the running service: {take_theirs}. If it is to be a directory now: {delete}"
                    );
                }
                let here = Location::of(project, path);
                let Some(file) = self.inventory.identity(&volume).and_then(|it| it.inner_path(&here)) else { continue };
                let Some(state) = self.state(&volume, None).await else { continue };
                ensure!(
                    Given::read(&file).await.map_or(!state.is_changed(), |given| !given.lacks(&state)),
                    "the volume `{volume}` has changes that {} lacks, and the copy of {shown} would hide them. First \
                     stop the service, and copy the file to the host, with the earlier mounts ({COMPOSE} cp). To give \
                     them up: {delete}",
                    file.display()
                );
            }
            for file in service.files.iter().filter(|file| file.volume.is_none()) {
                let (Some(path), FileSource::Path(source)) = (&file.bound, &file.source) else { continue };
                if volume.starts_with(&project.file_volume(path))
                    && let Some(state) = self.state(&volume, None).await
                {
                    if Given::read(source).await?.lacks(&state) {
                        let shown = shown(project, path);
                        self.found.warnings.push(format!(
                            "`{name}` gets {shown} from the host, without the changes in the volume `{volume}`. To give \
                             them up: {delete}"
                        ));
                    } else {
                        self.found.passed_over.insert(volume.clone());
                    }
                }
            }
        }
        Ok(())
    }
}

impl FileVolumes {
    /// Fails, without a change, if one of these `services` would start on stale or foreign data. `mounted`: the volumes for
    /// files that their VMs are to have. Of the services that are `arriving` from Docker, the host has the current data.
    pub async fn observe(
        stack: &Stack<'_>,
        services: &[&Service],
        mounted: &BTreeSet<String>,
        arriving: impl Fn(&str) -> bool,
    ) -> anyhow::Result<Self> {
        if services.iter().all(|service| service.files.is_empty() && service.volumes.is_empty()) {
            return Ok(FileVolumes::default());
        }
        let mut survey = Survey { stack, inventory: Inventory::take(stack).await?, found: FileVolumes::default() };
        let files = services.iter().flat_map(|service| service.kept_files()).filter(|it| mounted.contains(it.volume));
        for file in BTreeMap::from_iter(files.map(|file| (file.volume, file))).values() {
            let mut settled = None;
            if !arriving(file.service) {
                let given = Given::read(file.source).await?;
                survey.check_others(file, &given).await?;
                if survey.inventory.has(file.volume) && survey.compare(file, &given).await? {
                    settled = Some(given.digest);
                }
            }
            survey.found.claims.push(Claim { volume: file.volume.into(), path: file.path.into(), settled });
        }
        for service in services.iter().filter(|service| !arriving(&service.name)) {
            survey.check_other_mounts(service).await?;
        }
        survey.found.print_warnings();
        Ok(survey.found)
    }

    fn print_warnings(&self) {
        self.warnings.iter().for_each(|warning| note!("warning: {warning}"));
    }

    /// Creates the missing volumes, and records whose files they keep.
    pub async fn carry_out(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        if self.claims.is_empty() && self.passed_over.is_empty() {
            return Ok(());
        }
        let (project, before) = (stack.project, Inventory::take(stack).await?);
        let missing = Vec::from_iter(self.claims.iter().filter(|claim| !before.has(&claim.volume)));
        let blank = |claim: &&Claim| NamedVolume {
            name: claim.volume.clone(),
            directory: String::new(),
            read_only: false,
            size: None,
        };
        provide_replicated(stack.arbiter(), &Vec::from_iter(missing.iter().map(blank))).await?;
        for Claim { volume, path, .. } in missing {
            let shown = shown(project, path);
            note!("`{volume}` keeps what is written to {shown}, which itself is not written (lockstep compose cp)");
        }
        let inventory = Inventory::take(stack).await?;
        for Claim { volume, path, settled } in &self.claims {
            let here = Location::of(project, path);
            let claim = inventory.change(volume, |identity| {
                identity.update(project, &here);
                identity.readers.remove(&project.name);
                identity.settled = settled.clone().or(identity.settled.take());
            });
            claim.await?;
        }
        for volume in &self.passed_over {
            inventory.change(volume, |identity| _ = identity.readers.insert(project.name.clone())).await?;
        }
        Ok(())
    }
}

/// For services that start again with the settings that they have: says which edits will not arrive, and refuses a stale
/// file.
pub(crate) async fn check_edits(stack: &Stack<'_>, services: &[String]) -> anyhow::Result<()> {
    let files = stack.project.kept_files().filter(|file| services.iter().any(|name| name == file.service));
    let files = BTreeMap::from_iter(files.map(|file| (file.volume, file)));
    if files.is_empty() {
        return Ok(());
    }
    let mut survey = Survey { stack, inventory: Inventory::take(stack).await?, found: FileVolumes::default() };
    for file in files.values() {
        // A file that cannot be read is not renewed either.
        if let (true, Ok(given)) = (survey.inventory.has(file.volume), Given::read(file.source).await) {
            survey.compare(file, &given).await?;
        }
    }
    survey.found.print_warnings();
    Ok(())
}
