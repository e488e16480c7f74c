//! Compares versions of a project's files. Any value may be a secret, so only names are shown.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{BufRead, BufReader};

use lockstep_compose::Project;
use lockstep_image::tree::{Kind, NodeId, Tree};
use serde::Serialize;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::bundle::are_same;
use super::folder::{Folder, Item, Role, is_of_session};

/// The keys of a service whose values are shown.
const SHOWN_KEYS: [&str; 4] = ["image", "mem_limit", "restart", "user"];
/// A larger file is compared as a whole.
const MAX_LINES_BYTES: u64 = 1 << 20;

/// A file, a directory or a variable of the shell that differs from the cluster's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Change {
    /// A path as the user would write it, or `$NAME`.
    pub name: String,
    /// How it differs.
    pub kind: ChangeKind,
}

/// How the new version of something differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeKind {
    /// Only the new version has it.
    Added,
    /// Its contents, its owner or its permissions differ.
    Changed,
    /// Only the old version has it.
    Removed,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            ChangeKind::Added => "added",
            ChangeKind::Changed => "changed",
            ChangeKind::Removed => "removed",
        };
        write!(f, "{} ({kind})", self.name)
    }
}

fn name_of(item: &Item) -> String {
    item.name.display().to_string()
}

fn chosen_variables(folder: &Folder) -> BTreeMap<String, &String> {
    let chosen = folder.manifest.variables.iter().filter(|(name, _)| !is_of_session(name));
    chosen.map(|(name, value)| (format!("${name}"), value)).collect()
}

fn compare<T>(
    [old, new]: [BTreeMap<String, T>; 2],
    is_same: impl Fn(&T, &T) -> anyhow::Result<bool>,
) -> anyhow::Result<Vec<Change>> {
    let mut changes = Vec::new();
    for name in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        let kind = match (old.get(name), new.get(name)) {
            (Some(old), Some(new)) if is_same(old, new)? => continue,
            (Some(_), Some(_)) => ChangeKind::Changed,
            (None, _) => ChangeKind::Added,
            (_, None) => ChangeKind::Removed,
        };
        changes.push(Change { name: name.clone(), kind });
    }
    Ok(changes)
}

/// What `new` changes, wherever the two folders are.
pub(super) fn changes(old: &Folder, new: &Folder) -> anyhow::Result<Vec<Change>> {
    let items = [old, new].map(|folder| {
        let stored = folder.items().filter(|(item, _)| item.role != Role::Placeholder);
        BTreeMap::from_iter(stored.map(|(item, id)| (name_of(item), (&folder.tree, id))))
    });
    let files = compare(items, |old, new| are_same(*old, *new))?;
    Ok([files, compare([old, new].map(chosen_variables), |old, new| Ok(old == new))?].concat())
}

/// A line of a file by its hash, and by how many equal ones precede it.
type Line = (u64, u32);

/// The lines of each file. A variable is a file of one line.
pub(super) struct Lines(BTreeMap<String, BTreeSet<Line>>);

fn lines_of(tree: &Tree, id: NodeId) -> anyhow::Result<BTreeSet<Line>> {
    let mut hashes = Vec::new();
    match &tree.node(id).kind {
        Kind::File(data) => match data.open()? {
            (0..=MAX_LINES_BYTES, reader) => {
                for line in BufReader::new(reader).split(b'\n') {
                    hashes.push(xxh3_64(line?.trim_ascii()));
                }
                hashes.retain(|hash| *hash != xxh3_64(b""));
            }
            (length, _) => hashes.push(xxh3_64(&data.read(length)?)),
        },
        Kind::Link(target) => hashes.push(xxh3_64(target)),
        Kind::Directory(_) | Kind::Special(..) => return Ok(BTreeSet::new()),
    }
    let mut counts = BTreeMap::<u64, u32>::new();
    // An empty file differs from none.
    let numbered =
        hashes.into_iter().chain([0]).map(|hash| (hash, *counts.entry(hash).and_modify(|n| *n += 1).or_default()));
    Ok(numbered.collect())
}

impl Lines {
    pub fn of(folder: &Folder) -> anyhow::Result<Self> {
        let mut files = BTreeMap::new();
        // A mount such as /etc/localtime is each computer's own.
        let is_shared = |item: &Item| item.role == Role::Text || (item.role == Role::Mount && item.name.is_relative());
        for (item, id) in folder.items().filter(|(item, _)| is_shared(item)) {
            let mut ahead = vec![(name_of(item), id)];
            while let Some((name, id)) = ahead.pop() {
                if let Kind::Directory(entries) = &folder.tree.node(id).kind {
                    ahead.extend(
                        entries.iter().map(|(own, id)| (format!("{name}/{}", String::from_utf8_lossy(own)), *id)),
                    );
                }
                files.insert(name, lines_of(&folder.tree, id)?);
            }
        }
        let variables = chosen_variables(folder).into_iter();
        files.extend(variables.map(|(name, value)| (name, [(0, 0), (xxh3_64(value.as_bytes()), 0)].into())));
        Ok(Lines(files))
    }

    fn of_file(&self, name: &str) -> &BTreeSet<Line> {
        static NONE: BTreeSet<Line> = BTreeSet::new();
        self.0.get(name).unwrap_or(&NONE)
    }

    /// The files in which these lines would undo what has changed from `old` to `new`, and is still `current`.
    ///
    /// A line that both have changed is in doubt. It counts if the folder `is_known` not to have had the change. Otherwise
    /// it is taken for a later edit in a new clone.
    pub fn undo(&self, [old, new, current]: [&Lines; 3], is_known: bool) -> BTreeSet<String> {
        let undoes = |name: &&String| {
            let [own, old, new, current] = [self, old, new, current].map(|lines| lines.of_file(name));
            let has_removed = old.difference(new).any(|line| own.contains(line) && !current.contains(line));
            let lacks_added = new.difference(old).any(|line| !own.contains(line) && current.contains(line));
            has_removed || (lacks_added && (is_known || old.is_subset(new)))
        };
        old.0.keys().chain(new.0.keys()).filter(undoes).cloned().collect()
    }
}

fn flatten(path: Vec<String>, value: Value, settings: &mut BTreeMap<Vec<String>, Value>) {
    match value {
        Value::Object(fields) => {
            fields.into_iter().for_each(|(key, value)| flatten([&path[..], &[key]].concat(), value, settings));
        }
        value => _ = settings.insert(path, value),
    }
}

/// A line for each setting in which the cluster's project and that of a folder differ.
pub(super) fn settings(stored: &Project, here: &Project) -> Vec<String> {
    let [stored, here] = [stored, here].map(|project| {
        let (mut settings, directory) = (BTreeMap::new(), format!("\"{}/", project.directory.display()));
        let value = serde_json::from_str(&project.to_json().replace(&directory, "\"./")).unwrap_or_default();
        flatten(Vec::new(), value, &mut settings);
        settings
    });
    let line = |path: &Vec<String>| {
        let is_shown = matches!(&path[..], [section, _, key] if section == "services" && SHOWN_KEYS.contains(&&**key));
        let text = match (stored.get(path), here.get(path)) {
            (stored, here) if stored == here => return None,
            (Some(stored), Some(here)) if is_shown => format!("{stored} in the cluster, {here} here"),
            (Some(_), Some(_)) => "differs".into(),
            (Some(_), None) => "only in the cluster".into(),
            (None, _) => "only here".into(),
        };
        Some(format!("{}: {text}", path.join(".").escape_debug()))
    };
    BTreeSet::from_iter(stored.keys().chain(here.keys())).into_iter().filter_map(line).collect()
}
