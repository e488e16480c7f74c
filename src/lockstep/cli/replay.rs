//! `lockstep replay`: runs a recorded guest again and checks that the execution is the same.

use std::fs::File;
use std::io::{IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{bail, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use lockstep_hypervisor::debug::server;
use lockstep_hypervisor::execution::Backends;
use lockstep_hypervisor::execution::captures::{Moment, When};
use lockstep_hypervisor::execution::file_log::{FileSource, Watch};
use lockstep_hypervisor::files::replace;
use lockstep_hypervisor::host::limits::Writes;
use lockstep_hypervisor::host::replay::{Listener, Replayed, open, replay_from};
use lockstep_hypervisor::host::snapshot_maker;
use lockstep_hypervisor::{output, process};
use lockstep_machine::log::file::LogReader;
use lockstep_machine::machine::divergence::{Divergence, possible_cause};
use lockstep_machine::machine::interface::Halt;
use lockstep_machine::machine::root_image;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::machine::system_calls::CallNames;
use lockstep_os::confinement::allow_all_calls;

use super::args::limits::LimitArgs;
use super::args::overwrite::Overwrite;

/// Run a recorded guest again, and compare its digests and outputs with the log.
///
/// Prints "equivalent" and exits with status 0, or describes the first divergence (entry, execution point, registers,
/// page) and exits with status 3.
#[derive(Clone, Debug, clap::Args)]
pub struct ReplayArgs {
    /// The log, written by `lockstep record` or by one host of a pair (`--log`)
    pub file: PathBuf,
    /// Start at the last snapshot in the log (`lockstep record --snapshot-every`) at or before entry number N
    #[arg(long, value_name = "N")]
    pub from_entry: Option<u64>,
    /// Change entry number N slightly before the guest gets it, to see how a divergence is found. The file does not
    /// change
    #[arg(long, value_name = "N")]
    pub tamper: Option<u64>,
    /// Replay only up to this moment: the number of a log entry, a time of the guest's clock since its boot (`90s`,
    /// `1h 5m`), or a time of its wall clock in UTC (`2026-12-24T18:00:00`)
    #[arg(long, value_name = "MOMENT", value_parser = moment, requires = "save", conflicts_with_all = ["tamper", "show"])]
    pub until: Option<When>,
    /// Save the state that the guest had at that moment, for `lockstep run --from` and `lockstep record --from`
    #[arg(long, value_name = "SNAPSHOT", requires = "until")]
    pub save: Option<PathBuf>,
    #[command(flatten)]
    overwrite: Overwrite,
    /// The root image of the recorded Linux program. Not needed if this host has used the image before
    #[arg(long, value_name = "IMAGE")]
    pub root: Option<PathBuf>,
    /// Print the system calls of the recorded Linux program on standard error, also if it was recorded without that;
    /// with names (`--strace=openat,read`), only these
    #[arg(long, value_name = "CALLS", num_args = 0..=1, require_equals = true, default_missing_value = "all")]
    #[arg(conflicts_with = "save")]
    pub strace: Option<CallNames>,
    /// Wait for gdb at this port of 127.0.0.1 (0: any free port), and let it debug the recorded Linux program, forwards
    /// and backwards
    #[arg(long, value_name = "PORT", conflicts_with_all = ["tamper", "save", "show", "strace", "from_entry"])]
    pub gdb: Option<u16>,
    /// Debug the process with this number or name, instead of the guest's first program
    #[arg(long, value_name = "PROCESS", requires = "gdb")]
    process: Option<String>,
    /// Show the guest's console output
    #[arg(long)]
    pub show: bool,
    /// Print the result as one JSON object, for programs
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    limits: LimitArgs,
}

pub(super) fn moment(text: &str) -> Result<When, &'static str> {
    let nanoseconds = |time: Duration| u64::try_from(time.as_nanos()).map_err(|_| "this time is too far away");
    if let Ok(number) = text.parse() {
        return Ok(When::Entry(number));
    }
    if let Ok(clock) = humantime::parse_duration(text) {
        return nanoseconds(clock).map(When::Clock);
    }
    match humantime::parse_rfc3339_weak(text).map(|time| time.duration_since(UNIX_EPOCH)) {
        Ok(Ok(wall_clock)) => nanoseconds(wall_clock).map(When::WallClock),
        _ => Err("expected the number of an entry, a duration (90s), or a date with a time (2026-12-24T18:00:00)"),
    }
}

/// Replays the log in `reader` up to `when`, and saves the guest's state there.
pub(super) fn replay_to<R: Read + Send + 'static>(
    reader: LogReader<R>,
    when: When,
    file: &Path,
    watch: &Arc<Watch>,
    progress: impl Fn(u64),
) -> anyhow::Result<Replayed> {
    let has_disk = reader.boot().needs_disk();
    let to = file.to_owned();
    let replayed = snapshot_maker::make(reader, when, None, watch, progress, move |snapshot| {
        replace(&to, |out| Ok(snapshot.write(out)?))
    })?;
    ensure!(replayed.stopped_at.is_some(), "the recorded run ends before that moment, so there is no snapshot of it");
    if has_disk {
        note!("the guest has a disk, whose contents are not in the snapshot: it needs the image as it was then");
    }
    Ok(replayed)
}

