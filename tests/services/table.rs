//! Reads and writes the manual's table of services.

use std::collections::BTreeMap;
use std::fs;

use crate::catalogue::{Service, project, services};
use crate::trial::Verdicts;

const PAGE: &str = "docs/reference/services.md";
const BEGIN: &str = "<!-- begin: scripts/campaign services -->\n";
const END: &str = "<!-- end -->\n";
const UNTRIED: &str = "| not tried yet |\n";
const PASSES: &str = "| passes";
const HEAD: &str = "| service | what | from | result |\n| --- | --- | --- | --- |\n";
/// In the order of [`Verdicts::all`].
const STEPS: [&str; 4] = ["its job", "the kill", "the replay", "the restart"];

/// A service's row. A failure without a known cause gets the trial's message.
pub fn row(service: &Service, origin: &str, verdicts: &Verdicts) -> String {
    let start = format!("| {} | {} | {origin}", service.name, service.what);
    let Some(failure) = verdicts.failure() else {
        let udp = if service.port.is_none() { ", UDP" } else { "" };
        let diskless = if service.data.is_none() { ", diskless" } else { "" };
        return format!("{start} {PASSES}{udp}{diskless} |\n");
    };
    let steps = STEPS.into_iter().zip(verdicts.all());
    let failed: Vec<&str> = steps.filter_map(|(step, verdict)| verdict.is_err().then_some(step)).collect();
    let cause = service.cause.clone().unwrap_or(failure).replace(['\n', '|'], " ");
    format!("{start} | **fails** at {}: {cause} |\n", failed.join(", "))
}

/// The text before the table, the table, and the text after it.
fn page() -> [String; 3] {
    let page = fs::read_to_string(project(PAGE)).expect("the page");
    let (before, rest) = page.split_once(BEGIN).expect("the table's first marker");
    let (table, after) = rest.split_once(END).expect("the table's last marker");
    [before, table, after].map(str::to_owned)
}

/// The table's rows, by the names of their services.
pub fn rows() -> BTreeMap<String, String> {
    let [_, table, _] = page();
    let rows = table.split_inclusive('\n').filter(|line| line.starts_with('|')).skip(2);
    rows.map(|row| (row.split('|').nth(1).expect("a name").trim().to_owned(), row.to_owned())).collect()
}

/// Replaces a service's row, and keeps those of the other services.
pub fn update(service: &Service, row: String) {
    let ([before, _, after], mut rows) = (page(), rows());
    rows.insert(service.name.clone(), row);
    let untried = |service: &Service| format!("| {} | {} | {UNTRIED}", service.name, service.what);
    let row = |service: &Service| rows.remove(&service.name).unwrap_or_else(|| untried(service));
    let rows: Vec<String> = services().iter().map(row).collect();
    let passed = rows.iter().filter(|row| row.contains(PASSES)).count();
    let untried = rows.iter().filter(|row| row.ends_with(UNTRIED)).count();
    let rest = if untried == 0 { String::new() } else { format!(" {untried} more were not tried yet.") };
    let table = format!("**{passed} of {} services pass.**{rest}\n\n{HEAD}{}", rows.len() - untried, rows.concat());
    fs::write(project(PAGE), [&before, BEGIN, &table, END, &after].concat()).expect("the page can be written");
}
