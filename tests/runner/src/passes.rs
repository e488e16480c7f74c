//! Records which tests have passed on which sources, for `scripts/release-check`.
//!
//! The directory belongs to one state of the sources without the docs. That script reads both of its files:
//!
//! | file | columns |
//! | --- | --- |
//! | `required.tsv` | suite, test, the pages that it reads, what this machine lacks for it |
//! | `results.tsv` | suite, test, the hash of those pages, `ok` or `FAILED`; the last row for the first three counts |

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Command;

use crate::cargo::output;
use crate::tiers::{Properties, Table};

/// In place of pages, and of their hash.
const NO_PAGES: &str = "-";

pub struct Passes {
    directory: PathBuf,
    /// By the pages, as the table names them.
    hashes: BTreeMap<String, String>,
    /// Whether the last run has passed, by the first three columns.
    earlier: BTreeMap<String, bool>,
    results: File,
    required: String,
}

impl Passes {
    pub fn open(directory: PathBuf, table: &Table) -> anyhow::Result<Self> {
        let mut hashes = BTreeMap::from([(NO_PAGES.to_owned(), NO_PAGES.to_owned())]);
        for pages in table.pages() {
            let hash = output(Command::new("scripts/source-hash").args(pages.split(',')))?;
            hashes.insert(pages, hash.trim().into());
        }
        fs::create_dir_all(&directory)?;
        let path = directory.join("results.tsv");
        let results = File::options().append(true).create(true).open(&path)?;
        let text = fs::read_to_string(path)?;
        let rows = text.lines().filter_map(|line| line.rsplit_once('\t'));
        let earlier = rows.map(|(key, result)| (key.into(), result == "ok")).collect();
        Ok(Passes { directory, hashes, earlier, results, required: String::new() })
    }

    fn key(&self, suite: &str, name: &str, properties: &Properties) -> String {
        format!("{suite}\t{name}\t{}", self.hashes[pages(properties)])
    }

    pub fn has_passed(&self, suite: &str, name: &str, properties: &Properties) -> bool {
        self.earlier.get(&self.key(suite, name, properties)) == Some(&true)
    }

    pub fn add(&mut self, suite: &str, name: &str, properties: &Properties, result: &str) -> io::Result<()> {
        // One write, because other checkouts share the file.
        self.results.write_all(format!("{}\t{result}\n", self.key(suite, name, properties)).as_bytes())
    }

    pub fn require(&mut self, suite: &str, name: &str, properties: &Properties, lack: &str) {
        self.required += &format!("{suite}\t{name}\t{}\t{lack}\n", pages(properties));
    }

    pub fn write_required(&self) -> io::Result<()> {
        let temporary = self.directory.join(format!("required.{}", std::process::id()));
        fs::write(&temporary, &self.required)?;
        fs::rename(temporary, self.directory.join("required.tsv"))
    }
}

fn pages(properties: &Properties) -> &str {
    properties.pages.as_deref().unwrap_or(NO_PAGES)
}
