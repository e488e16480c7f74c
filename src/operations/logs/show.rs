//! Prints a VM's output as `lockstep logs` does: all of it or its end, with or without times, once or as it comes.

use std::io::Write;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::ensure;
use chrono::{DateTime, Local, NaiveDate, NaiveDateTime};
use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::console::stored::{Piece, Segment};
use lockstep_hypervisor::output;
use lockstep_machine::machine::interface::Stream;
use lockstep_machine::os::clock::wall_clock_ns;

use super::archived::Archived;
use super::container::Filter;
use super::{Listing, Reader};
use crate::orders::Managed;

/// The time between two questions to the agents.
pub(super) const PAUSE: Duration = Duration::from_millis(250);
/// How long after the end of a guest `lockstep update` may take to let the next one boot.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a line or an event may take to be stored.
const STORED_WITHIN_NS: u64 = 1_000_000_000;
/// A longer line with a prefix is printed in parts, in bytes.
const LONGEST_LINE: usize = 16 << 10;

/// What to print.
#[derive(Clone, Debug, Default)]
pub struct Showing {
    /// Whether to go on until the guest has ended for good.
    pub follows: bool,
    /// Only so many of the last lines.
    pub tail: Option<usize>,
    /// Only lines from this time on, in nanoseconds since 1970 UTC.
    pub since_ns: Option<u64>,
    /// Only lines up to this time, at which following ends too.
    pub until_ns: Option<u64>,
    /// Whether each line begins with its time.
    pub has_times: bool,
    /// What comes before that. With it, only whole lines are printed, so that several VMs can share a terminal.
    pub prefix: String,
    /// Only the lines of this container of a pod.
    pub container: Option<String>,
}

impl Showing {
    /// Whether the times of the lines matter.
    pub fn needs_times(&self) -> bool {
        self.has_times || self.since_ns.is_some() || self.until_ns.is_some()
    }

    /// Whether lines that are yet to be stored may have to be printed.
    pub fn awaits_more(&self) -> bool {
        self.follows && !self.until_ns.is_some_and(is_past)
    }
}

/// Whether all that has happened up to this time has been stored.
pub(crate) fn is_past(time_ns: u64) -> bool {
    wall_clock_ns() > time_ns.saturating_add(STORED_WITHIN_NS)
}

/// Parses a value of `--since` or `--until` as Docker does, into nanoseconds since 1970 UTC.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let nanoseconds = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let ago = || humantime::parse_duration(text).ok().map(|ago| wall_clock_ns().saturating_sub(nanoseconds(ago)));
    let ahead =
        || Some(wall_clock_ns().saturating_add(nanoseconds(humantime::parse_duration(text.strip_prefix('-')?).ok()?)));
    let date = || {
        let text = text.replacen(' ', "T", 1);
        let formats = ["%FT%T%.f", "%FT%R"];
        let zoned = formats.iter().find_map(|format| DateTime::parse_from_str(&text, &format!("{format}%#z")).ok());
        let local = formats.iter().find_map(|format| NaiveDateTime::parse_from_str(&text, format).ok());
        let local = local.or_else(|| text.parse::<NaiveDate>().ok().map(NaiveDateTime::from));
        let time = zoned.or_else(|| Some(local?.and_local_timezone(Local).earliest()?.fixed_offset()))?;
        Some(time.timestamp_nanos_opt()?.max(0).unsigned_abs())
    };
    let wrong =
        "write a time ago (10m) or ahead (-10m), a date (2026-12-24, 2026-12-24T18:00:00Z), or seconds since 1970";
    seconds.map(nanoseconds).or_else(ago).or_else(ahead).or_else(date).ok_or_else(|| wrong.into())
}

/// The lines of one stream.
#[derive(Default)]
struct Lines {
    /// Whether the line that has begun is shown. `None`: none has begun.
    is_shown: Option<bool>,
    /// Whether the last line with a known time was too new. Those without one that follow it are too.
    is_too_new: bool,
    /// What is ready to be printed, and the start of a line that waits for its end.
    text: Vec<u8>,
}

impl Lines {
    /// Adds a line, or a part of one, that began at this time if that is known.
    fn add(&mut self, showing: &Showing, bytes: &[u8], wall_ns: impl FnOnce() -> Option<u64>) {
        let is_shown = *self.is_shown.get_or_insert_with(|| {
            let wall_ns = wall_ns();
            if let Some((wall_ns, until_ns)) = wall_ns.zip(showing.until_ns) {
                self.is_too_new = wall_ns > until_ns;
            }
            if self.is_too_new || wall_ns.zip(showing.since_ns).is_some_and(|(wall_ns, since_ns)| wall_ns < since_ns) {
                return false;
            }
            self.text.extend(showing.prefix.bytes());
            if showing.has_times {
                let time = wall_ns.map(|ns| humantime::format_rfc3339_nanos(UNIX_EPOCH + Duration::from_nanos(ns)));
                self.text.extend(time.map_or("- ".into(), |time| format!("{time} ")).bytes());
            }
            true
        });
        self.text.extend_from_slice(if is_shown { bytes } else { &[] });
        if bytes.ends_with(b"\n") {
            self.is_shown = None;
        }
    }

