//! Typed access to the tree. A value of the wrong type is reported and read as absent, so that reading can go on.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{Problem, Report};
use crate::node::{Node, Value};
use crate::yaml::{NO_BREAK_ADVICE, has_misplaced_space};
use crate::{paths, units};

/// A value, with the keys that lead to it.
#[derive(Clone)]
pub(crate) struct Field<'a> {
    pub node: &'a Node,
    pub report: &'a Report,
    path: String,
}

impl<'a> Field<'a> {
    pub fn new(node: &'a Node, path: String, report: &'a Report) -> Self {
        Field { node, report, path }
    }

    pub fn problem(&self, message: impl Display) -> Problem {
        let separator = if self.path.is_empty() { "" } else { ": " };
        let advice = self.node.text().filter(|text| has_misplaced_space(text)).map(|_| format!("; {NO_BREAK_ADVICE}"));
        self.node.problem(format!("{}{separator}{message}{}", self.path, advice.unwrap_or_default())).at(&self.path)
    }

    pub fn refuse(&self, message: impl Display) {
        self.report.refuse(self.problem(message));
    }

    /// Refuses the value, and reads it as absent.
    pub fn invalid<T>(&self, message: impl Display) -> Option<T> {
        self.refuse(message);
        None
    }

    /// The same for something of this host that is missing, unless the command does without it.
    pub fn absent<T>(&self, message: impl Display) -> Option<T> {
        if self.report.tolerates_absence { None } else { self.invalid(message) }
    }

    pub fn warn(&self, message: impl Display) {
        self.report.warn(self.problem(message));
    }

    /// A warning that asks for no action, so `up` gives it only once.
    pub fn notice(&self, message: impl Display) {
        self.report.notice(self.problem(message));
    }

    /// Accounts for a copy that this value causes.
    pub fn spend(&self, bytes: usize) -> Option<()> {
        self.report.spend(bytes).map_err(|message| self.refuse(message)).ok()
    }

    fn child(&self, key: &str, node: &'a Node) -> Field<'a> {
        let separator = if self.path.is_empty() { "" } else { "." };
        Field::new(node, format!("{}{separator}{key:.100}", self.path), self.report)
    }

    pub fn is_map(&self) -> bool {
        matches!(self.node.value, Value::Map(_))
    }

    pub fn is_null(&self) -> bool {
        matches!(self.node.value, Value::Null)
    }

    /// Itself, if it is a mapping or null.
    pub fn mapping(self) -> Option<Self> {
        if self.is_map() || self.is_null() { Some(self) } else { self.invalid("expected a mapping") }
    }

    /// The mapping at a key.
    pub fn section(&self, key: &str) -> Option<Field<'a>> {
        self.get(key)?.mapping()
    }

