//! `watch`: keeps a session with each service and each writable directory's VM, and reacts to what their feeds report.

use std::cell::Cell;
use std::fs;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::state::consoles;
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::output::print;
use lockstep_plan::{Mode, Order};
use lockstep_service::settings::files_of;
use lockstep_service::watched;
use lockstep_tree::edits::{Feed, Guest, OldKernel, Reaction, Round, some_of};
use tokio::time::Instant;

use crate::Stack;
use crate::edits::{explain, mark_of};
use crate::inventory::Inventory;
use crate::listing::State;
use crate::origin::Directory;

/// The time between two attempts to reach a service.
const RETRY: Duration = Duration::from_millis(250);
/// After this time without a session, the user is told why.
const SILENCE: Duration = Duration::from_secs(5);
/// A service that loses its edits at each start restarts for that only so often in a row.
const MAX_RESTARTS: u32 = 2;

/// What gives a service a new image.
pub type Rebuild<'a> = &'a dyn Fn(&str) -> Pin<Box<dyn Future<Output = anyhow::Result<()>>>>;

/// What a feed is for.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Service(&'a str),
    Volume(&'a str),
}

struct Watch<'a> {
    stack: &'a Stack<'a>,
    rebuild: Rebuild<'a>,
    is_quiet: bool,
    /// The number of feeds that have not had their first round.
    starting: Cell<usize>,
}

impl Watch<'_> {
    /// A session, and the name of its VM.
    async fn connect(&self, subject: Subject<'_>, feed: &mut Feed) -> anyhow::Result<(String, Guest)> {
        let stack = self.stack;
        match subject {
            Subject::Volume(volume) => {
                let (vm, guest, mount_point) = stack.guest_with(volume).await?.context("no VM runs with it")?;
                feed.set_mount_point(&mount_point);
                Ok((vm, guest))
            }
            Subject::Service(service) => stack.guest_of(service).await,
        }
    }

    async fn react(&self, service: &str, reaction: Reaction) {
        let order = Order::Restart { services: vec![service.into()], with_dependents: true, grace: None };
        let result = match reaction {
            Reaction::Restart => {
                Box::pin(self.stack.for_project(self.stack.project).change(&order, Mode::Apply)).await.map(drop)
            }
            Reaction::Rebuild => (self.rebuild)(service).await,
        };
        result.unwrap_or_else(|error| note!("warning: `{service}`: {error:#}"));
    }

    /// Whether a service keeps ending. A mistake in its files may be the reason, and no session lasts long enough to mend it.
    async fn is_crashing(&self, service: &str) -> bool {
        self.stack.list_vms(&[service.into()]).await.is_ok_and(|all| all.iter().any(|it| it.state == State::Restarting))
    }

    async fn follow(&self, subject: Subject<'_>, mut feed: Feed) -> anyhow::Result<()> {
        let name = match subject {
            Subject::Service(service) => service.into(),
            Subject::Volume(volume) => format!("volume {volume}"),
        };
        let (mut session, mut lost_since, mut was_told, mut restarts) = (None, Some(Instant::now()), false, 0);
        for is_first in std::iter::once(true).chain(std::iter::repeat(false)) {
            let mut absence = None;
            if session.is_none() {
                session = self.connect(subject, &mut feed).await.map_err(|error| absence = Some(error)).ok();
            }
            let round;
            (round, feed, session) =
                on_a_thread(move || Ok((feed.next(session.as_mut().map(|(_, guest)| guest)), feed, session))).await?;
            let Round { carried, warnings, mut reaction, has_edits, was_stale, failure } = round;
            warnings.iter().for_each(|warning| note!("warning: {name}: {warning}"));
            if !carried.is_empty() && !self.is_quiet {
                print(&format!("{name}: has got {}\n", some_of(&carried)))?;
            }
            match (failure, session.take()) {
                (Some(error), Some((vm, _))) if error.is::<OldKernel>() => return Err(explain(&vm, error)),
                (Some(error), _) => absence = Some(error),
                (None, open) => session = open,
            }
            match absence {
                None => (lost_since, was_told) = (None, false),
                Some(why)
                    if !was_told && (is_first || lost_since.get_or_insert_with(Instant::now).elapsed() > SILENCE) =>
                {
                    note!("warning: {name}: edits wait: {why:#}");
                    was_told = true;
                }
                Some(_) => tokio::time::sleep(RETRY).await,
            }
            if is_first && self.starting.replace(self.starting.get() - 1) == 1 {
                note!("watching for edits; Ctrl-C ends that, and the services run on");
            }
            let Subject::Service(service) = subject else { continue };
            if !carried.is_empty() {
                create_private_directory(&files_of(self.stack.project)?)?;
                fs::write(mark_of(self.stack.project, service)?, "")?;
            }
            restarts = if has_edits { 0 } else { restarts };
            if was_stale {
                restarts += 1;
                let restarts_now = restarts <= MAX_RESTARTS;
                let effect = if restarts_now { "so it restarts with them" } else { "and has got them only now" };
                note!("warning: `{service}` has started without earlier edits, {effect}");
                reaction = reaction.filter(|it| *it == Reaction::Rebuild).or(restarts_now.then_some(Reaction::Restart));
            } else if has_edits && session.is_none() {
                if self.is_crashing(service).await {
                    reaction = reaction.max(Some(Reaction::Restart));
                }
                if self.stack.project.services[service].develop.triggers.iter().any(|it| it.target.is_some()) {
                    note!(
                        "`{service}` gets synced files only while it runs. If one keeps it from starting, give it a new \
                         container: {COMPOSE} up -d --force-recreate {service}"
                    );
                }
            }
            if let Some(reaction) = reaction {
                session = None;
                self.react(service, reaction).await;
                lost_since = None;
            }
        }
        Ok(())
    }
}