    /// Ends the line that has begun.
    fn end(&mut self, showing: &Showing) {
        if self.is_shown.take() == Some(true) && (showing.has_times || !showing.prefix.is_empty()) {
            self.text.push(b'\n');
        }
    }

    fn take_ready(&mut self, showing: &Showing) -> Vec<u8> {
        let whole = self.text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        if showing.prefix.is_empty() {
            return std::mem::take(&mut self.text);
        }
        if self.text.len() - whole < LONGEST_LINE {
            return self.text.drain(..whole).collect();
        }
        self.end(showing);
        std::mem::take(&mut self.text)
    }
}

/// Prints output, and says where some is missing.
pub struct Printer<'a> {
    showing: &'a Showing,
    /// The boot and the position after the last piece.
    end: Option<(u64, u64)>,
    /// Standard output and standard error.
    streams: [Lines; 2],
    filter: Option<Filter>,
    archived: Archived,
}

impl<'a> Printer<'a> {
    /// One that has printed nothing yet.
    pub fn new(showing: &'a Showing) -> Self {
        let filter = showing.container.as_ref().map(|container| Filter::new(container, showing.tail));
        Printer { showing, end: None, streams: Default::default(), filter, archived: Archived::default() }
    }

    /// Prints pieces. `reader` is the one that has just read them.
    pub fn print(&mut self, pieces: impl IntoIterator<Item = Piece>, reader: Option<&Reader>) -> anyhow::Result<()> {
        for piece in pieces {
            let expected = self.end.map_or(piece.position, |(boot, end)| if boot == piece.boot { end } else { 0 });
            if self.end.is_some_and(|end| end != (piece.boot, piece.position)) {
                self.end_lines()?;
            }
            if piece.position > expected && self.filter.is_some() {
                note!("{}some output may be missing here", self.showing.prefix);
            } else if piece.position > expected {
                note!("{}{} bytes of output are missing here", self.showing.prefix, piece.position - expected);
            }
            self.print_archived((piece.boot, piece.position))?;
            self.end = Some((piece.boot, piece.end()));
            let (stream, mut position) = (usize::from(piece.stream == Stream::Error), piece.position);
            for line in piece.bytes.split_inclusive(|byte| *byte == b'\n') {
                let wall_ns = || reader?.time_at(piece.boot, position);
                match &mut self.filter {
                    Some(filter) => filter.add(stream, line, (piece.boot, position + line.len() as u64), wall_ns),
                    None => self.streams[stream].add(self.showing, line, wall_ns),
                }
                position += line.len() as u64;
            }
            self.flush()?;
        }
        Ok(())
    }

    /// Prints a container's archived lines up to this boot and position.
    fn print_archived(&mut self, end: (u64, u64)) -> anyhow::Result<()> {
        while let Some(run) = self.archived.pop_before(end) {
            self.filter.iter_mut().for_each(|filter| filter.add_run(&run));
            self.flush()?;
        }
        Ok(())
    }

    /// Prints the last lines of a container, when all its output so far has been read.
    fn end_tail(&mut self) -> anyhow::Result<()> {
        self.filter.iter_mut().for_each(|filter| filter.tail = None);
        self.flush()
    }

    pub(super) fn end_lines(&mut self) -> anyhow::Result<()> {
        self.filter.iter_mut().for_each(Filter::interrupt);
        self.streams.iter_mut().for_each(|lines| lines.end(self.showing));
        self.flush()
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        while let Some(line) = self.filter.as_mut().and_then(Filter::pop) {
            self.streams[line.stream].add(self.showing, &line.bytes, || line.wall_ns);
        }
        let [out, error] = self.streams.each_mut().map(|lines| lines.take_ready(self.showing));
        let mut stdout = std::io::stdout();
        stdout.write_all(&out).and_then(|()| stdout.flush()).map_err(output::failed)?;
        // Like a program's own, a standard error that fails ends nothing.
        drop(std::io::stderr().write_all(&error));
        Ok(())
    }
}

/// Prints what the agents have stored of a VM's output.
pub async fn show(managed: &Managed, name: &str, showing: &Showing) -> anyhow::Result<()> {
    show_until(managed, name, showing, async || false, |_| false).await
}

