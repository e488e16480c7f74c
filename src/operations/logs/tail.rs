//! Keeps the last lines of one container of a pod, for a reader that asks again and again. Only the first update reads
//! all of the pod's output.

use lockstep_cluster::files::FilesError;
use lockstep_hypervisor::console::stored::Piece;
use lockstep_machine::machine::interface::Stream;

use super::archived::Archived;
use super::container::Filter;
use super::{Listing, Reader};

/// See the module.
pub struct Tail {
    container: String,
    reader: Reader,
    filter: Filter,
    archived: Archived,
    /// The pieces that were read, and wait for the archived lines before them.
    pending: Vec<Piece>,
    /// The boot and the position after the last piece that the filter has got.
    end: Option<(u64, u64)>,
}

impl Tail {
    /// One that keeps so many lines, and has read nothing yet.
    pub fn new(vm: &str, container: &str, lines: usize) -> Self {
        let (reader, filter) = (Reader::new(vm), Filter::new(container, Some(lines)));
        Tail { container: container.into(), reader, filter, archived: Archived::default(), pending: vec![], end: None }
    }

    /// Reads what is new in the listing. Cancellation safe: the next call goes on from there.
    pub async fn update(&mut self, listing: &Listing) -> Result<(), FilesError> {
        loop {
            if self.pending.is_empty() {
                let Some(pieces) = self.reader.next(listing).await? else { return Ok(()) };
                self.pending = pieces;
            }
            if super::has_gap(self.end, &self.pending) {
                self.archived.update(listing, &self.reader.vm, &self.container).await;
            }
            std::mem::take(&mut self.pending).iter().for_each(|piece| self.add(piece));
        }
    }

    fn add(&mut self, piece: &Piece) {
        let (boot, mut position) = (piece.boot, piece.position);
        if self.end.replace((boot, piece.end())) != Some((boot, position)) {
            self.filter.interrupt();
        }
        while let Some(run) = self.archived.pop_before((boot, position)) {
            self.filter.add_run(&run);
        }
        for line in piece.bytes.split_inclusive(|byte| *byte == b'\n') {
            position += line.len() as u64;
            self.filter.add(usize::from(piece.stream == Stream::Error), line, (boot, position), || None);
        }
    }

    /// The lines without the container's name, the oldest first.
    pub fn lines(&self) -> impl DoubleEndedIterator<Item = (Stream, &[u8])> {
        self.filter.kept().map(|line| ([Stream::Output, Stream::Error][line.stream], &line.bytes[..]))
    }
}
