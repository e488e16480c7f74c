//! Keeps the root images of all VMs on this host. It fetches them before it needs them, because the hosts that have
//! them may be lost by then.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use lockstep_image::cache;
use lockstep_image::roots::{RootId, Roots};
use lockstep_machine::machine::root_index;
use lockstep_os::task;
use tokio::time::Instant;

use super::reconciler::Origin;
use crate::files::space::AgentSpace;
use crate::files::{Directory, images};
use crate::snapshots::upkeep::Upkeep;
use crate::spec::{Guest, Spec};
use crate::state::{View, Vm};

/// The pause before an image that no host could send is looked for again,
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// and the pause if a replica waits for it.
const RETRY_FOR_REPLICA_AFTER: Duration = Duration::from_secs(1);

/// An image, and the file of this host that may be it. A file that has changed is another need.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Need {
    id: RootId,
    file: Option<(PathBuf, SystemTime)>,
}

/// The result of the search for an image, once it has one: its path, or why there is none and since when.
type Search = Arc<OnceLock<Result<PathBuf, (String, Instant)>>>;

/// The root image for a replica.
pub(super) enum Root {
    /// Its path. `None`: the guest has none, or the replica must find it.
    Ready(Option<PathBuf>),
    /// It is being fetched.
    Coming,
    /// It cannot be had, for this reason.
    Missing(String),
}

/// The images of an agent.
pub(super) struct Images {
    data: PathBuf,
    searches: BTreeMap<Need, Search>,
    /// The images that were needed at the last look.
    needed: BTreeSet<RootId>,
    space: AgentSpace,
    snapshots: Upkeep,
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
    pub(super) fn new(data: &Path, space: AgentSpace, snapshots: Upkeep) -> Self {
        // Replicas have another working directory.
        let data = std::path::absolute(data).unwrap_or_else(|_| data.into());
        Images { data, searches: BTreeMap::new(), needed: BTreeSet::new(), space, snapshots }
    }

    /// Where they are.
    pub(super) fn roots(&self) -> Roots {
        Roots::at(Directory::Images.path(&self.data))
    }

    /// Begins to fetch the images that VMs have, will boot with or may go back to, and lets the others give way.
    pub(super) fn look(&mut self, view: &View) {
        let mut needs = BTreeSet::<Need>::new();
        for vm in view.vms.values() {
            let Some(spec) = vm.spec.as_ref().map(|spec| &spec.is) else { continue };
            let next = spec.next_boot.is_some().then(|| spec.at_next_boot().guest).flatten();
            let previous = spec.rolled_back().and_then(|previous| previous.guest);
            for guest in spec.guest.iter().chain(&next).chain(&previous) {
                needs.extend(guest.image.as_ref().map(|image| Need { id: image.id, file: own_file(Some(guest)) }));
            }
            let running = vm.sides.iter().filter_map(|replica| replica.image);
            needs.extend(running.map(|id| Need::of_replica(id, spec.guest.as_ref())));
        }
        let of_snapshots = self.snapshots.images();
        for &id in of_snapshots.iter().flatten() {
            if !needs.iter().any(|need| need.id == id) {
                needs.insert(Need { id, file: None });
            }
        }
        self.searches.retain(|need, search| match search.get() {
            None => true,
            Some(Ok(path)) => needs.contains(need) && path.exists(),
            Some(Err((_, at))) => at.elapsed() < RETRY_AFTER,
        });
        let ids: BTreeSet<RootId> = needs.iter().map(|need| need.id).collect();
        needs.into_iter().for_each(|need| _ = self.search(view, need));
        let before = std::mem::replace(&mut self.needed, ids.clone());
        if of_snapshots.is_some() {
            self.space.keep_images(&before | &ids);
        }
        if !before.is_subset(&ids) {
            // What was needed until now is the last to go.
            let roots = self.roots();
            tokio::task::spawn_blocking(move || before.difference(&ids).for_each(|id| roots.touch(*id)));
        }
    }

    fn search(&mut self, view: &View, need: Need) -> &Search {
        let roots = self.roots();
        self.searches.entry(need).or_insert_with_key(|need| {
            let (search, Need { id, file }, ports) = (Search::default(), need.clone(), images::ports(view));
            let result = search.clone();
            task::spawn(async move {
                let is_it =
                    move || file.map(|(path, _)| path).filter(|path| RootId::of(path).is_ok_and(|own| own == id));
                let found = match tokio::task::spawn_blocking(is_it).await {
                    Ok(Some(path)) => Ok(path),
                    _ => images::fetch(&ports, id, &roots, |_| ()).await,
                };
                let _ = result.set(found.map_err(|error| (format!("{error:#}"), Instant::now())));
            });
            search
        })
    }

    /// The root image for a new replica of `vm`.
    pub(super) fn root(&mut self, view: &View, vm: &Vm, origin: &Origin, spec: &Spec) -> Root {
        let guest = spec.guest.as_ref();
        let (file, specified) = (own_file(guest), guest.and_then(|guest| guest.image.as_ref()).map(|image| image.id));
        let id = match origin {
            Origin::Primary { channel } => vm
                .sides
                .iter()
                .find(|replica| replica.channel == *channel)
                .and_then(|replica| replica.image)
                .or(specified),
            // The file may have been replaced since it was specified. Then the guest boots, or has booted, with the new one.
            Origin::Boot { .. } | Origin::Log { .. } => specified.filter(|_| file.is_none()),
        };
        let Some(id) = id else { return Root::Ready(guest.and_then(|guest| guest.root.as_ref()).map(PathBuf::from)) };
        let need = Need::of_replica(id, guest);
        let last = self.searches.get(&need).and_then(|search| search.get());
        if matches!(last, Some(Err((_, at))) if at.elapsed() > RETRY_FOR_REPLICA_AFTER) {
            self.searches.remove(&need);
        }
        match self.search(view, need).get() {
            None => Root::Coming,
            Some(Ok(path)) => Root::Ready(Some(path.clone())),
            Some(Err((why, _))) => Root::Missing(why.clone()),
        }
    }
}
