//! Reads and writes the manual's table of services.

use std::collections::BTreeMap;
use std::fs;

use crate::catalogue::{Service, project, services};
use crate::trial::Verdicts;

const PAGE: &str = "docs/reference/services.md";
const BEGIN: &str = "<!-- begin: scripts/campaign services -->\n";
const END: &str = "<!-- end -->\n";
const UNTRIED: &str = "| not tried yet |\n";
const HEAD: &str = "| service | what | from | does its job | survives the kill | replays | restarts on its data \
                    | cause of the failure |\n\
                    | --- | --- | --- | --- | --- | --- | --- | --- |\n";

/// A service's row. A failure without a known cause gets the trial's message.
pub fn row(service: &Service, origin: &str, verdicts: &Verdicts) -> String {
    let [job, failover, replay, restart] = verdicts.all().map(|verdict| if verdict.is_ok() { "yes" } else { "**no**" });
    let restart = if service.data.is_some() { restart } else { "stores none" };
    let state = if service.port.is_none() && verdicts.failover.is_ok() { " (UDP)" } else { "" };
    let cause = verdicts.failure().map(|failure| service.cause.clone().unwrap_or(failure)).unwrap_or_default();
    let (Service { name, what, .. }, cause) = (service, cause.replace(['\n', '|'], " "));
    format!("| {name} | {what} | {origin} | {job} | {failover}{state} | {replay} | {restart} | {cause} |\n")
        .replace("|  |", "| |")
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
    let untried = |service: &Service| format!("| {} | {} | | | | | {UNTRIED}", service.name, service.what);
    let row = |service: &Service| rows.remove(&service.name).unwrap_or_else(|| untried(service));
    let rows: Vec<String> = services().iter().map(row).collect();
    let passed = rows.iter().filter(|row| row.ends_with("| |\n")).count();
    let untried = rows.iter().filter(|row| row.ends_with(UNTRIED)).count();
    let rest = if untried == 0 { String::new() } else { format!(" {untried} more were not tried yet.") };
    let table = format!("**{passed} of {} services pass.**{rest}\n\n{HEAD}{}", rows.len() - untried, rows.concat());
    fs::write(project(PAGE), [&before, BEGIN, &table, END, &after].concat()).expect("the page can be written");
}
