//! Finds the tests that a change can affect. A file whose role is unknown affects all of them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cargo::{Package, Program, UNIT, Workspace, output};
use crate::tiers::Properties;

#[derive(Default)]
pub struct Changes {
    root: PathBuf,
    affects_all: bool,
    has_files: bool,
    has_docs: bool,
    /// The directories of the packages whose code has changed, or that use such code.
    packages: BTreeSet<PathBuf>,
    /// The root modules of the test programs that have changed.
    programs: BTreeSet<PathBuf>,
}

impl Changes {
    pub fn of_everything() -> Self {
        Changes { affects_all: true, ..Self::default() }
    }

    /// The changes of the working tree, since its branch has left a commit.
    pub fn since(commit: &str, packages: &[Package]) -> anyhow::Result<Self> {
        let root = std::env::current_dir()?;
        let mut files = git(&root, &["diff", "-z", "--name-only", "--no-renames", "--merge-base", commit, "--"])?;
        files.extend(git(&root, &["ls-files", "-z", "--others", "--exclude-standard"])?);
        let includes = includes(&root)?;
        while let Some((user, _)) =
            includes.iter().find(|(user, used)| !files.contains(user) && files.iter().any(|it| it.starts_with(used)))
        {
            files.insert(user.clone());
        }

        let mut changes = Changes { root, has_files: !files.is_empty(), ..Self::default() };
        files.iter().for_each(|file| changes.add(file, packages));
        while let Some(user) =
            packages.iter().find(|it| !changes.packages.contains(&it.directory) && changes.has_any(&it.dependencies))
        {
            changes.packages.insert(user.directory.clone());
        }
        Ok(changes)
    }

    fn add(&mut self, file: &Path, packages: &[Package]) {
        let has_extension = |extension: &str| file.extension().is_some_and(|it| it == extension);
        if has_extension("md") || file.starts_with(self.root.join("docs")) {
            self.has_docs = true;
            return;
        }
        let owners = packages.iter().filter(|it| file.starts_with(&it.directory));
        let package = owners.max_by_key(|it| &it.directory).expect("the root is a package");
        let suites = || package.programs.iter().filter(|it| it.suite != UNIT);
        if let Some(suite) = suites().find(|it| file.starts_with(module_files(&it.source))) {
            // Suites share their other files at run time.
            let affected = suites().filter(|it| it.source == suite.source || !has_extension("rs"));
            self.programs.extend(affected.map(|it| it.source.clone()));
        } else if package.sources.iter().any(|it| file.starts_with(it)) {
            self.packages.insert(package.directory.clone());
            // The root's build script builds the guests.
            self.packages.extend((package.workspace == Workspace::Guest).then(|| self.root.clone()));
        } else {
            self.affects_all = true;
        }
    }

    fn has_any(&self, packages: &[PathBuf]) -> bool {
        packages.iter().any(|it| self.packages.contains(it))
    }

    pub fn affect_test(&self, package: &Package, program: &Program, properties: &Properties) -> bool {
        self.affects_all
            || self.packages.contains(&package.directory)
            || self.has_any(&package.dev_dependencies)
            || self.programs.contains(&program.source)
            || self.has_docs && properties.pages.is_some()
            || self.has_files && properties.reads_sources
    }

    /// Scripts run the root's program, and some of them its test programs.
    pub fn affect_script(&self, properties: &Properties) -> bool {
        let tests = self.root.join("tests");
        self.affects_all
            || self.packages.contains(&self.root)
            || properties.reads_sources && self.programs.iter().chain(&self.packages).any(|it| it.starts_with(&tests))
    }
}

/// The files that a command of git prints.
fn git(root: &Path, arguments: &[&str]) -> anyhow::Result<BTreeSet<PathBuf>> {
    Ok(output(Command::new("git").args(arguments))?.split_terminator('\0').map(|name| root.join(name)).collect())
}

/// A module's directory if it has one, or else its file.
fn module_files(file: &Path) -> &Path {
    file.parent().filter(|_| file.ends_with("main.rs") || file.ends_with("mod.rs")).unwrap_or(file)
}

/// Pairs of a source file and what it includes by a path, which may belong to another crate.
fn includes(root: &Path) -> anyhow::Result<Vec<(PathBuf, PathBuf)>> {
    let mut includes = Vec::new();
    for user in git(root, &["ls-files", "-z", "*.rs"])? {
        // Git also lists deleted files.
        let Ok(text) = std::fs::read_to_string(&user) else { continue };
        for opening in ["#[path = \"", "include_str!(\"", "include_bytes!(\""] {
            for (path, _) in text.split(opening).skip(1).filter_map(|rest| rest.split_once('"')) {
                let used = user.with_file_name(path).canonicalize();
                includes.extend(used.map(|used| (user.clone(), module_files(&used).into())));
            }
        }
    }
    Ok(includes)
}
