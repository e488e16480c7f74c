//! Keeps the root images of all VMs on this host. It fetches them before it needs them, because the hosts that have
//! them may be lost by then.
//!
//! No start of a replica waits for a check of an unchanged file. The replica computes the image's digest anyway, and
//! refuses a damaged one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use lockstep_backup::snapshots::upkeep::Upkeep;
use lockstep_cluster::files::space::AgentSpace;
use lockstep_cluster::files::{Directory, images};
use lockstep_cluster::state::{View, Vm};
use lockstep_image::cache;
use lockstep_image::roots::{RootId, Roots};
use lockstep_machine::machine::root_index;
use lockstep_os::task;
use lockstep_spec::Guest;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

use super::image_release::Release;
use super::image_repair::CheckedRoots;
use super::reconciler::Origin;
use super::state_machine::{Root, Start};

/// The pause before an image that no host could send is looked for again,
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// and the pause if a replica waits for it.
const RETRY_FOR_REPLICA_AFTER: Duration = Duration::from_secs(1);
/// How long after the agent's start a restore waits for the table of attached images. It may be damaged.
const TABLE_TIMEOUT: Duration = Duration::from_secs(20);

/// An image, and the file of this host that may be it. A file that has changed is another need.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Need {
    id: RootId,
    file: Option<(PathBuf, SystemTime)>,
}

/// The search for an image. It has its outcome once it has ended.
type Search = Arc<OnceLock<Outcome>>;

struct Outcome {
    /// The image's file, or the one that it would have.
    path: PathBuf,
    /// The version of that file at the end of the search.
    version: Option<Version>,
    /// Why there is no image, and since when.
    failure: Option<(String, Instant)>,
    /// Whether the file has since been read with another digest.
    is_refuted: AtomicBool,
}

/// A file's inode, and the time of its last write. A new link to it changes neither.
type Version = (u64, i64, i64);

fn version(path: &Path) -> Option<Version> {
    fs::metadata(path).ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()))
}

/// The images of an agent.
pub(super) struct Images {
    checked: CheckedRoots,
    searches: BTreeMap<Need, Search>,
    /// The images that were needed at the last poll.
    needed: watch::Sender<BTreeSet<RootId>>,
    space: AgentSpace,
    snapshots: Upkeep,
    attached: Release,
    /// The needed images that were in its table. They are deleted once they are no longer needed.
    once_attached: BTreeSet<RootId>,
    started: Instant,
    _scrub: JoinSet<()>,
}

/// The file of this host that a guest names with `--root`, if it exists.
fn own_file(guest: Option<&Guest>) -> Option<(PathBuf, SystemTime)> {
    let path = guest.filter(|guest| guest.image.as_ref().is_none_or(|image| image.is_file))?.root.as_ref()?;
    Some((path.into(), fs::metadata(path).and_then(|found| found.modified()).ok()?))
}

impl Need {
    /// For an image that a replica has. If the specification has none, this host may have used it for another reason.
    fn of_replica(id: RootId, guest: Option<&Guest>) -> Self {
        let used = || {
            let index = cache::directory().filter(|_| guest.is_none_or(|guest| guest.image.is_none()))?;
            let path = root_index::paths(&index.join(cache::INDEX), id.digest).into_iter().next()?;
            Some((path.clone(), fs::metadata(path).and_then(|found| found.modified()).ok()?))
        };
        Need { id, file: own_file(guest).or_else(used) }
    }
}

impl Images {
    /// `data`: the agent's directory.
    pub(super) fn new(data: &Path, space: AgentSpace, snapshots: Upkeep, attached: Release) -> Self {
        // Replicas have another working directory.
        let data = std::path::absolute(data).unwrap_or_else(|_| data.into());
        let (checked, needed) = (CheckedRoots::new(Roots::at(Directory::Images.path(&data))), watch::Sender::default());
        let _scrub = JoinSet::from_iter([task::any(checked.clone().scrub(needed.subscribe()))]);
        let (searches, once_attached, started) = (BTreeMap::new(), BTreeSet::new(), Instant::now());
        Images { checked, searches, needed, space, snapshots, attached, once_attached, started, _scrub }
    }

