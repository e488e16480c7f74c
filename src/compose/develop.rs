//! Reads `develop.watch`. Only `watch` uses it, so only that command fails for what is wrong there.

use std::path::PathBuf;

use crate::error::{Problem, Report};
use crate::field::Field;

const KEYS: [&str; 6] = ["path", "action", "target", "ignore", "include", "initial_sync"];
pub(crate) const ACTIONS: [(&str, WatchAction); 4] = [
    ("sync", WatchAction::Sync),
    ("sync+restart", WatchAction::SyncAndRestart),
    ("restart", WatchAction::Restart),
    ("rebuild", WatchAction::Rebuild),
];

/// A service's `develop`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Develop {
    /// The entries of `watch`.
    pub triggers: Vec<Trigger>,
    /// Why others cannot be carried out. Each is one line.
    pub refusals: Vec<String>,
}

/// An entry of `develop.watch`.
#[derive(Clone, Debug, PartialEq)]
pub struct Trigger {
    /// The absolute path of a file or directory of this host.
    pub path: PathBuf,
    /// What follows an edit there.
    pub action: WatchAction,
    /// Where the service gets the files, if it does.
    pub target: Option<String>,
    /// Patterns for the files that do not count, relative to the path.
    pub ignore: Vec<String>,
    /// Patterns for the only ones that do.
    pub include: Vec<String>,
    /// Whether the service also gets the files that are not edited.
    pub initial_sync: bool,
}

/// What follows an edit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchAction {
    /// The service gets the file.
    Sync,
    /// The service gets the file, and restarts.
    SyncAndRestart,
    /// The service restarts.
    Restart,
    /// The service gets a new image.
    Rebuild,
}

fn refuse_other_keys(field: &Field<'_>, known: &[&str]) {
    for (key, value) in field.entries().filter(|(key, _)| !known.contains(key) && !key.starts_with("x-")) {
        value.refuse(format!("not supported{}", field.report.suggestion(key, known.iter().copied())));
    }
}

fn patterns(trigger: &Field<'_>, key: &str) -> Vec<String> {
    match trigger.get(key) {
        Some(one) if one.node.text().is_some() => one.text().map(str::to_owned).into_iter().collect(),
        _ => trigger.list(key).filter_map(|item| item.text().map(str::to_owned)).collect(),
    }
}

fn trigger(field: &Field<'_>, is_built: bool) -> Option<Trigger> {
    let named = field.require("action")?;
    if named.node.text() == Some("sync+exec") {
        return named.invalid("`sync+exec` is not supported; write `sync` or `sync+restart`");
    }
    refuse_other_keys(field, &KEYS);
    let action = named.choice(&ACTIONS)?;
    let target = match action {
        WatchAction::Rebuild if !is_built => return named.invalid("the service has no `build`"),
        WatchAction::Restart | WatchAction::Rebuild => None,
        WatchAction::Sync | WatchAction::SyncAndRestart => {
            // As in Docker, a relative one starts at the root.
            let written = field.require("target")?.text()?;
            Some(crate::paths::absolute("/".as_ref(), written).to_string_lossy().into_owned())
        }
    };
    Some(Trigger {
        path: field.require("path")?.host_path()?,
        action,
        target,
        ignore: patterns(field, "ignore"),
        include: patterns(field, "include"),
        initial_sync: field.flag("initial_sync") || field.flag("x-initialSync"),
    })
}

pub(crate) fn read(name: &str, service: &Field<'_>) -> Develop {
    let Some(written) = service.get("develop") else { return Develop::default() };
    let report = Report::new(&service.report.inputs.borrow().source);
    let develop = Field::new(written.node, format!("services.{name}.develop"), &report);
    refuse_other_keys(&develop, &["watch"]);
    let entries = develop.list("watch").filter_map(Field::mapping);
    let triggers = entries.filter_map(|entry| trigger(&entry, service.get("build").is_some())).collect();
    Develop { triggers, refusals: report.errors().iter().map(Problem::to_string).collect() }
}