    /// The value of a key, unless it is absent or null.
    pub fn get(&self, key: &str) -> Option<Field<'a>> {
        self.node.get(key).map(|node| self.child(key, node)).filter(|field| !field.is_null())
    }

    pub fn require(&self, key: &str) -> Option<Field<'a>> {
        self.get(key).or_else(|| self.invalid(format!("`{key}` is missing")))
    }

    /// The value of a key, unless it is absent or empty, as it is when a variable is not set.
    pub fn string(&self, key: &str) -> Option<String> {
        self.get(key)?.text().filter(|text| !text.is_empty()).map(str::to_owned)
    }

    /// The value of a key, which is false if absent.
    pub fn flag(&self, key: &str) -> bool {
        self.get(key).and_then(|field| field.boolean()).unwrap_or(false)
    }

    /// The items of the list at a key.
    pub fn list(&self, key: &str) -> impl Iterator<Item = Field<'a>> + use<'a> {
        self.get(key).into_iter().flat_map(|field| field.items())
    }

    /// The entries of the mapping at a key.
    pub fn map(&self, key: &str) -> impl Iterator<Item = (&'a str, Field<'a>)> + use<'a> {
        self.get(key).into_iter().flat_map(|field| field.entries())
    }

    pub fn items(&self) -> impl Iterator<Item = Field<'a>> + use<'a> {
        let items = match &self.node.value {
            Value::List(items) => Some(items),
            Value::Null => None,
            _ => self.invalid("expected a list"),
        };
        let list = self.clone();
        items.into_iter().flatten().map(move |node| Field { node, ..list.clone() })
    }

    pub fn entries(&self) -> impl Iterator<Item = (&'a str, Field<'a>)> + use<'a> {
        let entries = match &self.node.value {
            Value::Map(entries) => Some(entries),
            Value::Null => None,
            _ => self.invalid("expected a mapping"),
        };
        let map = self.clone();
        entries.into_iter().flatten().map(move |(key, node)| (key.as_str(), map.child(key, node)))
    }

    /// A string; or a number or boolean, as it is written.
    pub fn text(&self) -> Option<&'a str> {
        match self.node.text() {
            Some(text) if text.contains('\0') => self.invalid("a string cannot contain a NUL character"),
            Some(text) => Some(text),
            None if self.is_map() => self.invalid("expected a string; quote it if it contains `: `"),
            None => self.invalid("expected a string"),
        }
    }

    /// The value as `parse` reads it. `expected` says what it accepts.
    pub fn parse<T>(&self, expected: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let Some(text) = self.node.text() else { return self.invalid(format!("expected {expected}")) };
        parse(text).or_else(|| self.invalid(format!("expected {expected}, not `{text}`")))
    }

    pub fn choice<T: Copy>(&self, choices: &[(&str, T)]) -> Option<T> {
        let text = self.text()?;
        choices.iter().find(|(name, _)| *name == text).map(|(_, value)| *value).or_else(|| {
            let names = Vec::from_iter(choices.iter().map(|(name, _)| *name));
            let hint = self.report.suggestion(text, names.iter().copied());
            self.invalid(format!("expected one of `{}`, not `{text}`{hint}", names.join("`, `")))
        })
    }

    pub fn boolean(&self) -> Option<bool> {
        self.parse("`true` or `false`", |text| match text.to_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Some(true),
            "false" | "no" | "n" | "off" => Some(false),
            _ => None,
        })
    }

    pub fn number<T: std::str::FromStr>(&self) -> Option<T> {
        self.parse("a whole number", |text| self.meaning().unwrap_or(text).parse().ok())
    }

    /// Permissions. A string is octal, but a number is what YAML makes of it.
    pub fn mode(&self) -> Option<u32> {
        self.parse("permissions such as `0440`", |text| {
            let octal = || u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8);
            let mode = self.meaning().map_or_else(octal, str::parse).ok().filter(|mode| *mode <= 0o7777)?;
            if self.meaning().is_some() && !text.starts_with('0') {
                self.warn(format!("{text} is decimal, so the permissions are 0{mode:o}; octal starts with 0"));
            }
            Some(mode)
        })
    }

    pub fn duration(&self) -> Option<Duration> {
        self.parse("a duration such as `30s` or `1m30s`", units::parse_duration)
    }

    pub fn size(&self) -> Option<u64> {
        self.parse("a size such as `512M` or `1.5G`", units::parse_size)
    }

    fn meaning(&self) -> Option<&'a str> {
        if let Value::Typed { meaning, .. } = &self.node.value { Some(meaning) } else { None }
    }

    /// The names and values at a key such as `environment`. A name may lack its value.
    pub fn pairs(&self, key: &str) -> BTreeMap<String, Option<String>> {
        let Some(field) = self.get(key) else { return BTreeMap::new() };
        if matches!(field.node.value, Value::List(_)) {
            // `merge::unify` has left the list because of these items.
            for item in field.items().filter(|item| item.node.text().is_none()) {
                item.refuse("expected `NAME=VALUE`; for `NAME: VALUE`, leave out the `-`");
            }
            return BTreeMap::new();
        }
        let pair = |(name, field): (&str, Field<'_>)| {
            if name.is_empty() || name.contains(['=', '\0']) {
                return field.invalid("a name cannot be empty, or contain `=`");
            } else if field.is_null() {
                return Some((name.to_owned(), None));
            }
            let written = field.text()?;
            let value = field.meaning().unwrap_or(written);
            if value != written {
                field.warn("YAML changes this value, because it reads it as a number or boolean; quote it to keep it");
            }
            Some((name.to_owned(), Some(value.to_owned())))
        };
        field.entries().filter_map(pair).collect()
    }

    /// The value of a variable, as the file of this field sees it.
    pub fn variable(&self, name: &str) -> Option<String> {
        self.report.consult(name);
        let value = self.node.origin.variables.get(name)?;
        self.spend(value.len()).map(|()| value.clone())
    }

    pub fn host_path(&self) -> Option<PathBuf> {
        self.resolve(self.text()?)
    }

    /// A path of the host that is written in this field.
    pub fn resolve(&self, path: &str) -> Option<PathBuf> {
        let directory = &self.node.origin.directory;
        self.spend(directory.as_os_str().len())?;
        match path.strip_prefix('~') {
            None if path.is_empty() => self.invalid("the path is empty"),
            None => {
                let absolute = paths::absolute(directory, path);
                self.report.inputs.borrow_mut().relative.extend((!path.starts_with('/')).then(|| absolute.clone()));
                Some(absolute)
            }
            Some(rest) if rest.is_empty() || rest.starts_with('/') => match self.variable("HOME") {
                Some(home) => Some(paths::absolute(directory, home + rest)),
                None => self.invalid("`~` needs the variable HOME"),
            },
            Some(_) => self.invalid("`~USER` is not supported; write the whole path"),
        }
    }

    /// A place to mount something that is written in this field.
    pub fn guest_path(&self, path: &str) -> Option<String> {
        match paths::absolute(Path::new("/"), path).to_str() {
            _ if !path.starts_with('/') => self.invalid(format!("the target `{path}` must be an absolute path")),
            Some("/") | None => self.invalid("nothing can be mounted at `/`"),
            Some(clean) => Some(clean.to_owned()),
        }
    }

    /// The name of a VM, volume or network.
    pub fn name(&self) -> Option<String> {
        let is_valid = |name: &&str| is_key(name) && name.starts_with(|c: char| c.is_ascii_alphanumeric());
        let expected = "a letter or digit, followed by letters, digits, `_`, `.` and `-`";
        self.parse(expected, |name| Some(name).filter(is_valid).map(str::to_owned))
    }
}

/// Whether this can be the key of a service or resource.
pub(crate) fn is_key(key: &str) -> bool {
    (1..=255).contains(&key.len()) && key.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}
