//! Patterns of paths, in the syntax of `.dockerignore`.

use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::libc;

/// The files that editors and tools make for a moment, or for as long as a document is open.
const TEMPORARY: &str = "4913 *~ .*.sw[nopx] .#* #*# .*.kate-swp *___jb_old___ *___jb_tmp___ .goutputstream-* .idea \
                         *-go-tmp-umask";

#[derive(Clone, Debug)]
struct Pattern {
    /// One for each name of a path. `**` stands for any number of names.
    parts: Vec<CString>,
    is_exception: bool,
}

/// The last pattern that matches a path, or a directory above it, decides.
#[derive(Clone, Debug, Default)]
pub struct Patterns {
    /// The path of the watched files, from where the patterns start. `None`: they are not below that.
    prefix: Option<PathBuf>,
    all: Vec<Pattern>,
}

fn matches_name(pattern: &CString, name: &OsStr) -> bool {
    // SAFETY: both strings end with a zero, and outlive the call.
    CString::new(name.as_bytes()).is_ok_and(|name| unsafe { libc::fnmatch(pattern.as_ptr(), name.as_ptr(), 0) } == 0)
}

impl Pattern {
    fn parse(text: &str) -> Option<Self> {
        let (text, is_exception) = text.trim().strip_prefix('!').map_or((text.trim(), false), |rest| (rest, true));
        let parts = text.split('/').filter(|part| !matches!(*part, "" | "."));
        // `**.go` matches in any directory.
        let parts =
            parts.flat_map(|part| (part.starts_with("**") && part != "**").then_some("**").into_iter().chain([part]));
        let parts = parts.map(|part| CString::new(part).ok()).collect::<Option<Vec<_>>>()?;
        (!parts.is_empty()).then_some(Pattern { parts, is_exception })
    }

    /// Whether it matches the path with these names, or a directory above that.
    fn matches(&self, names: &[&OsStr]) -> bool {
        // The numbers of names that the parts so far can stand for.
        let mut taken = vec![0];
        for part in &self.parts {
            let Some(&least) = taken.first() else { break };
            taken = match part.as_bytes() {
                b"**" => (least..=names.len()).collect(),
                _ => {
                    let fits = |count: &usize| names.get(*count).is_some_and(|name| matches_name(part, name));
                    taken.into_iter().filter(fits).map(|count| count + 1).collect()
                }
            };
        }
        taken.iter().any(|count| *count > 0)
    }
}

impl Patterns {
    /// For the files below `top`. The patterns are relative to `base`.
    pub fn new<'a>(base: &Path, patterns: impl IntoIterator<Item = &'a str>, top: &Path) -> Self {
        let prefix = top.strip_prefix(base).ok().map(Path::to_owned);
        Patterns { prefix, all: patterns.into_iter().filter_map(Pattern::parse).collect() }
    }

    /// These names, in any directory.
    pub fn anywhere(names: &str) -> Self {
        let all = names.split_whitespace().filter_map(|name| Pattern::parse(&format!("**/{name}")));
        Patterns { prefix: Some(PathBuf::new()), all: all.collect() }
    }

    pub(super) fn temporary() -> Self {
        Self::anywhere(TEMPORARY)
    }

    pub(super) fn matches(&self, path: &Path) -> bool {
        let Some(prefix) = &self.prefix else { return false };
        let names = Vec::from_iter(prefix.iter().chain(path));
        self.all.iter().rfind(|pattern| pattern.matches(&names)).is_some_and(|pattern| !pattern.is_exception)
    }

    /// Whether it matches everything below this directory too.
    pub(super) fn covers(&self, directory: &Path) -> bool {
        self.matches(directory) && self.all.iter().all(|pattern| !pattern.is_exception)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_they_do_in_dockerignore() {
        for (patterns, matched, others) in [
            ("node_modules/", "node_modules node_modules/a/b", "web/node_modules node_modules2"),
            ("*.log", "a.log .log", "logs/a.log"),
            ("**/*.go ./gen/?.[ch]", "a.go a/b/c.go gen/x.c", "a.gold gen/xy.c"),
            ("**.md", "a.md notes/a.md", "md"),
            ("notes !notes/keep notes/keep/*.tmp", "notes/a notes/keep/a.tmp", "notes/keep notes/keep/a"),
        ] {
            let all = Patterns::new(Path::new("/app"), patterns.split(' '), Path::new("/app"));
            assert!(matched.split(' ').all(|path| all.matches(Path::new(path))), "{patterns}");
            assert!(!others.split(' ').any(|path| all.matches(Path::new(path))), "{patterns}");
        }
        assert!(Patterns::new(Path::new("/app"), ["src/gen"], Path::new("/app/src")).matches(Path::new("gen/a")));
    }
}