/// Prints what the agents have stored of a VM's output. It follows the output only until the program in question
/// `has_ended`, although the guest goes on. `is_awaited` learns whether it has, and tells whether to follow it anyway.
pub async fn show_until(
    managed: &Managed,
    name: &str,
    showing: &Showing,
    mut has_ended: impl AsyncFnMut() -> bool,
    is_awaited: impl Fn(bool) -> bool,
) -> anyhow::Result<()> {
    let (mut reader, mut printer) = (Reader::new(name), Printer::new(showing));
    reader.times = showing.needs_times().then(Vec::new);
    let mut view = managed.view()?;
    let (mut is_done, mut awaits_more) = (has_ended().await, showing.awaits_more());
    let mut listing = Listing::with(&view, name, is_done).await;
    let failures: Vec<String> = listing.failures.iter().map(|(host, why)| format!("{host}: {why}")).collect();
    ensure!(listing.answers > 0, "no agent gives the output of `{name}`. {}", failures.join("; "));
    for failure in failures {
        note!("some output may be missing: {failure}");
    }
    if let Some(lines) = showing.tail.filter(|_| showing.container.is_none()) {
        printer.print(reader.tail(&listing, lines, usize::MAX).await?, Some(&reader))?;
        // What the guest has written meanwhile would be more lines than were asked for.
        if !awaits_more {
            return printer.end_lines();
        }
    }
    let mut has_run = None;
    loop {
        // Its hosts have stored all its output by then.
        let is_over = is_done
            || view.vms.get(name).is_none_or(|vm| vm.spec.is_none() || (vm.replicas.is_empty() && vm.stays_down()));
        if !is_over {
            has_run = Some(Instant::now());
        }
        let is_updated = has_changes(&view, name) && has_run.is_some_and(|at| at.elapsed() < UPDATE_TIMEOUT);
        let follows = awaits_more && (is_awaited(is_over) || is_updated || !is_over);
        match reader.next(&listing).await {
            Ok(Some(pieces)) => {
                if let Some(container) = &showing.container
                    && super::has_gap(printer.end, &pieces)
                {
                    printer.archived.update(&listing, name, container).await;
                }
                printer.print(pieces, Some(&reader))?;
                continue;
            }
            Ok(None) if !follows => {
                // During a flood, all listed segments may be gone before they are read.
                let reached = Segment { boot: reader.end.0, start: reader.end.1 }.group();
                if let Some(container) = &showing.container
                    && listing.groups.keys().next_back() > Some(&reached)
                {
                    printer.archived.update(&listing, name, container).await;
                }
                printer.print_archived((u64::MAX, 0))?;
                return printer.end_tail().and_then(|()| printer.end_lines());
            }
            Ok(None) => printer.end_tail()?,
            Err(error) if !follows => return Err(error.into()),
            // A host may just have died.
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
        // The agents answer without the arbiters too.
        view = managed.view().unwrap_or(view);
        (is_done, awaits_more) = (has_ended().await, showing.awaits_more());
        listing = Listing::with(&view, name, is_done).await;
    }
}

/// Whether changes wait for the VM's next boot.
fn has_changes(view: &View, name: &str) -> bool {
    view.vms.get(name).and_then(|vm: &Vm| vm.spec.as_ref()).is_some_and(|spec| spec.is.next_boot.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_the_time_of_its_first_byte_and_is_printed_whole() {
        let showing = Showing { since_ns: Some(5), has_times: true, prefix: "db | ".into(), ..Showing::default() };
        let (mut lines, mut printed) = (Lines::default(), Vec::new());
        for (part, wall_ns) in [("o", Some(4)), ("ld\n", Some(6)), ("n", Some(7)), ("ew\n", Some(8)), ("last", None)] {
            lines.add(&showing, part.as_bytes(), || wall_ns);
            printed.push(String::from_utf8(lines.take_ready(&showing)).unwrap());
        }
        assert_eq!(printed, ["", "", "", "db | 1970-01-01T00:00:00.000000007Z new\n", ""]);
        lines.end(&showing);
        assert_eq!(lines.take_ready(&showing), b"db | - last\n");
        lines.add(&showing, &[b'x'; LONGEST_LINE], || None);
        assert!(lines.take_ready(&showing).ends_with(b"x\n") && lines.text.is_empty());
    }

    #[test]
    fn until_hides_newer_lines_and_those_without_a_time_that_follow_them() {
        let (showing, mut lines) = (Showing { until_ns: Some(5), ..Showing::default() }, Lines::default());
        for (line, wall_ns) in [("a\n", None), ("b\n", Some(5)), ("c\n", None), ("d\n", Some(6)), ("e\n", None)] {
            lines.add(&showing, line.as_bytes(), || wall_ns);
        }
        assert_eq!(lines.take_ready(&showing), b"a\nb\nc\n");
        assert!(parse_time("-1h").unwrap() > parse_time("0s").unwrap());
    }

    #[test]
    fn since_takes_the_forms_that_docker_does() {
        let forms = ["86400", "1970-01-02T00:00:00Z", "1970-01-02T02:00+02:00", "1970-01-02 00:00:00.000Z"];
        assert_eq!(forms.map(parse_time), [const { Ok(86_400_000_000_000) }; 4]);
        assert_eq!(parse_time("2026-12-24"), parse_time("2026-12-24T00:00"));
        assert!(parse_time("1h30m").unwrap() < parse_time("1h").unwrap());
        assert!(["", "yesterday", "-5", "2026-13-01"].iter().all(|text| parse_time(text).is_err()));
    }
}
