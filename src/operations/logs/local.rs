//! Prints the output that a VM of `run -d` has stored on this machine.

use std::fs;
use std::path::Path;

use lockstep_cluster::local_system::runs::RunDirectory;
use lockstep_hypervisor::console::stored::{MAX_FILE_BYTES, MAX_TIMES_BYTES, Piece, Segment};
use lockstep_hypervisor::console::times::Times;
use lockstep_hypervisor::files;

use super::show::{PAUSE, Printer, Showing};
use super::{Reader, keep_last_lines, merge};

/// Prints the output of a VM of `run -d`.
pub async fn show(run: &RunDirectory, showing: &Showing) -> anyhow::Result<()> {
    let (mut reader, mut printer, mut tail) = (Reader::new(""), Printer::new(showing), showing.tail);
    loop {
        let is_last = !showing.awaits_more() || run.has_ended();
        let mut pieces = read_new(&run.output(), &mut reader)?;
        if let Some(lines) = tail.take() {
            keep_last_lines(&mut pieces, lines);
        }
        printer.print(pieces, Some(&reader))?;
        if is_last {
            return printer.end_lines();
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The output that `reader` has not had yet.
fn read_new(directory: &Path, reader: &mut Reader) -> anyhow::Result<Vec<Piece>> {
    let read = |name: String, limit| {
        let path = directory.join(name);
        // An old file may just have been deleted, and the VM's process may have made other things than files.
        let is_file = || path.symlink_metadata().is_ok_and(|found| found.is_file());
        is_file().then(|| files::read(&path, limit)).filter(|read| read.is_ok() || is_file()).unwrap_or(Ok(Vec::new()))
    };
    let first = Segment { boot: reader.end.0, start: reader.end.1 }.group();
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let segments = entries.filter_map(|entry| Segment::parse(entry.file_name().to_str()?));
    let (mut pieces, mut times) = (Vec::new(), Vec::new());
    for segment in segments.filter(|segment| segment.group() >= first) {
        let own = segment.pieces(&read(segment.name(), MAX_FILE_BYTES)?);
        let positions = segment.start..own.last().map_or(segment.start, Piece::end);
        times.push((segment.boot, positions, Times::from_bytes(&read(segment.times_name(), MAX_TIMES_BYTES)?)));
        pieces.extend(own);
    }
    reader.times = Some(times);
    Ok(merge(pieces, &mut reader.end))
}
