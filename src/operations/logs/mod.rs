//! Reads a VM's output from all agents, and merges it: each host has [stored](lockstep_hypervisor::console::stored) what
//! it knew while it ran the guest.

mod archived;
mod container;
pub mod local;
pub mod show;
pub mod tail;
mod unstored;

use std::collections::BTreeMap;
use std::io::{Read, Seek};
use std::ops::Range;
use std::time::Duration;

use lockstep_cluster::files;
use lockstep_cluster::files::{Directory, FilesError};
use lockstep_cluster::state::View;
use lockstep_hypervisor::console::stored::{MAX_FILE_BYTES, MAX_TIMES_BYTES, Piece, Segment};
use lockstep_hypervisor::console::times::Times;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::unstored::Unstored;
pub use super::console_output::keep_last_lines;

/// How long an agent may take for its list. One that has just died is still in the records.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// A segment on a host.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Copy {
    address: String,
    segment: Segment,
    bytes: u64,
}

/// The segments of all hosts that answer, by group.
#[derive(Debug, Default)]
pub struct Listing {
    groups: BTreeMap<(u64, u64), Vec<Copy>>,
    /// The console that has output which they lack.
    unstored: Option<Unstored>,
    /// How many hosts have answered.
    pub answers: usize,
    /// The other hosts, each with the reason.
    pub failures: Vec<(String, String)>,
}

impl Listing {
    /// Asks all agents for their segments of a VM.
    pub async fn of(view: &View, vm: &str) -> Self {
        Self::with(view, vm, false).await
    }

    /// Asks all agents for their segments of a VM. If it `needs_newest`, the console gives what is not stored yet.
    async fn with(view: &View, vm: &str, needs_newest: bool) -> Self {
        let mut asked = JoinSet::new();
        for (host, record) in view.hosts.iter().filter_map(|(name, host)| Some((name.clone(), host.record.as_ref()?))) {
            let (address, directory) = (record.control.clone(), Directory::Logs(vm.into()));
            asked.spawn(async move {
                let Some(address) = address else {
                    return Err((host, "its agent runs a release before 0.8: install 0.8 there first".to_owned()));
                };
                match timeout(LIST_TIMEOUT, files::list(&address, directory)).await {
                    Ok(Ok(files)) => Ok((host, address, files)),
                    Ok(Err(error)) => Err((host, error.to_string())),
                    Err(_) => Err((host, "it does not answer".into())),
                }
            });
        }
        let runner = view.vms.get(vm).and_then(|vm| vm.runner());
        let (mut listing, mut has_runners_files) = (Listing::default(), false);
        let console = async { Some((runner?.host.clone(), Unstored::of(runner?).await)) };
        let (answers, console) = tokio::join!(asked.join_all(), console);
        for answer in answers {
            let Ok((host, address, files)) = answer.map_err(|failure| listing.failures.push(failure)) else { continue };
            has_runners_files |= runner.is_some_and(|runner| runner.host == host);
            listing.answers += 1;
            for file in files.iter().filter(|file| file.bytes <= MAX_FILE_BYTES) {
                let Some(segment) = Segment::parse(&file.name) else { continue };
                let copy = Copy { address: address.clone(), segment, bytes: file.bytes };
                listing.groups.entry(segment.group()).or_default().push(copy);
            }
        }
        listing.groups.values_mut().for_each(|copies| copies.sort_by_key(|copy| (copy.segment, copy.address.clone())));
        match console {
            Some((_, Ok(console))) => {
                listing.unstored = console.filter(|it| needs_newest || it.is_stuck || !has_runners_files)
            }
            Some((host, Err(why))) if has_runners_files || listing.failures.iter().all(|(other, _)| *other != host) => {
                listing.failures.push((host, why));
            }
            Some((_, Err(_))) | None => {}
        }
        listing
    }
}

/// Reads a VM's output, each byte once.
pub struct Reader {
    vm: String,
    /// The boot and the position after what was read.
    end: (u64, u64),
    /// The copies of the group that was read last.
    last: Vec<Copy>,
    /// The times of the copies in the last answer, each with its boot and positions. `None`: they are not wanted.
    times: Option<Vec<(u64, Range<u64>, Times)>>,
}

impl Reader {
    /// A reader at the start.
    pub fn new(vm: &str) -> Self {
        Reader { vm: vm.into(), end: (0, 0), last: Vec::new(), times: None }
    }

    /// When a byte of the last answer was written. That is the earliest time at which a host saw it.
    fn time_at(&self, boot: u64, position: u64) -> Option<u64> {
        let copies =
            self.times.iter().flatten().filter(|(of, positions, _)| *of == boot && positions.contains(&position));
        copies.filter_map(|(.., times)| times.at(position)).min()
    }

    /// The output of the next group that has something new. `None`: the listing has no more.
    pub async fn next(&mut self, listing: &Listing) -> Result<Option<Vec<Piece>>, FilesError> {
        let first = Segment { boot: self.end.0, start: self.end.1 }.group();
        for (_, copies) in listing.groups.range(first..) {
            if *copies == self.last {
                continue;
            }
            self.times.iter_mut().for_each(Vec::clear);
            let pieces = merge(self.fetch(copies).await?, &mut self.end);
            self.last.clone_from(copies);
            if !pieces.is_empty() {
                return Ok(Some(pieces));
            }
        }
        let pieces = self.unstored(listing).await?;
        Ok((!pieces.is_empty()).then_some(pieces))
    }