    /// Where they are.
    pub(super) fn roots(&self) -> Roots {
        self.checked.roots.clone()
    }

    /// An image that awaits its repair.
    pub(super) fn damaged(&self) -> Option<RootId> {
        self.checked.damaged().first().copied()
    }

    /// Reads the image of a VM again, in the background. Its replica here has ended early, and may have found damage.
    pub(super) fn recheck(&self, vm: &Vm) {
        let specified = vm.spec.as_ref().and_then(|spec| Some(spec.is.guest.as_ref()?.image.as_ref()?.id));
        let rows = self.attached.rows().unwrap_or_default();
        let attached = rows.values().filter(|row| row.guest == vm.guest_id()).flat_map(|row| row.all());
        let ids = Vec::from_iter([images::of_vm(vm), specified].into_iter().flatten().chain(attached));
        for (need, search) in self.searches.iter().filter(|(need, _)| ids.contains(&need.id)) {
            let (id, search) = (need.id, search.clone());
            spawn_blocking(move || {
                if let Some(found) = search.get().filter(|outcome| outcome.failure.is_none()) {
                    found.is_refuted.fetch_or(!RootId::of(&found.path).is_ok_and(|own| own == id), Relaxed);
                }
            });
        }
    }

    /// Begins to fetch the images that VMs have, will boot with or may go back to, and lets the others give way.
    pub(super) fn poll(&mut self, view: &View) {
        let mut needs = BTreeSet::<Need>::new();
        for vm in view.vms.values() {
            let Some(spec) = vm.spec.as_ref().map(|spec| &spec.is) else { continue };
            let next = spec.next_boot.is_some().then(|| spec.at_next_boot().guest).flatten();
            let previous = spec.rolled_back().and_then(|previous| previous.guest);
            for guest in spec.guest.iter().chain(&next).chain(&previous) {
                needs.extend(guest.image.as_ref().map(|image| Need { id: image.id, file: own_file(Some(guest)) }));
            }
            let running = vm.replicas.iter().filter_map(|replica| replica.image);
            needs.extend(running.map(|id| Need::of_replica(id, spec.guest.as_ref())));
        }
        let of_snapshots = self.snapshots.images();
        let rows = self.attached.rows();
        let attached = BTreeSet::from_iter(rows.iter().flat_map(|rows| rows.values()).flat_map(|row| row.all()));
        // Replicas look for these only in the agent's directory.
        needs.extend(attached.iter().map(|&id| Need { id, file: None }));
        self.once_attached.extend(attached);
        for &id in of_snapshots.iter().flatten() {
            if !needs.iter().any(|need| need.id == id) {
                needs.insert(Need { id, file: None });
            }
        }
        let ids: BTreeSet<RootId> = needs.iter().map(|need| need.id).collect();
        self.checked.damaged().retain(|id| ids.contains(id));
        let is_damaged = |id, path: &Path| self.checked.damaged().contains(&id) && path == self.checked.roots.path(id);
        self.searches.retain(|need, search| match search.get() {
            None => true,
            Some(outcome) if version(&outcome.path) != outcome.version => false,
            Some(Outcome { failure: Some((_, at)), .. }) => at.elapsed() < RETRY_AFTER,
            Some(Outcome { path, is_refuted, .. }) => {
                needs.contains(need) && !is_refuted.load(Relaxed) && !is_damaged(need.id, path)
            }
        });
        needs.into_iter().for_each(|need| _ = self.search(view, need));
        let before = self.needed.send_replace(ids.clone());
        // A record that cannot be read may name any image.
        if of_snapshots.is_some() && rows.is_some() && view.check_specs(|_, _| false).is_ok() {
            self.space.keep_images(&before | &ids);
        }
        if !before.is_subset(&ids) {
            // What was needed until now is the last to go.
            let roots = self.roots();
            let (released, others): (Vec<_>, _) = before.difference(&ids).partition(|id| self.once_attached.remove(id));
            self.space.release_images(released);
            spawn_blocking(move || others.into_iter().for_each(|id| roots.touch(id)));
        }
    }

