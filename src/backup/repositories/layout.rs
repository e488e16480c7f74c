//! A backup is two snapshots of restic with the same tag `backup=NAME`. restic also saves a snapshot of files that it
//! could not all read, so the manifest is written last, and a backup without one does not count.
//!
//! ```text
//! part=files      /lockstep/volumes/VOLUME/…       the files of a volume
//!                 /lockstep/inodes/VOLUME.jsonl    their attributes, of which `restic dump` drops some
//!                 /lockstep/disks/VOLUME.img       a volume as a raw image
//!                 /lockstep/images/DIGEST.img      a root image
//! part=manifest   /manifest.json
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, Read};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use lockstep_hypervisor::files::create_private_directory;
use lockstep_image::roots::RootId;
use lockstep_operations::volumes::data_directory;
use lockstep_store::chain::snapshots::is_name;
use serde::{Deserialize, Serialize};

use super::locks;
use super::messages::Failure;
use super::restic::{self, Timeout};
use crate::schedules::record::{Predecessors, Schedule, key};
use crate::schedules::{Repository, calendar};
use crate::snapshots::{Owner, Settings};

pub(super) const FORMAT: u32 = 1;
pub(super) const ROOT: &str = "lockstep";
pub(super) const MANIFEST: &str = "manifest.json";
const TAG: &str = "lockstep";
/// Begins the name of a predecessor's tag.
const CONTINUES: &str = "continues-";
const MAX_MANIFEST_BYTES: u64 = 64 << 20;
/// So many snapshots are named on one command line.
const MAX_IDS: usize = 1000;

