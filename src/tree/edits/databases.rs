//! Tells the files of databases from those that people edit. A database's files only fit each other.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

use super::scan::Scan;
use crate::walk;

/// A directory with one of these belongs to PostgreSQL, MySQL, MariaDB, MongoDB, Redis, LevelDB, LMDB, Prometheus,
/// Lucene or ZooKeeper.
const MARKERS: &str = "PG_VERSION ibdata1 mysql.ibd aria_log_control WiredTiger appendonlydir appendonly.aof CURRENT \
                       data.mdb chunks_head node.lock write.lock version-2";
/// The ends of the names of databases in one file, and of their journals.
const ENDS: &str = ".db .db3 .sqlite .sqlite3 .duckdb .rdb .aof .bolt .ibd -wal -shm -journal .wal";
const SQLITE: &[u8] = b"SQLite format 3\0";
/// The ends of the names of files that people write: settings, scripts and pages.
const WRITTEN: &str = ".conf .cfg .cnf .ini .toml .yml .yaml .env .properties .template .txt .md .sh .sql .py .rb .php \
                       .js .ts .html .css";
/// The settings that people edit in a database's own directory.
const SETTINGS: &str = "postgresql.conf pg_hba.conf pg_ident.conf my.cnf redis.conf";

fn ends_with_one(path: &Path, ends: &str) -> bool {
    ends.split_whitespace().any(|end| path.as_os_str().as_encoded_bytes().ends_with(end.as_bytes()))
}

fn is_called(path: &Path, names: &str) -> bool {
    names.split_whitespace().any(|name| path.ends_with(name))
}

fn first_bytes(scan: &Scan, path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = walk::open(&scan.locate(path)).and_then(|file| file.take(8192).read_to_end(&mut bytes));
    bytes
}

pub(super) fn is_binary(scan: &Scan, path: &Path) -> bool {
    first_bytes(scan, path).contains(&0)
}

pub(super) fn is_written_by_people(path: &Path) -> bool {
    ends_with_one(path, WRITTEN)
}

/// The databases in a folder.
pub(super) struct Databases<'a> {
    scan: &'a Scan,
    directories: BTreeSet<&'a Path>,
}

impl<'a> Databases<'a> {
    pub fn of(scan: &'a Scan) -> Self {
        let markers = scan.entries.keys().chain(&scan.unknown).filter(|path| is_called(path, MARKERS));
        Databases { scan, directories: markers.filter_map(|path| path.parent()).collect() }
    }

    /// Whether a path is in the directory of one.
    pub fn surround(&self, path: &Path) -> bool {
        path.ancestors().any(|above| self.directories.contains(above))
    }

    /// Whether a path is a part of one's data.
    pub fn own(&self, path: &Path) -> bool {
        (self.surround(path) && !is_called(path, SETTINGS))
            || ends_with_one(path, ENDS)
            || first_bytes(self.scan, path).starts_with(SQLITE)
    }
}
