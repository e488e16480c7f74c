//! The manual says what the code does.

use super::*;
use crate::table::{TABLE, Verdict};

const MANUAL: &str = include_str!("../../../docs/reference/compose.md");

fn code<'a>(words: impl IntoIterator<Item = &'a str>, separator: &str) -> String {
    Vec::from_iter(words.into_iter().map(|word| format!("`{word}`"))).join(separator)
}

#[test]
fn the_manual_has_the_table_of_keys() {
    let mut table =
        "| in | keys | result | what happens, or what to write instead |\n| --- | --- | --- | --- |\n".to_owned();
    for (places, rows) in TABLE {
        let places = if *places == [""] { "the top level".to_owned() } else { code(places.iter().copied(), ", ") };
        for row in *rows {
            let verdict = match row.verdict {
                Verdict::Supported => "supported".to_owned(),
                Verdict::Warning => "warning".to_owned(),
                Verdict::Only(values) => format!("warning if {}, else refused", code(values.iter().copied(), " or ")),
                Verdict::Refused => "refused".to_owned(),
            };
            table += &format!("| {places} | {} | {verdict} | {} |\n", code(row.keys(), ", "), row.text);
        }
    }
    assert!(MANUAL.contains(&format!("\n\n{table}\n")), "docs/reference/compose.md needs this table:\n{table}");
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