/// Something below [`ROOT`].
#[derive(Clone, Copy)]
pub(super) enum Item<'a> {
    Files(&'a str),
    Inodes(&'a str),
    Disk(&'a str),
    Image(RootId),
}

impl Item<'_> {
    /// The item's directory and its name.
    pub fn place(self) -> (&'static str, String) {
        match self {
            Item::Files(volume) => ("volumes", volume.into()),
            Item::Inodes(volume) => ("inodes", format!("{volume}.jsonl")),
            Item::Disk(volume) => ("disks", format!("{volume}.img")),
            Item::Image(id) => ("images", format!("{id}.img")),
        }
    }

    pub fn path(self) -> String {
        let (directory, name) = self.place();
        format!("/{ROOT}/{directory}/{name}")
    }
}

/// The directory of this computer for the mount point and for temporary files.
pub(super) fn scratch() -> anyhow::Result<PathBuf> {
    let directory = data_directory("backups")?;
    create_private_directory(&directory).map(|()| directory)
}

#[derive(Serialize, Deserialize)]
pub(super) struct Manifest {
    pub format: u32,
    pub volumes: BTreeMap<String, Volume>,
    pub images: BTreeSet<RootId>,
    pub settings: Settings,
    pub schedule: Schedule,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Volume {
    pub size: u64,
    pub form: Form,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Form {
    Files,
    Disk,
    /// No guest has made its file system yet.
    Blank,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Files,
    Manifest,
}

/// What restic's tags and times say about a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Label {
    pub name: String,
    pub owner: Owner,
    /// Tells the projects of two clusters apart that have one name and one repository.
    pub cluster: String,
    /// In seconds since 1970.
    pub time: u64,
    /// The numbers of its volumes, which change when those are created anew. Backups of release 0.7 have none.
    pub volumes: Option<BTreeSet<u64>>,
    pub predecessors: Predecessors,
}

impl Label {
    /// The time for a snapshot of this moment. The manifest is dated a second earlier, and must be in the same hour and
    /// day, or `restic forget` would keep the files of one backup and the manifest of another.
    pub fn time_of(moment_ms: u64) -> u64 {
        let time = moment_ms / 1000;
        time + u64::from(time.is_multiple_of(60))
    }

    /// Whether both are of one owner in one cluster.
    pub(crate) fn is_in_series_of(&self, other: &Label) -> bool {
        (&self.owner, &self.cluster) == (&other.owner, &other.cluster)
    }

    /// The options of `restic backup`.
    pub fn options(&self, part: Part) -> [String; 3] {
        let owner = match &self.owner {
            Owner::Project(name) => ("project", name),
            Owner::Vm(name) => ("vm", name),
        };
        // restic's `latest` should be the files.
        let (part, time) = if part == Part::Files { ("files", self.time) } else { ("manifest", self.time - 1) };
        let mut tags = form_urlencoded::Serializer::new(String::new());
        tags.extend_pairs([owner, ("cluster", &self.cluster), ("backup", &self.name)]).append_pair("part", part);
        if let Some(volumes) = &self.volumes {
            tags.append_pair("volumes", &Vec::from_iter(volumes.iter().map(|number| format!("{number:x}"))).join("."));
        }
        tags.extend_pairs(
            self.predecessors.iter().map(|(cluster, until)| (format!("{CONTINUES}{cluster}"), until.to_string())),
        );
        [
            format!("--tag={TAG},{}", tags.finish().replace('&', ",")),
            // `restic forget` applies its rules to each host.
            format!("--host={TAG}-{}/{}", self.cluster, key(&self.owner)),
            format!("--time={}", calendar::shown(time).replace('T', " ").replace('Z', "")),
        ]
    }
}

/// A backup, with the IDs of its snapshots.
#[derive(Clone)]
pub(super) struct Backup {
    pub label: Label,
    files: Option<String>,
    manifest: Option<String>,
}

#[derive(Deserialize)]
struct ResticSnapshot {
    id: String,
    time: String,
    #[serde(default)]
    tags: Vec<String>,
}

impl ResticSnapshot {
    fn label(&self) -> Option<(Label, Part)> {
        let pairs = self.tags.iter().flat_map(|tag| form_urlencoded::parse(tag.as_bytes()).into_owned());
        let mut tags = BTreeMap::<String, String>::from_iter(pairs);
        let owner = tags.remove("project").map(Owner::Project).or(tags.remove("vm").map(Owner::Vm))?;
        let time = u64::try_from(self.time.parse::<jiff::Timestamp>().ok()?.as_second()).ok()?;
        let (part, time) = match tags.get("part")?.as_str() {
            "files" => (Part::Files, time),
            "manifest" => (Part::Manifest, time + 1),
            _ => return None,
        };
        let volumes =
            tags.get("volumes").map(|list| list.split('.').flat_map(|it| u64::from_str_radix(it, 16)).collect());
        let predecessor =
            |(name, until): (&String, &String)| Some((name.strip_prefix(CONTINUES)?.into(), until.parse().ok()?));
        let predecessors = tags.iter().filter_map(predecessor).collect();
        let (name, cluster) = (tags.remove("backup")?, tags.remove("cluster")?);
        Some((Label { name, owner, cluster, time, volumes, predecessors }, part))
    }
}

/// What a repository has.
pub(super) struct Listing {
    /// Also the incomplete ones, the oldest first.
    pub backups: Vec<Backup>,
    /// Why some snapshots could not be read. They may be parts of any backup.
    pub unreadable: Option<anyhow::Error>,
}

/// Reads the snapshots with these IDs, or all.
fn read_snapshots(repository: &Repository, ids: &[String]) -> anyhow::Result<Vec<ResticSnapshot>> {
    let arguments = ["snapshots", "--no-lock", "--json"].into_iter().chain(ids.iter().map(String::as_str));
    let output = restic::run(repository, &Vec::from_iter(arguments), Timeout::Normal)?;
    let snapshots: Option<_> = serde_json::from_reader(output).context("restic's list of snapshots")?;
    Ok(snapshots.unwrap_or_default())
}

/// Reads all snapshots that can be read, and says why the others cannot. After 0.19.1, restic lists nothing if one is
/// unreadable, and names only the first. So it is asked again for the rest, until it names no more.
fn read_readable(repository: &Repository) -> anyhow::Result<(Vec<ResticSnapshot>, Option<anyhow::Error>)> {
    let (mut result, mut named, mut unreadable) = (read_snapshots(repository, &[]), BTreeSet::new(), None);
    loop {
        let error = match result {
            Ok(snapshots) => return Ok((snapshots, unreadable)),
            Err(error) => error,
        };
        let count = named.len();
        named.extend(error.downcast_ref::<Failure>().into_iter().flat_map(|it| it.unreadable_snapshots.clone()));
        if named.len() == count {
            return Err(error);
        }
        let ids = restic::run(repository, &["list", "snapshots", "--no-lock"], Timeout::Normal)?;
        let mut ids = ids.lines().collect::<Result<Vec<_>, _>>()?;
        // Without a lock, a snapshot that has just been deleted is named too, but is no longer listed.
        let left_out = ids.extract_if(.., |id| named.iter().any(|short| id.starts_with(short))).count();
        unreadable = (left_out > 0).then(|| unreadable.unwrap_or(error.context("some snapshots are unreadable")));
        let chunks: anyhow::Result<Vec<_>> = ids.chunks(MAX_IDS).map(|ids| read_snapshots(repository, ids)).collect();
        result = chunks.map(|chunks| chunks.into_iter().flatten().collect());
    }
}

pub(super) fn list(repository: &Repository) -> anyhow::Result<Listing> {
    let ((snapshots, unreadable), mut backups) = (read_readable(repository)?, BTreeMap::new());
    for snapshot in snapshots.into_iter().filter(|snapshot| snapshot.tags.iter().any(|tag| tag == TAG)) {
        let Some((label, part)) = snapshot.label() else { continue };
        let key = (label.time, label.name.clone(), label.cluster.clone());
        let backup = backups.entry(key).or_insert(Backup { label, files: None, manifest: None });
        let id = if part == Part::Files { &mut backup.files } else { &mut backup.manifest };
        *id = Some(snapshot.id);
    }
    Ok(Listing { backups: backups.into_values().collect(), unreadable })
}

fn run_forget(repository: &Repository, options: &[&str], backups: &[&Backup], timeout: Timeout) -> anyhow::Result<()> {
    let ids = backups.iter().flat_map(|backup| [&backup.manifest, &backup.files]).flatten().map(String::as_str);
    let arguments = Vec::from_iter(["forget"].into_iter().chain(options.iter().copied()).chain(ids));
    locks::despite_dead(repository, || restic::run(repository, &arguments, timeout)).map(drop)
}

/// Fails if the backups other than these lack data. A [`prune`] would notice that only after these are gone.
pub(super) fn check_others_are_whole(repository: &Repository, backups: &[&Backup]) -> anyhow::Result<()> {
    run_forget(repository, &["--prune", "--dry-run"], backups, Timeout::Long)
}

/// Deletes exactly these backups. Their data stay until a [`prune`].
///
/// With `--prune`, restic 0.17 to 0.18.1 would go on after a refused deletion. On an append-only server, that uploads
/// repacked data which nobody can remove.
pub(super) fn forget(repository: &Repository, backups: &[&Backup]) -> anyhow::Result<()> {
    run_forget(repository, &[], backups, Timeout::Short)
}

/// Deletes only the data that no snapshot uses.
pub(super) fn prune(repository: &Repository) -> anyhow::Result<()> {
    locks::despite_dead(repository, || restic::run(repository, &["prune"], Timeout::Long)).map(drop)
}

impl Backup {
    pub fn is_complete(&self) -> bool {
        self.files.is_some() && self.manifest.is_some()
    }

    /// restic's ID for the files.
    pub fn id(&self) -> &str {
        self.files.as_deref().unwrap_or_default()
    }

    pub(crate) fn manifest(&self, repository: &Repository) -> anyhow::Result<Manifest> {
        let read = |stream: &mut dyn Read| anyhow::Ok(serde_json::from_reader(stream.take(MAX_MANIFEST_BYTES))?);
        let id = self.manifest.as_deref().context("the backup is incomplete")?;
        let value: serde_json::Value = restic::dump(repository, id, &format!("/{MANIFEST}"), read)?;
        ensure!(
            value["format"] == FORMAT,
            "the backup has the format {}, and this program knows {FORMAT}",
            value["format"]
        );
        let manifest: Manifest = serde_json::from_value(value).context(MANIFEST)?;
        ensure!(manifest.volumes.keys().all(|name| is_name(name)), "{MANIFEST} has an invalid name");
        Ok(manifest)
    }
}