/// Stops the replay that has this watch at the first signal.
pub(super) fn until_signal() -> anyhow::Result<Arc<Watch>> {
    let watch = Arc::new(Watch::default());
    let stopped = watch.clone();
    process::on_signal(move || stopped.abandon.store(true, SeqCst))?;
    Ok(watch)
}

/// `lockstep replay`.
pub fn run(args: ReplayArgs) -> anyhow::Result<ExitCode> {
    args.limits.begin(Writes { files: args.save.as_deref().into_iter().collect(), ..Writes::default() })?;
    args.root.as_deref().map(root_image::open).transpose()?;
    if let Some(port) = args.gdb {
        // The debugger makes its machine on the vCPU's thread.
        allow_all_calls();
        let boot = LogReader::open(&args.file)?.boot().clone();
        return conclude(&args, &boot, server::serve(port, &args.file, args.process.as_deref(), &until_signal()?));
    }
    if let Some(file) = &args.save {
        args.overwrite.check(file)?;
    }
    let near = if let Some(When::Entry(number)) = args.until { Some(number) } else { None };
    let reader = open(&args.file, args.from_entry.or(near))?;
    let boot = reader.boot().clone();
    args.limits.confine(false)?;
    let watch = until_signal()?;
    let bar = if std::io::stderr().is_terminal() && !args.show {
        let style = "{wide_bar} {bytes}/{total_bytes} {eta}";
        ProgressBar::new(std::fs::metadata(&args.file).map_or(0, |m| m.len()))
            .with_style(ProgressStyle::with_template(style)?)
    } else {
        ProgressBar::hidden()
    };
    let shown = bar.clone();
    let failed = Arc::new(Mutex::new(None));
    let screen = {
        let (watch, failed, show) = (watch.clone(), failed.clone(), args.show);
        move |_, bytes: &[u8]| {
            if show && let Err(error) = output::stdout().write_all(bytes) {
                failed.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);
                // The rest of the output cannot be shown.
                watch.abandon.store(true, SeqCst);
            }
        }
    };
    let altered = Arc::new(Mutex::new(None));
    let prepare = {
        let (tamper, altered) = (args.tamper, altered.clone());
        move |source: FileSource<File>| match tamper {
            Some(number) => source.with_alteration(number, move |entry| {
                let before = format!("{} at {}", entry.body, entry.at);
                entry.tamper();
                let after = format!("{} at {}", entry.body, entry.at);
                *altered.lock().unwrap_or_else(PoisonError::into_inner) = Some((before, after));
            }),
            None => source,
        }
    };
    ensure!(args.strace.is_none() || reader.boot().root.is_some(), "the recorded guest is no Linux program (--strace)");
    let backends = Backends { system_calls: args.strace.clone(), ..Backends::console(Arc::new(Listener(screen))) };
    let progress = move |offset| shown.set_position(offset);
    let result = match (args.until, &args.save) {
        (Some(when), Some(file)) => replay_to(reader, when, file, &watch, progress),
        _ => replay_from(reader, backends, prepare, watch, progress),
    };
    bar.finish_and_clear();
    if let Some(error) = failed.lock().unwrap_or_else(PoisonError::into_inner).take() {
        return Err(error.into());
    }
    if let Some(number) = args.tamper {
        match altered.lock().unwrap_or_else(PoisonError::into_inner).take() {
            Some((before, after)) => note!("changed entry {number} from {before} to {after}"),
            None if result.is_ok() => bail!("the log has no entry {number} after the start of the replay"),
            None => {}
        }
    }
    if args.tamper.is_some() && result.is_ok() {
        note!("no later output or digest depends on it");
    }
    conclude(&args, &boot, result)
}

