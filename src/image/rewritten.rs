//! Rewrites the large programs and libraries of a root image once, and appends the results to its file system.
//! Otherwise a guest's kernel does that at each boot, while the program waits.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;

use lockstep_rewriter::stored::{self, Index};

use super::tree::{Data, Kind, Tree};

/// The kernel rewrites a smaller file in a few milliseconds. A larger one would take too much memory here.
const FILE_BYTES: RangeInclusive<u64> = 256 << 10..=1 << 30;
/// With less in all, a boot would gain under a quarter of a second.
const MIN_TOTAL_BYTES: u64 = 32 << 20;
const ELF_MAGIC: [u8; 4] = *b"\x7fELF";

/// The length of a file, if it would be rewritten.
fn program_bytes(data: &Data) -> Option<u64> {
    let (mut magic, (length, mut reader)) = ([0; 4], data.open().ok()?);
    (FILE_BYTES.contains(&length) && reader.read_exact(&mut magic).is_ok() && magic == ELF_MAGIC).then_some(length)
}

/// Whether these files have so much code that their image should get an appendix.
pub fn is_worthwhile(tree: &Tree) -> bool {
    let mut total = 0;
    BTreeSet::from_iter(tree.walk().map(|(_, id)| id)).into_iter().any(|id| {
        if let Kind::File(data) = &tree.node(id).kind {
            total += program_bytes(data).unwrap_or(0);
        }
        total >= MIN_TOTAL_BYTES
    })
}

/// Continues an image that has just been written, whose regular files have these places. They are read from there,
/// since the host's may have changed meanwhile.
pub(crate) fn append(image: &mut File, files: Vec<Range<u64>>) -> io::Result<()> {
    let mut index = Index::default();
    for place in files.into_iter().filter(|place| FILE_BYTES.contains(&(place.end - place.start))) {
        let read = |length: u64| {
            let mut bytes = vec![0; length as usize];
            image.read_exact_at(&mut bytes, place.start).map(|()| bytes)
        };
        if read(4)? == ELF_MAGIC
            && let Some(record) = stored::record(&read(place.end - place.start)?)
        {
            image.write_all(&record)?;
            index.add(place, &record);
        }
    }
    image.write_all(&index.into_bytes())
}