    /// The output after what was read that only the console has.
    async fn unstored(&mut self, listing: &Listing) -> Result<Vec<Piece>, FilesError> {
        let Some(console) = listing.unstored.as_ref().filter(|it| it.end > self.end) else { return Ok(Vec::new()) };
        Ok(merge(console.after(self.end).await?, &mut self.end))
    }

    /// The last lines, as far as they are within about `most_bytes`. [`next`](Self::next) continues after them.
    pub async fn tail(&mut self, listing: &Listing, lines: usize, most_bytes: usize) -> Result<Vec<Piece>, FilesError> {
        let (mut pieces, mut found) = (Vec::new(), (0, 0));
        for copies in listing.groups.values().rev() {
            let earlier = merge(self.fetch(copies).await?, &mut (0, 0));
            found.0 += earlier.iter().flat_map(|piece| &piece.bytes).filter(|byte| **byte == b'\n').count();
            found.1 += earlier.iter().map(|piece| piece.bytes.len()).sum::<usize>();
            pieces.splice(..0, earlier);
            if found.0 > lines || found.1 >= most_bytes {
                break;
            }
        }
        self.end = pieces.last().map_or(self.end, |last| (last.boot, last.end()));
        pieces.extend(self.unstored(listing).await?);
        keep_last_lines(&mut pieces, lines);
        Ok(pieces)
    }

    async fn fetch(&mut self, copies: &[Copy]) -> Result<Vec<Piece>, FilesError> {
        let mut pieces = Vec::new();
        for Copy { address, segment, .. } in copies {
            let own = segment.pieces(&read(address, &self.vm, &segment.name(), MAX_FILE_BYTES).await?);
            if let (Some(all), Some(last)) = (&mut self.times, own.last()) {
                let times = Times::from_bytes(&read(address, &self.vm, &segment.times_name(), MAX_TIMES_BYTES).await?);
                all.push((segment.boot, segment.start..last.end(), times));
            }
            pieces.extend(own);
        }
        Ok(pieces)
    }
}

/// The start of a file with a VM's output. One that is missing was old, and has just been deleted.
async fn read(address: &str, vm: &str, name: &str, most_bytes: u64) -> Result<Vec<u8>, FilesError> {
    let (mut file, mut bytes) = (tempfile::tempfile()?, Vec::new());
    match files::fetch(address, (Directory::Logs(vm.into()), name), 0, &file, |_, _| ()).await {
        Err(FilesError::Missing) => return Ok(bytes),
        fetched => fetched?,
    };
    file.rewind()?;
    file.take(most_bytes).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Whether output between `end` and these next pieces, or among them, is in no segment.
fn has_gap(mut end: Option<(u64, u64)>, pieces: &[Piece]) -> bool {
    pieces.iter().any(|piece| end.replace((piece.boot, piece.end())) != Some((piece.boot, piece.position)))
}

/// Each byte of the pieces that comes after `end`, once and in order. Moves `end` behind them.
fn merge(mut pieces: Vec<Piece>, end: &mut (u64, u64)) -> Vec<Piece> {
    pieces.sort_by_key(|piece| (piece.boot, piece.position));
    pieces.retain_mut(|piece| {
        if piece.bytes.is_empty() || (piece.boot, piece.end()) <= *end {
            return false;
        }
        if piece.boot == end.0 && piece.position < end.1 {
            piece.bytes.drain(..(end.1 - piece.position) as usize);
            piece.position = end.1;
        }
        *end = (piece.boot, piece.end());
        true
    });
    pieces
}

#[cfg(test)]
mod tests {
    use lockstep_machine::machine::interface::Stream;

    use super::*;

    fn piece(boot: u64, position: u64, text: &str) -> Piece {
        Piece { boot, position, stream: Stream::Output, bytes: text.into() }
    }

    #[test]
    fn copies_of_several_hosts_give_each_byte_once() {
        let pieces =
            vec![piece(2, 0, "x"), piece(1, 2, "cdef"), piece(1, 0, "abcd"), piece(1, 3, "d"), piece(1, 9, "j")];
        let mut end = (1, 1);
        assert_eq!(
            merge(pieces, &mut end),
            [piece(1, 1, "bcd"), piece(1, 4, "ef"), piece(1, 9, "j"), piece(2, 0, "x")]
        );
        assert_eq!(end, (2, 1));
    }

    #[test]
    fn the_last_lines_reach_over_pieces() {
        for (last, lines, kept) in [("c\n", 0, ""), ("c\n", 1, "bc\n"), ("c\nd", 1, "d"), ("c\n", 2, "a\nbc\n")] {
            let mut pieces = vec![piece(1, 0, "a\nb"), piece(1, 3, last)];
            keep_last_lines(&mut pieces, lines);
            assert_eq!(pieces.into_iter().flat_map(|piece| piece.bytes).collect::<Vec<u8>>(), kept.as_bytes());
        }
    }
}
