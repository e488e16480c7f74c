//! Tests that each subsystem of the guest's kernel uses only those above it in the table of `guest/linux/src/main.rs`.
//! The files of one subsystem may use each other.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The only use against the order, and so the only circle: an ending process sends signals, and signals stop and end
/// processes. The two are neighbours in the table, so no third subsystem can be part of it.
const CIRCLE: (&str, &str) = ("process", "signal");

fn sources(path: &Path) -> Vec<PathBuf> {
    if path.is_dir() {
        fs::read_dir(path).expect("a directory").flat_map(|entry| sources(&entry.expect("an entry").path())).collect()
    } else {
        path.extension().is_some_and(|extension| extension == "rs").then(|| path.to_owned()).into_iter().collect()
    }
}

/// The words and punctuation of source text, without line comments. `::` is one token.
fn tokens(text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let word = rest.find(|letter: char| !letter.is_alphanumeric() && letter != '_').unwrap_or(rest.len());
        let length = match first {
            '/' if rest.starts_with("//") => rest.find('\n').unwrap_or(rest.len()),
            ':' if rest.starts_with("::") => 2,
            _ => word.max(first.len_utf8()),
        };
        let (token, after) = rest.split_at(length);
        if !token.starts_with("//") {
            tokens.push(token);
        }
        rest = after.trim_start();
    }
    tokens
}

/// Follows the path or `use` tree at the start of `tokens`, from a module `depth` levels below the crate's root. Adds
/// the names that it takes from the root to `found`: `*` if it takes the root itself, or all its names.
fn follow<'a>(tokens: &[&'a str], depth: usize, found: &mut BTreeSet<&'a str>) {
    match tokens {
        ["crate", "::", rest @ ..] => follow(rest, 0, found),
        ["super", "::", rest @ ..] => follow(rest, depth.saturating_sub(1), found),
        ["self", "::", rest @ ..] => follow(rest, depth, found),
        ["crate", "as", ..] => drop(found.insert("*")),
        ["super", "as", ..] if depth <= 1 => drop(found.insert("*")),
        ["{", ..] => {
            let mut open = 0;
            for (at, &token) in tokens.iter().enumerate() {
                open += i32::from(token == "{") - i32::from(token == "}");
                match (open, token) {
                    (0, _) => break,
                    (1, "{" | ",") => follow(&tokens[at + 1..], depth, found),
                    _ => {}
                }
            }
        }
        ["}", ..] => {}
        [name, ..] if depth == 0 => drop(found.insert(if *name == "self" { "*" } else { name })),
        _ => {}
    }
}

/// The names that a module `depth` levels below the crate's root takes from the root.
fn used(text: &str, depth: usize) -> BTreeSet<&str> {
    let tokens = tokens(text);
    let mut found = BTreeSet::new();
    for at in (0..tokens.len()).filter(|&at| matches!(tokens[at], "crate" | "super")) {
        follow(&tokens[at..], depth, &mut found);
    }
    found
}

#[test]
fn subsystems_use_only_earlier_ones() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("guest/linux/src");
    let main = fs::read_to_string(root.join("main.rs")).expect("the kernel's root");
    let rows = main.lines().filter_map(|line| line.strip_prefix("//! | `")?.split_once('`'));
    let order: Vec<&str> = rows.map(|(name, _)| name).collect();
    assert!(order.windows(2).any(|pair| (pair[0], pair[1]) == CIRCLE), "{CIRCLE:?} are no neighbours in {order:?}");

    let mut wrong = Vec::new();
    let mut seen = BTreeSet::new();
    for path in sources(&root) {
        let text = fs::read_to_string(&path).expect("a source file");
        let file = path.strip_prefix(&root).expect("it is below the root").to_string_lossy();
        assert!(!text.contains("#[path"), "{file}: a module's subsystem must be its directory");
        let module = file.trim_end_matches(".rs").trim_end_matches("/mod");
        if module == "main" {
            continue;
        }
        let subsystem = module.split('/').next().unwrap_or_default();
        let Some(place) = order.iter().position(|name| *name == subsystem) else {
            wrong.push(format!("{file}: the table lacks `{subsystem}`"));
            continue;
        };
        seen.insert(place);
        for name in used(&text, module.split('/').count()) {
            if !order[..=place].contains(&name) && (subsystem, name) != CIRCLE {
                wrong.push(format!("{file} uses `crate::{name}`"));
            }
        }
    }
    assert!(wrong.is_empty(), "against the table of guest/linux/src/main.rs:\n{}", wrong.join("\n"));
    assert_eq!(seen.len(), order.len(), "the table has a row twice, or one without a file");
}

#[test]
fn every_form_of_path_is_found() {
    let cases: &[(&str, usize, &[&str])] = &[
        ("use crate::a::B;", 1, &["a"]),
        ("use crate::{a, b::{self, C}, d as e};", 1, &["a", "b", "d"]),
        ("use crate::{\n    a, // crate::c\n    b::{C, D},\n};", 2, &["a", "b"]),
        ("fn f() { crate::end(crate::a::B) }", 2, &["a", "end"]),
        ("use super::a;", 1, &["a"]),
        ("use super::a;", 2, &[]),
        ("use super::super::{a, b::C};", 2, &["a", "b"]),
        ("use super::{a, super::b};", 2, &["b"]),
        ("use self::super::a;", 1, &["a"]),
        ("use crate::*;", 1, &["*"]),
        ("use crate as root;", 2, &["*"]),
        ("use super::super as root;", 2, &["*"]),
        ("/// See [`crate::a`].\npub(crate) fn f() {}\npub(super) fn g() {}", 1, &[]),
    ];
    for &(text, depth, expected) in cases {
        assert_eq!(Vec::from_iter(used(text, depth)), expected, "{text}");
    }
}
