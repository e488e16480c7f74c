//! Keeps services from starting on stale or foreign data. Where a directory's data may be in another volume, the user
//! must choose.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Service;
use lockstep_plan::{DataChoice, check_unnamed};
use lockstep_service::names::shown;

use super::Stack;
use super::identity::Location;
use super::inventory::{Candidate, Inventory};
use super::origin::{Directory, copied_directories};

fn option(shown: &str, source: &str) -> String {
    format!("--data-from {}={source}", shlex::try_quote(shown).unwrap_or(shown.into()))
}

/// Names the candidates for a directory, and the options that choose among them.
fn question(shown: &str, candidates: &[Candidate]) -> String {
    let describe = |Candidate { volume, reason, is_exact }: &Candidate| {
        let choice = if *is_exact { format!(": {} takes it", option(shown, volume)) } else { String::new() };
        format!("The volume `{volume}` {reason}{choice}. ")
    };
    let listed = String::from_iter(candidates.iter().map(describe));
    format!(
        "{shown} may get stale or foreign data. {listed}{} takes the files of this computer.",
        option(shown, DataChoice::HOST)
    )
}

/// What the user's choices change.
#[derive(Default)]
pub(crate) struct Decisions {
    /// Volumes that the user has given to a directory.
    claims: Vec<(String, PathBuf)>,
    /// See [`Inventory::replace`].
    pub renames: Vec<(Option<String>, String)>,
    /// Volumes of other projects, in place of which this one reads the host's files.
    passed_over: Vec<String>,
    /// What is still to be chosen.
    questions: Vec<String>,
}

impl Decisions {
    /// For a directory that has a volume, or from which a new volume starts.
    async fn add_volume(
        &mut self,
        inventory: &Inventory<'_>,
        directory: &Directory<'_>,
        choice: Option<&DataChoice>,
    ) -> anyhow::Result<()> {
        let Directory { volume: own, shown, .. } = directory;
        if let Some(chosen) = choice.and_then(|choice| choice.volume.as_ref()) {
            ensure!(
                inventory.has(chosen),
                "--data-from: there is no volume `{chosen}`. If {shown} has got it already, leave the option out"
            );
            ensure!(self.claims.iter().all(|(other, _)| other != chosen), "--data-from names `{chosen}` twice");
            self.claims.push((chosen.clone(), directory.path.into()));
            self.renames.extend((chosen != own).then(|| (Some(chosen.clone()), (*own).into())));
            return Ok(());
        }
        let foreign = if directory.is_seed { None } else { inventory.foreign(directory).await };
        if inventory.has(own) && foreign.is_none() {
            // So a script that always gives the option never resets the data.
            choice.inspect(|_| note!("--data-from has nothing to decide: {shown} has its volume `{own}` already"));
            return Ok(());
        }
        if choice.is_some() {
            self.renames.extend(foreign.map(|_| (None, (*own).into())));
            return Ok(());
        }
        let advice = if foreign.is_some() { " Another application needs a project `name` of its own." } else { "" };
        let candidates = Vec::from_iter(foreign.into_iter().chain(inventory.candidates(directory).await));
        self.questions.extend((!candidates.is_empty()).then(|| question(shown, &candidates) + advice));
        Ok(())
    }

    /// For a directory that is copied into an image. A service that `exists` has had the host's files before.
    fn add_copy(&mut self, stack: &Stack<'_>, inventory: &Inventory<'_>, path: &Path, exists: bool, is_chosen: bool) {
        let (shown, here) = (shown(stack.project, path), Location::of(stack.project, path));
        for candidate in inventory.overlapping(path) {
            let Candidate { volume, reason, .. } = &candidate;
            let identity = inventory.identity(volume);
            let is_part = identity.is_some_and(|it| !it.keeps(&here) && !it.keeps_outer(&here));
            if exists || is_chosen || is_part || identity.is_some_and(|it| it.readers.contains(&stack.project.name)) {
                note!("warning: {shown} is copied from the host, without the data of `{volume}`, which {reason}");
                self.passed_over.extend(identity.filter(|_| !is_part).map(|_| volume.clone()));
            } else {
                let question = question(&shown, &[Candidate { is_exact: false, ..candidate }]);
                self.questions.push(question + " Only services of one project can share a volume.");
            }
        }
    }

    /// Fails, without a change, unless the data of all `directories` and of those that `services` copy are certain.
    pub async fn make(
        stack: &Stack<'_>,
        inventory: &Inventory<'_>,
        (directories, services): (&[Directory<'_>], &[&Service]),
        choices: &[DataChoice],
    ) -> anyhow::Result<Self> {
        let (base, mut decisions) = (&stack.project.directory, Decisions::default());
        let choice_for = |path: &Path| choices.iter().find(|choice| choice.path(base) == path);
        let copied = BTreeSet::from_iter(services.iter().flat_map(|service| copied_directories(service)));
        let mut named = BTreeSet::new();
        for choice in choices {
            let (path, given) = (choice.path(base), choice.directory.display());
            let is_used =
                directories.iter().any(|it| it.path == path) || (choice.volume.is_none() && copied.contains(&path));
            ensure!(is_used, "--data-from: none of these services has a volume for {given}");
            ensure!(named.insert(path), "--data-from names {given} twice");
        }
        for directory in directories {
            decisions.add_volume(inventory, directory, choice_for(directory.path)).await?;
        }
        for path in copied {
            let mut readers = services.iter().filter(|service| copied_directories(service).any(|it| it == path));
            let exists = readers.all(|service| stack.vm_of(&service.name).is_ok());
            decisions.add_copy(stack, inventory, path, exists, choice_for(path).is_some());
        }
        if !decisions.questions.is_empty() {
            bail!("{} Nothing was changed: choose with `{COMPOSE} up`", decisions.questions.join("\n"));
        }
        for (old, new) in &decisions.renames {
            let is_mounted = |old: &&String| stack.project.volumes.values().any(|volume| volume.name == **old);
            if let Some(old) = old.as_ref().filter(is_mounted) {
                bail!("--data-from: the project mounts the volume `{old}` elsewhere");
            }
            old.iter().chain([new]).try_for_each(|volume| check_unnamed(&*stack.managed.view()?, volume))?;
        }
        Ok(decisions)
    }

    pub fn is_empty(&self) -> bool {
        self.claims.is_empty() && self.renames.is_empty() && self.passed_over.is_empty()
    }

    /// The present name of the volume that will be called `volume`. `None`: that name becomes free.
    pub fn source_of<'a>(&'a self, volume: &'a str) -> Option<&'a str> {
        self.renames.iter().find(|(_, new)| new == volume).map_or(Some(volume), |(old, _)| old.as_deref())
    }

    pub(crate) async fn carry_out(&self, stack: &Stack<'_>, inventory: &Inventory<'_>) -> anyhow::Result<()> {
        for volume in &self.passed_over {
            inventory.change(volume, |identity| _ = identity.readers.insert(stack.project.name.clone())).await?;
        }
        for (volume, path) in &self.claims {
            inventory.claim(volume, path).await?;
        }
        if self.renames.is_empty() { Ok(()) } else { inventory.replace(self.renames.clone()).await }
    }
}
