//! Says how much space the entries of a log take, without opening the log.

use std::fs;
use std::path::{Path, PathBuf};

use super::copies;
use super::segment::SegmentReader;

/// The segments of a log that get no more entries: for each, the number after its last entry, and its bytes.
pub struct Sizes(Vec<(u64, u64)>);

impl Sizes {
    /// Looks at the newest copy of the log in `directory`. Segments that cannot be read are left out.
    pub fn of(directory: &Path) -> Self {
        let directory = copies::directory(directory, copies::newest(directory).unwrap_or(0));
        let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut paths: Vec<_> = paths.filter(|path| path.extension().is_some_and(|end| end == "log")).collect();
        paths.sort();
        let size = |(segment, next): (&PathBuf, &PathBuf)| {
            Some((SegmentReader::open(next).ok()?.state().ok()?.log.end, segment.metadata().ok()?.len()))
        };
        Sizes(paths.iter().zip(paths.iter().skip(1)).filter_map(size).collect())
    }

    /// The bytes that are freed when the entries below this number are dropped.
    pub fn below(&self, entry: u64) -> u64 {
        self.0.iter().filter(|(end, _)| *end <= entry).map(|(_, bytes)| bytes).sum()
    }
}
