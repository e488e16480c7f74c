//! Tests that each crate uses only those before it in the table of `src/lockstep/lib.rs`, and that the modules of no
//! crate form a cycle.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// In these crates, a module uses only those before it in the table of its `lib.rs`.
const ORDERED: [&str; 6] = ["machine", "hypervisor", "cluster", "backup", "service", "lockstep"];

/// The cycles that are left. Each is one mechanism whose parts share types. No further module may join one.
const CYCLES: [(&str, &str); 9] = [
    ("transport", "keys roster tls"),
    ("arbiter", "catalogue etcd register zookeeper"),
    ("ensemble", "client core log peer raft replica tree watch wire"),
    ("ensemble", "server stored"),
    ("replication", "backup common flow input primary"),
    ("store", "catalogue link machine_log wire"),
    ("compose", "interpolate node"),
    ("compose", "mounts resources"),
    ("testbed", "process site"),
];

/// For each module, the siblings that it uses, and a file that does so.
type Uses = BTreeMap<String, BTreeMap<String, PathBuf>>;

fn src() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

fn library(name: &str) -> String {
    fs::read_to_string(src().join(name).join("lib.rs")).expect("a library's root")
}

/// The code of a file without comments and unit tests. Those may use any module.
fn code(path: &Path) -> String {
    let text = fs::read_to_string(path).expect("a source file");
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    code.lines().map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

fn sources(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("a directory").flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if path.is_dir() {
            if !name.ends_with("tests") {
                sources(&path, found);
            }
        } else if name.ends_with(".rs") && !name.ends_with("tests.rs") {
            found.push(path);
        }
    }
}

/// The names in the first column of a library's tables: crates and modules.
fn listed(library: &str) -> Vec<&str> {
    let names = library.lines().filter_map(|line| line.strip_prefix("//! | ")?.split('|').next()?.split('`').nth(1));
    names.map(|name| name.trim_start_matches("mod@")).collect()
}

/// The crates in order.
fn crates() -> Vec<String> {
    let top = library("lockstep");
    let names = listed(&top).into_iter().filter(|name| name.starts_with("lockstep"));
    names.map(|name| name.trim_start_matches("lockstep_").to_owned()).collect()
}

fn is_in_name(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// Reads a path or a tree of paths from the start of `text`, and adds each one, as seen from the module `at`.
fn read_paths(text: &mut &str, mut at: Vec<String>, found: &mut Vec<Vec<String>>) {
    *text = text.trim_start();
    if let Some(rest) = text.strip_prefix('{') {
        *text = rest;
        loop {
            read_paths(text, at.clone(), found);
            let end = text.find([',', '}']).expect("the end of a list");
            let is_last = text[end..].starts_with('}');
            *text = &text[end + 1..];
            if is_last {
                return;
            }
        }
    }
    let name;
    (name, *text) = text.split_at(text.find(|letter| !is_in_name(letter)).unwrap_or(text.len()));
    match name {
        "crate" => at.clear(),
        "super" => drop(at.pop()),
        name => at.push(name.into()),
    }
    match text.strip_prefix("::") {
        Some(rest) => {
            *text = rest;
            read_paths(text, at, found);
        }
        None => found.push(at),
    }
}

/// The paths in `code` that begin with `crate` or `super`, from the crate's root on.
fn paths(code: &str, module: &[String]) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if !code[..at].ends_with(|letter| letter == ':' || is_in_name(letter)) {
            read_paths(&mut &code[at..], module.to_vec(), &mut found);
        }
    }
    found
}

/// How the modules of a crate use their siblings, by the path of their parent.
fn uses(name: &str) -> BTreeMap<Vec<String>, Uses> {
    let (root, mut files, mut all) = (src().join(name), Vec::new(), BTreeMap::<_, Uses>::new());
    sources(&root, &mut files);
    for file in files {
        let relative = file.strip_prefix(&root).expect("it is in its crate").with_extension("");
        let parts = relative.iter().map(|part| part.to_string_lossy().into_owned());
        let module: Vec<String> = parts.filter(|part| part != "mod").collect();
        for path in paths(&code(&file), &module) {
            if let Some(depth) = module.iter().zip(&path).position(|(own, other)| own != other) {
                let used = all.entry(module[..depth].to_vec()).or_default().entry(module[depth].clone()).or_default();
                used.insert(path[depth].clone(), file.clone());
            }
        }
    }
    all
}

