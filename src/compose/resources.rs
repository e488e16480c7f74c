//! The top-level `volumes`, `networks`, `secrets` and `configs`. Each is read when an enabled service uses it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::field::{Field, is_key};
use crate::keys::{self, Use};
use crate::model::Declared;
use crate::{FileSource, Network, Project, Volume, lan, mounts};

/// What a secret or config holds, and the variable that it comes from.
type Contents = (FileSource, Option<String>);

/// What a path of the host leads to.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Found {
    File,
    Directory,
    Nothing,
}

/// A mount of a path of the host. What becomes of it depends on those of all services.
pub(crate) struct Bind<'a> {
    pub service: String,
    pub field: Field<'a>,
    pub path: PathBuf,
    pub found: Found,
    pub target: String,
    pub read_only: bool,
}

pub(crate) struct Resources<'a> {
    project: &'a str,
    /// By section and key.
    declared: BTreeMap<&'static str, BTreeMap<&'a str, Field<'a>>>,
    contents: BTreeMap<(&'static str, String), Option<Contents>>,
    pub binds: Vec<Bind<'a>>,
    pub volumes: BTreeMap<String, Volume>,
    pub networks: BTreeMap<String, Network>,
}

impl<'a> Resources<'a> {
    pub fn new(root: &Field<'a>, project: &'a str) -> Self {
        let sections = ["volumes", "networks", "secrets", "configs"];
        Resources {
            project,
            declared: sections.map(|section| (section, declarations(root, section, |_| true))).into(),
            contents: BTreeMap::new(),
            binds: Vec::new(),
            volumes: BTreeMap::new(),
            networks: BTreeMap::new(),
        }
    }

