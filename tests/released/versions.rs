//! `docs/reference/formats.md` has the version of every format, as the code has it.

use std::fs;
use std::path::{Path, PathBuf};

use crate::stored::in_project;

/// Versions of other people's formats.
const FOREIGN: [&str; 1] = ["src/machine/machine/devices/virtio/mmio.rs"];

/// The rows of the page that name a constant: its file, its name, and the version.
fn documented() -> Vec<(PathBuf, String, String)> {
    let page = fs::read_to_string(in_project("docs/reference/formats.md")).unwrap();
    let row = |line: &str| {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let (name, file) = cells.get(3)?.strip_prefix('`')?.strip_suffix('`')?.split_once("` in `")?;
        Some((in_project(file), name.to_owned(), cells[2].to_owned()))
    };
    page.lines().filter_map(row).collect()
}

/// The constants of a source file: each name, and the last number in its value.
fn constants(file: &Path) -> Vec<(String, String)> {
    let constant = |line: &str| {
        let line = if line.starts_with("pub") { line.split_once(' ')?.1 } else { line };
        let (name, rest) = line.strip_prefix("const ")?.split_once(':')?;
        let mut numbers = rest.split_once('=')?.1.split(|letter: char| !letter.is_ascii_digit());
        Some((name.to_owned(), numbers.rfind(|number| !number.is_empty())?.to_owned()))
    };
    let source = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    source.lines().filter_map(constant).collect()
}

fn sources(path: PathBuf) -> Vec<PathBuf> {
    match fs::read_dir(&path) {
        Ok(entries) => entries.flat_map(|entry| sources(entry.unwrap().path())).collect(),
        Err(_) => path.extension().is_some_and(|kind| kind == "rs").then_some(path).into_iter().collect(),
    }
}

#[test]
fn the_documented_versions_are_true() {
    for (file, name, version) in documented() {
        let found = constants(&file).into_iter().find(|(known, _)| *known == name).map(|(_, value)| value);
        assert_eq!(found, Some(version), "{name} in {}", file.display());
    }
}

#[test]
fn every_version_is_documented() {
    let documented = documented();
    let is_test = |file: &PathBuf| file.strip_prefix(in_project("src")).unwrap().iter().any(|part| part == "tests");
    let files = sources(in_project("src")).into_iter().filter(|file| !is_test(file));
    for file in files.filter(|file| !FOREIGN.iter().any(|foreign| file.ends_with(foreign))) {
        for (name, _) in constants(&file) {
            let is_version = ["VERSION", "STATE_VERSION", "FORMAT"].contains(&name.as_str());
            let is_listed = documented.iter().any(|row| (&row.0, &row.1) == (&file, &name));
            assert!(!is_version || is_listed, "docs/reference/formats.md lacks {name} in {}", file.display());
        }
    }
}