/// The modules that `from` uses, directly or not.
fn reached<'a>(uses: &'a Uses, from: &'a str) -> BTreeSet<&'a str> {
    let (mut reached, mut next) = (BTreeSet::new(), vec![from]);
    while let Some(module) = next.pop() {
        let used = uses.get(module).into_iter().flat_map(BTreeMap::keys);
        next.extend(used.map(String::as_str).filter(|other| reached.insert(*other)));
    }
    reached
}

#[test]
fn nested_and_relative_imports_are_found() {
    let found = paths("use crate::{a::{b, c as d}, e}; super::super::f::g(); my_crate::h", &["x", "y"].map(Into::into));
    assert_eq!(Vec::from_iter(found.iter().map(|path| path.join("::"))), ["a::b", "a::c", "e", "f::g"]);
}

#[test]
fn crates_use_only_earlier_ones() {
    let crates = crates();
    for directory in fs::read_dir(src()).expect("the crates").flatten() {
        let name = directory.file_name().to_string_lossy().into_owned();
        assert!(crates.contains(&name) || !directory.path().join("lib.rs").exists(), "the table lacks {name}");
    }
    for (place, name) in crates.iter().enumerate().filter(|(_, name)| *name != "lockstep") {
        let manifest = fs::read_to_string(src().join(name).join("Cargo.toml")).expect("a manifest");
        // Tests may use any crate.
        let manifest = manifest.split("[dev-dependencies]").next().unwrap_or_default();
        for later in &crates[place + 1..] {
            assert!(!manifest.contains(&format!("\nlockstep-{later}")), "lockstep-{name} uses lockstep-{later}");
        }
    }
}

#[test]
fn modules_use_only_earlier_ones() {
    let mut wrong = Vec::new();
    for name in ORDERED {
        let library = library(name);
        let order = listed(&library);
        let place = |module: &str| order.iter().position(|known| *known == module);
        for module in library.lines().filter_map(|line| line.strip_prefix("pub mod ")?.strip_suffix(';')) {
            assert!(place(module).is_some(), "the table of src/{name}/lib.rs lacks {module}");
        }
        for (module, used) in uses(name)[&Vec::new()].iter().filter(|(module, _)| place(module).is_some()) {
            let later = used.iter().filter(|(other, _)| place(other) > place(module));
            wrong.extend(later.map(|(other, file)| format!("{} uses crate::{other}", file.display())));
        }
    }
    assert!(wrong.is_empty(), "against the order of the crates' lib.rs:\n{}", wrong.join("\n"));
}

#[test]
fn modules_form_no_cycles() {
    let mut wrong = Vec::new();
    let crates = crates();
    let place = |name: &str| crates.iter().position(|known| known == name);
    for name in crates.clone() {
        // In the crates of a cluster, this also holds inside each module.
        let is_strict = (place("tree")..=place("admin")).contains(&place(&name));
        for uses in uses(&name).iter().filter(|(parent, _)| parent.is_empty() || is_strict).map(|it| it.1) {
            for (module, used) in uses {
                let is_known = |other: &str| {
                    let mut cycles = CYCLES.iter().filter(|(of, _)| *of == name);
                    cycles.any(|(_, cycle)| [module, other].iter().all(|one| cycle.split(' ').any(|it| it == *one)))
                };
                let back =
                    used.iter().filter(|(other, _)| !is_known(other) && reached(uses, other).contains(&**module));
                wrong.extend(back.map(|(other, file)| format!("{} uses {other}", file.display())));
            }
        }
    }
    assert!(wrong.is_empty(), "these imports are part of a cycle:\n{}", wrong.join("\n"));
}