impl Stack<'_> {
    /// A session with a service, and the name of its VM.
    async fn guest_of(&self, service: &str) -> anyhow::Result<(String, Guest)> {
        let vm = self.vm_of(service)?;
        ensure!(self.state_of(&vm)?.runner().is_some(), "it does not run");
        let hosts = consoles::follow_registered(&vm, self.arbiter()).await?;
        let guest = Guest::open(&vm, hosts, self.container_of(service)?.as_deref()).await?;
        Ok((vm, guest))
    }

    /// Gives a [marked](mark_of) service its mounted files as they are now. One that does not run keeps its mark.
    pub(super) async fn mirror_once(&self, service: &str) -> anyhow::Result<()> {
        let Ok((_, mut guest)) = self.guest_of(service).await else { return Ok(()) };
        let mut own = self.project.services[service].clone();
        own.develop = Default::default();
        let mut feed = Feed::of_service(watched::mirrors(self.project, &own)?);
        let round = on_a_thread(move || Ok(feed.once(&mut guest))).await?;
        if !round.carried.is_empty() {
            print(&format!("{service}: has got {}\n", some_of(&round.carried)))?;
        }
        if round.failure.is_none() {
            fs::remove_file(mark_of(self.project, service)?)?;
        }
        Ok(())
    }

    /// Carries edits into the `named` services, or into all. It ends only with an error.
    pub async fn watch(&self, named: &[String], is_quiet: bool, rebuild: Rebuild<'_>) -> anyhow::Result<()> {
        let (project, mut feeds) = (self.project, Vec::new());
        let services = project.whole().start_order(named, false)?;
        let services = Vec::from_iter(services.iter().filter_map(|it| project.services.get(&it.name)));
        crate::file_volumes::check_edits(self, &Vec::from_iter(services.iter().map(|it| it.name.clone()))).await?;
        for service in &services {
            let mirrors = watched::mirrors(project, service)?;
            feeds.extend((!mirrors.is_empty()).then(|| (Subject::Service(&service.name), Feed::of_service(mirrors))));
        }
        let directories = Directory::of_services(project, services.iter().copied());
        for directory in directories.iter().filter(|directory| !directory.is_seed) {
            let inventory = Inventory::take(self).await?;
            ensure!(inventory.has(directory.volume), "{} has no volume yet: leave out --no-up", directory.shown);
            if let Some(other) = inventory.foreign(directory).await {
                bail!("the volume `{}` is not that of {}: it {}", other.volume, directory.shown, other.reason);
            }
            feeds.push((Subject::Volume(directory.volume), Feed::of_folder(self.folder(&inventory, directory).await?)));
        }
        ensure!(!feeds.is_empty(), "none of these services mounts files of the host, or has `develop.watch`");
        let watch = Watch { stack: self, rebuild, is_quiet, starting: Cell::new(feeds.len()) };
        try_join_all(feeds.into_iter().map(|(subject, feed)| watch.follow(subject, feed))).await.map(drop)
    }
}
