//! Temporary files that do not pile up when their processes are killed.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use tempfile::NamedTempFile;

/// Creates an empty temporary file, and locks it. Files with this prefix that nobody has locked are left over from
/// processes that were killed, and are deleted.
pub fn create(directory: &Path, prefix: &str) -> io::Result<NamedTempFile> {
    delete_leftovers(directory, prefix);
    let new = NamedTempFile::with_prefix_in(prefix, directory)?;
    new.as_file().lock().map(|()| new)
}

/// Only deletes those files.
pub fn delete_leftovers(directory: &Path, prefix: &str) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        // An empty one may be about to be locked.
        let has_begun = || entry.metadata().is_ok_and(|file| file.is_file() && file.len() > 0);
        let is_unused = || File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok());
        if entry.file_name().to_string_lossy().starts_with(prefix) && has_begun() && is_unused() {
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_killed_process_has_left_is_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let written = |prefix| {
            let file = create(directory.path(), prefix).unwrap();
            fs::write(file.path(), "memory").unwrap();
            file
        };
        let (in_use, foreign, left) = (written("ours-"), written("theirs-"), written("ours-"));
        [&foreign, &left].into_iter().for_each(|file| file.as_file().unlock().unwrap());
        create(directory.path(), "ours-").unwrap();
        assert_eq!([in_use, foreign, left].map(|file| file.path().exists()), [true, true, false]);
    }
}