/// Prints the result, and returns the exit status for it.
fn conclude(args: &ReplayArgs, boot: &Boot, result: anyhow::Result<Replayed>) -> anyhow::Result<ExitCode> {
    let (text, status) = match result {
        Ok(replayed) => (report(args, &replayed), ExitCode::SUCCESS),
        Err(error) => match error.downcast_ref::<Halt>() {
            Some(Halt::Diverged(divergence)) => (diverged(args, boot, divergence), ExitCode::from(super::DIVERGED)),
            _ => return Err(error),
        },
    };
    match super::print(&text).map_err(anyhow::Error::from) {
        // If the reader has closed the pipe, the exit status still tells the result.
        Err(error) if !output::is_closed(&error) => Err(error),
        _ => Ok(status),
    }
}

fn diverged(args: &ReplayArgs, boot: &Boot, divergence: &Divergence) -> String {
    let cause = possible_cause(boot);
    if !args.json {
        let cause = cause.map(|cause| format!("a possible cause: {cause}\n")).unwrap_or_default();
        return format!("{divergence}\n{cause}");
    }
    let object = serde_json::json!({
        "equivalent": false,
        "entry": divergence.entry,
        "exits": divergence.at.exits,
        "polls": divergence.at.polls,
        "difference": divergence.to_string(),
        "possible_cause": cause,
    });
    format!("{object}\n")
}

fn described(moment: &Moment) -> String {
    let wall_clock = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(moment.wall_ns));
    format!("before log entry {}, {:.3} s after its boot, {wall_clock}", moment.entry, moment.clock_ns as f64 / 1e9)
}

fn report(args: &ReplayArgs, replayed: &Replayed) -> String {
    let Replayed { tally, from, end, complete, stopped_at, took, .. } = replayed;
    if args.json {
        let object = serde_json::json!({
            "equivalent": true,
            "from_entry": from,
            "events": tally.events,
            "outputs": tally.outputs,
            "digests": tally.digests,
            "complete": complete,
            "saved_before_entry": stopped_at.map(|moment| moment.entry),
            "end": end.as_ref().map(ToString::to_string),
            "seconds": took.as_secs_f64(),
        });
        return format!("{object}\n");
    }
    let mut text = format!(
        "equivalent, {} events, {} digests ({} outputs, {:.3} s)\n",
        tally.events,
        tally.digests,
        tally.outputs,
        took.as_secs_f64()
    );
    if *from > 0 {
        text += &format!("from the snapshot before entry {from} on\n");
    }
    if let (Some(moment), Some(file)) = (stopped_at, &args.save) {
        return text + &format!("{}: as {}\n", file.display(), described(moment));
    }
    match end {
        Some(reason) => text += &format!("{reason}\n"),
        None if *complete => text += "the recording was stopped before the guest ended\n",
        None => {}
    }
    if !complete {
        text += "the log is incomplete: its writer did not close it\n";
    }
    text
}