    fn search(&mut self, view: &View, need: Need) -> &Search {
        let checked = self.checked.clone();
        self.searches.entry(need).or_insert_with_key(|need| {
            let (search, Need { id, file }, ports) = (Search::default(), need.clone(), images::ports(view));
            let result = search.clone();
            task::spawn(async move {
                let is_it =
                    move || file.map(|(path, _)| path).filter(|path| RootId::of(path).is_ok_and(|own| own == id));
                let found = match spawn_blocking(is_it).await {
                    Ok(Some(path)) => Ok(path),
                    _ => checked.get(id, &ports).await,
                };
                let failure = found.as_ref().err().map(|error| (format!("{error:#}"), Instant::now()));
                let path = found.unwrap_or_else(|_| checked.roots.path(id));
                let _ = result.set(Outcome { version: version(&path), path, failure, is_refuted: false.into() });
            });
            search
        })
    }

    /// The root image for a new replica of `vm`, once this host also has the images that were attached to its guest.
    /// `other_user`: as whom replicas run, if they cannot open those.
    pub(super) fn root(&mut self, view: &View, vm: &Vm, other_user: Option<&String>, start: &Start) -> Root {
        let (rows, origin, guest) = (self.attached.rows(), &start.origin, start.spec.guest.as_ref());
        if rows.is_none() && matches!(origin, Origin::Log { .. }) && self.started.elapsed() < TABLE_TIMEOUT {
            return Root::Coming;
        }
        let row = rows.as_ref().and_then(|rows| rows.get(&start.slot.vm));
        let row = row.filter(|row| row.guest == vm.guest_id() && !matches!(origin, Origin::Boot { .. }));
        if let (Some(user), Some(_)) = (other_user, row) {
            return Root::Missing(format!(
                "`{user}` cannot read the images that the guest has got since its boot (--run-as)"
            ));
        }
        for image in row.iter().flat_map(|row| &row.images) {
            // The replica checks the file. If no host has one, the replica finds out whether the log names it.
            let need = Need { id: image.id, file: None };
            if !self.checked.roots.path(image.id).exists() && matches!(self.find(view, need), Root::Coming) {
                return Root::Coming;
            }
        }
        let (file, specified) = (own_file(guest), guest.and_then(|guest| guest.image.as_ref()).map(|image| image.id));
        let id = match origin {
            Origin::Primary { channel } => vm
                .replicas
                .iter()
                .find(|replica| replica.channel == *channel)
                .and_then(|replica| replica.image)
                .or(specified),
            Origin::Log { .. } if row.is_some_and(|row| row.root.is_some()) => row.and_then(|row| row.root),
            // The file may have been replaced since it was specified. Then the guest boots, or has booted, with the new one.
            Origin::Boot { .. } | Origin::Log { .. } => specified.filter(|_| file.is_none()),
        };
        let Some(id) = id else { return Root::Ready(guest.and_then(|guest| guest.root.as_ref()).map(PathBuf::from)) };
        self.find(view, Need::of_replica(id, guest))
    }

    /// An image for which a replica waits.
    fn find(&mut self, view: &View, need: Need) -> Root {
        let last = self.searches.get(&need).and_then(|search| search.get());
        if matches!(last, Some(Outcome { failure: Some((_, at)), .. }) if at.elapsed() > RETRY_FOR_REPLICA_AFTER) {
            self.searches.remove(&need);
        }
        match self.search(view, need).get() {
            None => Root::Coming,
            Some(Outcome { failure: Some((why, _)), .. }) => Root::Missing(why.clone()),
            Some(Outcome { path, .. }) => Root::Ready(Some(path.clone())),
        }
    }
}
