//! The keys that release 0.4 has accepted and ignored. A service that it has created keeps its behaviour until its
//! definition changes.

use std::fs;

use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Project;
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::net::user::membership::Membership;
use lockstep_operations::orders::Managed;
use lockstep_operations::protect::Mode;
use lockstep_spec::card::Card;
use lockstep_spec::options::Options;
use lockstep_spec::program::Program;

use crate::settings::{DEFAULT_MIB, Settings, files_of, numbered_name};

/// Takes those settings out of a program, and returns them.
fn take_ignored(program: &mut Program) -> Program {
    Program {
        ulimits: std::mem::take(&mut program.ulimits),
        shm_bytes: program.shm_bytes.take(),
        is_read_only: std::mem::take(&mut program.is_read_only),
        writable_files: std::mem::take(&mut program.writable_files),
        ..Program::default()
    }
}

fn keys(ignored: &Program) -> String {
    let all = [
        ("`ulimits`", !ignored.ulimits.is_empty()),
        ("`shm_size`", ignored.shm_bytes.is_some()),
        ("`read_only`", ignored.is_read_only),
        ("writable files", !ignored.writable_files.is_empty()),
    ];
    Vec::from_iter(all.into_iter().filter_map(|(key, is_set)| is_set.then_some(key))).join(", ")
}

impl Settings<'_> {
    /// Leaves those keys out if they are all that the service's VM lacks. `is_recreated`: the user wants it to boot anew
    /// anyway.
    pub async fn keep_behaviour_of_0_4(
        &mut self,
        project: &Project,
        managed: &Managed,
        is_recreated: bool,
    ) -> anyhow::Result<()> {
        let (mut without, name, view) = (self.clone(), &self.service.name, managed.view()?);
        let ignored = take_ignored(&mut without.launch.options.program);
        if self.service.memory_bytes.is_none() {
            without.launch.memory_mib = DEFAULT_MIB;
        }
        // These two are no keys, so they get no warning. A record that has one of them is not from release 0.4.
        let (alias, record) =
            (numbered_name(project, self.service), view.vms.get(&self.vm).and_then(|vm| vm.spec.as_ref()));
        let has_alias = |it: &Membership| it.networks.values().flatten().any(|known| Some(known) == alias.as_ref());
        let is_later = record
            .map(|record| record.is.at_next_boot())
            .is_some_and(|spec| spec.program().has_no_input || spec.membership().is_some_and(has_alias));
        without.launch.options.program.has_no_input = false;
        if let Some(mut membership) = without.launch.card.as_ref().and_then(Card::membership).cloned() {
            let is_written = |name: &String| self.service.networks.values().flatten().any(|written| written == name);
            let is_kept = |name: &String| Some(name) != alias.as_ref() || is_written(name);
            membership.networks.values_mut().for_each(|aliases| aliases.retain(is_kept));
            without.launch.card = Some(Card::member(membership));
        }
        // A record does not tell which release has written it. This file has the keys that the last `up` here has seen
        // and not applied. If they differ now, the user has changed them.
        let (seen, directory) =
            (Options { program: ignored.clone(), ..Options::default() }.words().join("\n"), files_of(project).ok());
        let file = directory.as_ref().map(|directory| directory.join(format!("{name}.keys")));
        let has_changed = file.as_ref().and_then(|file| fs::read_to_string(file).ok()).is_some_and(|last| last != seen);
        // Without the file, the next change of those keys alone gives the warning below.
        let remember = || {
            let place = directory.as_ref().zip(file.as_ref());
            _ = place.map(|(directory, file)| create_private_directory(directory).map(|()| fs::write(file, &seen)));
        };
        if seen.is_empty() {
            remember();
        }
        let Some(old) = record.filter(|_| !is_recreated && !has_changed && !is_later) else { return Ok(()) };
        let request = without.request(Mode::NextBoot)?;
        // Release 0.4 has also left out the volumes of its image.
        let has_no_volumes = without.without_image_volumes();
        if request.needs_boot(managed, &old.is.at_next_boot()).await?
            && has_no_volumes.request(Mode::NextBoot)?.needs_boot(managed, &old.is).await?
        {
            return Ok(());
        }
        if !seen.is_empty() {
            note!(
                "warning: `{name}` still runs without {}, as in release 0.4. That ends with its next change, \
                 or with: {COMPOSE} up -d --force-recreate {name}",
                keys(&ignored)
            );
        }
        remember();
        *self = without;
        Ok(())
    }
}
