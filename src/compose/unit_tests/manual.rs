//! The manual says what the code does.

use super::*;
use crate::table::{Support, TABLE};

const MANUAL: &str = include_str!("../../../docs/reference/compose.md");

fn code<'a>(words: impl IntoIterator<Item = &'a str>, separator: &str) -> String {
    Vec::from_iter(words.into_iter().map(|word| format!("`{word}`"))).join(separator)
}

/// The heading of the table that has a key with this verdict.
fn heading(verdict: &Support) -> &'static str {
    match verdict {
        Support::Supported => "Supported",
        Support::Warning => "Ignored with a warning",
        Support::Only(_) | Support::Refused => "Refused",
    }
}

#[test]
fn the_manual_has_the_tables_of_keys() {
    for (verdict, column) in
        [(Support::Supported, "meaning"), (Support::Warning, "why"), (Support::Refused, "what to write instead")]
    {
        let mut table = format!("### {}\n\n| in | keys | {column} |\n| --- | --- | --- |\n", heading(&verdict));
        for (places, rows) in TABLE {
            let mut places =
                if *places == [""] { "the top level ".to_owned() } else { code(places.iter().copied(), ", ") + " " };
            for row in rows.iter().filter(|row| !row.text.is_empty() && heading(&row.verdict) == heading(&verdict)) {
                let mut keys = code(row.keys(), ", ");
                if let Support::Only(values) = row.verdict {
                    keys += &format!(", unless {}", code(values.iter().copied(), " or "));
                }
                table += &format!("| {}| {keys} | {} |\n", std::mem::take(&mut places), row.text);
            }
        }
        assert!(MANUAL.contains(&format!("\n\n{table}\n")), "docs/reference/compose.md needs this table:\n{table}");
    }
}

#[test]
fn no_key_has_two_rows() {
    let mut seen = std::collections::BTreeSet::new();
    for (places, rows) in TABLE {
        for key in rows.iter().flat_map(|row| row.keys()) {
            places.iter().for_each(|place| assert!(seen.insert((place, key)), "{place}.{key}"));
        }
    }
}

#[test]
fn the_example_is_accepted() {
    let example = MANUAL.split_once("```yaml\n").unwrap().1.split_once("```").unwrap().0;
    let project = compose(&format!("{example}\n-- site/index.html")).unwrap();
    assert_eq!((project.services.len(), project.warnings.len()), (2, 0));
}