    fn declaration(&self, section: &str, key: &str, user: &Field<'_>) -> Option<Field<'a>> {
        let declared = &self.declared[section];
        let Some(field) = declared.get(key) else {
            let hint = user.report.suggestion(key, declared.keys().copied());
            return user.invalid(format!("`{key}` is not declared in the top-level `{section}`{hint}"));
        };
        keys::check(field, &format!("{section}.*"), Use::Used);
        Some(field.clone())
    }

    /// The real name of a volume or network, and whether it is external.
    fn identity(&self, key: &str, field: &Field<'_>) -> (String, bool) {
        let old_form = field.get("external").filter(Field::is_map);
        let is_external = old_form.is_some() || field.flag("external");
        let name = field.get("name").or_else(|| old_form?.get("name")).and_then(|name| name.name());
        let default = if is_external { key.to_owned() } else { format!("{}_{key}", self.project) };
        (name.unwrap_or(default), is_external)
    }

    pub fn network(&mut self, key: &str, user: &Field<'_>) {
        if self.networks.contains_key(key) {
            return;
        }
        if key == "default" && !self.declared["networks"].contains_key(key) {
            return self.implicit_network(key, user);
        }
        let Some(field) = self.declaration("networks", key, user) else { return };
        let ((name, is_external), is_internal) = (self.identity(key, &field), field.flag("internal"));
        self.networks.insert(key.to_owned(), Network { name, is_external, is_internal, macvlan: lan::macvlan(&field) });
    }

    /// A network that need not be declared.
    pub fn implicit_network(&mut self, key: &str, user: &Field<'_>) {
        if self.declared["networks"].contains_key(key) {
            return self.network(key, user);
        }
        self.networks.insert(key.to_owned(), Network { name: format!("{}_{key}", self.project), ..Network::default() });
    }

    /// Reads a volume that a service mounts, and returns its key.
    pub fn volume(&mut self, key: &str, user: &Field<'_>) -> Option<String> {
        if key.contains('/') {
            return user.invalid(format!("`{key}` is no volume's name; write `./{key}` for a path of the host"));
        } else if self.volumes.get(key).is_none_or(|volume| volume.is_anonymous) {
            let volume = self.read_volume(key, &self.declaration("volumes", key, user)?);
            self.volumes.insert(key.to_owned(), volume);
        }
        Some(key.to_owned())
    }

    pub fn anonymous_volume(&mut self, target: &str, service: &str, user: &Field<'_>) -> Option<String> {
        let volume = Volume { is_anonymous: true, ..Volume::default() };
        self.add_unnamed(anonymous_key(service, target), volume, user)
    }

    /// Adds a volume that the file does not declare, and returns its key.
    pub fn add_unnamed(&mut self, key: String, volume: Volume, user: &Field<'_>) -> Option<String> {
        if self.volumes.contains_key(&key) || self.declared["volumes"].contains_key(key.as_str()) {
            return user.invalid(format!("its name would be `{key}`, which another volume has; give it a name"));
        }
        self.volumes.insert(key.clone(), Volume { name: format!("{}_{key}", self.project), ..volume });
        Some(key)
    }

    fn read_volume(&self, key: &str, field: &Field<'_>) -> Volume {
        let (name, is_external) = self.identity(key, field);
        let mut volume = Volume { name, is_external, ..Volume::default() };
        if let Some(settings) = field.section("x-lockstep") {
            if is_external {
                settings.refuse("an external volume exists already, so it takes no settings");
            }
            volume.size_bytes = settings.get("size").and_then(|size| size.size());
            volume.initial_contents = settings.get("from").and_then(|from| mounts::seed(&from));
        }
        volume
    }

    /// The contents of a secret or config.
    pub fn contents(&mut self, section: &'static str, key: &str, user: &Field<'_>) -> Option<(FileSource, Declared)> {
        let id = (section, key.to_owned());
        if !self.contents.contains_key(&id) {
            let contents = read_contents(&self.declaration(section, key, user)?);
            self.contents.insert(id.clone(), contents);
        }
        let (source, variable) = self.contents[&id].as_ref()?;
        if let FileSource::Text(text) = source {
            user.spend(text.len())?;
        }
        Some((source.clone(), Declared::Named { section, key: id.1, variable: variable.clone() }))
    }
}

/// An anonymous volume's key depends only on the service and the target, so that the service finds its data again.
fn anonymous_key(service: &str, target: &str) -> String {
    format!("{service}_{:08x}", xxhash_rust::xxh3::xxh3_64(target.as_bytes()) as u32)
}

impl Project {
    /// The real name of a service's anonymous volume at `target`.
    pub fn anonymous_volume(&self, service: &str, target: &str) -> String {
        format!("{}_{}", self.name, anonymous_key(service, target))
    }
}

/// The entries of a top-level section. In those that are `checked`, unknown keys are refused even if they are not used.
pub(crate) fn declarations<'a>(
    root: &Field<'a>,
    section: &str,
    is_checked: impl Fn(&Field<'_>) -> bool,
) -> BTreeMap<&'a str, Field<'a>> {
    let valid = |(key, field): (&'a str, Field<'a>)| {
        if !is_key(key) {
            return field.invalid("a name has at most 255 letters, digits, `_`, `.` and `-`");
        }
        if is_checked(&field) {
            keys::check(&field, &format!("{section}.*"), Use::Unused);
        }
        Some((key, field.mapping()?))
    };
    root.map(section).filter_map(valid).collect()
}

fn read_contents(field: &Field<'_>) -> Option<Contents> {
    match (field.get("file"), field.get("environment"), field.get("content")) {
        (Some(file), None, None) => Some((FileSource::Path(mounts::existing(&file)?), None)),
        (None, Some(variable), None) => {
            let name = variable.text()?;
            let text =
                variable.variable(name).or_else(|| variable.absent(format!("the variable {name} is not set")))?;
            Some((FileSource::Text(text), Some(name.to_owned())))
        }
        (None, None, Some(content)) => Some((FileSource::Text(content.text()?.to_owned()), None)),
        // The check of its keys has refused it.
        (None, None, None) if field.get("external").is_some_and(|external| !keys::is_one_of(&external, &["false"])) => {
            None
        }
        _ => field.invalid("expected exactly one of `file`, `environment` and, for a config, `content`"),
    }
}
