//! `lockstep console`: connects this terminal to the guest's console, and stays connected when the guest moves to
//! another host.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use lockstep_admin::lookup::Access;
use lockstep_cluster::state::consoles::Consoles;
use lockstep_hypervisor::console::client::{Client, ClientError, Event, Keyboard, Options, Timing, What};
use lockstep_hypervisor::console::end_key::EndKey;
use lockstep_hypervisor::console::terminal::{Escape, Key, RawMode};
use lockstep_hypervisor::console_port::wire::Start;
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::output::wait::Wait;
use lockstep_hypervisor::process::{self, Signals, runtime};
use lockstep_hypervisor::{output, units};
use lockstep_machine::machine::interface::Stream;
use lockstep_os::task;
use nix::time::{ClockId, clock_gettime};
use serde_json::json;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::args::hosts::Hosts;
use super::args::overwrite::Overwrite;

const HELP: &str = "keys: Ctrl-] then q or . leaves, s shows the status, ? shows this, Ctrl-] types Ctrl-]";

/// Attach to a guest's console.
///
/// Shows the guest's output and sends your input, every byte exactly once. When the guest's host fails, it attaches to
/// the new one by itself. Without a terminal it works as a pipe: standard input goes to the guest, and the guest's
/// output to standard output and standard error. It ends when the guest ends, with the guest's exit code.
///
/// Ctrl-D ends a program's input, also at the end of piped text. In binary input, and with --send-eof, it is data.
#[derive(Clone, Debug, clap::Args)]
pub struct ConsoleArgs {
    #[command(flatten)]
    hosts: Hosts,
    /// Where output begins: `start` (everything that the host still has), `now`, or this many bytes before the end
    #[arg(long, value_name = "WHERE", default_value = "start", value_parser = start)]
    pub from: Start,
    /// Leave at the end of standard input. First waits until the guest's log contains all of the input, and until the
    /// output from before the first connection is shown
    #[arg(long)]
    pub eof_quit: bool,
    /// End the guest's input at the end of standard input, as `lockstep run` does. A guest that is no Linux program, or
    /// has a terminal, gets Ctrl-D
    #[arg(long, conflicts_with = "eof_quit")]
    send_eof: bool,
    /// Do not print messages about lost and found hosts
    #[arg(long, short)]
    pub quiet: bool,
    /// Also write the guest's output to this file
    #[arg(long, value_name = "FILE")]
    pub transcript: Option<PathBuf>,
    /// Write events to this file, as JSON lines with the monotonic clock in microseconds
    #[arg(long, value_name = "FILE")]
    pub events: Option<PathBuf>,
    /// Give up a host after this many milliseconds of silence. The other host is called after at most a third of that
    /// time
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = units::within(units::milliseconds, 50..=60_000, "ms"))]
    pub timeout: u64,
    /// Seconds to wait for the first connection to a host
    #[arg(long, value_name = "SECONDS", value_parser = units::seconds, default_value_t = 5)]
    pub wait: u64,
    /// Give up after this many seconds without a host that runs the machine [default: never]
    #[arg(long, value_name = "SECONDS", value_parser = units::seconds)]
    pub give_up: Option<u64>,
    #[command(flatten)]
    overwrite: Overwrite,
}

fn start(text: &str) -> Result<Start, String> {
    match text {
        "start" => Ok(Start::At(0)),
        "now" => Ok(Start::Tail(0)),
        bytes => bytes.parse().map(Start::Tail).map_err(|_| "write `start`, `now` or a number of bytes".to_owned()),
    }
}

impl ConsoleArgs {
    fn options(&self, hosts: Consoles) -> Options {
        let silence = Duration::from_millis(self.timeout);
        let usual = Timing::default();
        Options {
            hosts,
            start: self.from,
            first_attach: Some(Duration::from_secs(self.wait)),
            reattach: self.give_up.map(Duration::from_secs),
            timing: Timing { silence, suspect: usual.suspect.min(silence / 3), ..usual },
        }
    }
}

/// Runs `lockstep console`.
pub fn run(args: ConsoleArgs) -> anyhow::Result<ExitCode> {
    args.transcript.iter().chain(&args.events).try_for_each(|file| args.overwrite.check(file))?;
    let runtime = runtime()?;
    let result = runtime.block_on(async {
        let mut signals = Signals::catch()?;
        tokio::select! {
            biased;
            signal = signals.next() => Ok(process::status(signal)),
            result = attach(&args, false) => result,
        }
    });
    // A write to a blocked pipe may still be waiting in the background.
    runtime.0.shutdown_background();
    result
}

/// The same with a [local client](Client::local). The port at `address` serves only the status.
pub(super) async fn show_local(client: Client, address: String) -> anyhow::Result<()> {
    attached(&local_args(address.clone()), client, Some(address)).await.map(drop)
}

fn local_args(address: String) -> ConsoleArgs {
    ConsoleArgs {
        hosts: Hosts::at(address),
        from: Start::At(0),
        eof_quit: false,
        send_eof: true,
        quiet: false,
        transcript: None,
        events: None,
        timeout: 60_000,
        wait: 60,
        give_up: None,
        overwrite: Overwrite::default(),
    }
}

async fn attach(args: &ConsoleArgs, local: bool) -> anyhow::Result<ExitCode> {
    let target = args.hosts.find(Access::Control).await?;
    let options = args.options(target.follow().await?);
    let address = options.hosts.borrow().first().filter(|_| local).cloned();
    attached(args, Client::start(target.registered_name(), options)?, address).await
}

/// Shows output and sends input until the guest ends or the user leaves. With the address of a `local` machine, it also
/// ends when the host is lost.
async fn attached(args: &ConsoleArgs, mut client: Client, local: Option<String>) -> anyhow::Result<ExitCode> {
    let mut record = Record::create(args.transcript.as_deref(), args.events.as_deref())?;
    let terminal = RawMode::enter().context("cannot set up the terminal")?;
    let (order, mut orders) = mpsc::channel(16);
    let at_end = match (args.send_eof, args.eof_quit) {
        (true, _) => InputEnd::SendEof,
        (false, true) => InputEnd::Leave,
        (false, false) => InputEnd::Stay,
    };
    task::spawn(type_keys(client.keyboard(), terminal.is_some(), at_end, order));
    let mut screen = Screen::new(args.quiet, terminal.is_some());
    let mut typing = true;
    loop {
        if !client.has_event() {
            screen.flush().await?;
        }
        if !typing && at_end == InputEnd::Leave && screen.has_caught_up() {
            return screen.flush().await.map(|()| ExitCode::SUCCESS);
        }
        tokio::select! {
            // The user's commands come first, so that the user can leave however much the guest writes.
            biased;
            order = orders.recv(), if typing => match order {
                Some(Key::Status) => screen.status(local.as_deref()).await?,
                Some(Key::Help) => screen.print(HELP).await?,
                Some(Key::Quit) => return Ok(ExitCode::SUCCESS),
                Some(Key::Type(_)) => {}
                // Standard input has ended; the guest has not.
                None => {
                    typing = false;
                    if local.is_some() {
                        let end = "the guest to end: standard input has ended, but the guest still runs (Ctrl-C stops \
                             it)";
                        screen.wait_when_attached = Some(end.into());
                        screen.wait.set(screen.wait_when_attached.clone());
                    }
                }
            },
            event = client.next() => {
                let event = event.ok_or(ClientError::Closed)?;
                record.event(&event)?;
                match event.what {
                    What::Ended(ended) => {
                        screen.print(&ended.reason).await?;
                        return Ok(ExitCode::from(ended.code));
                    }
                    What::Failed(error) => return screen.flush().await.and(Err(error.into())),
                    What::Lost { .. } if local.is_some() => return screen.flush().await.map(|()| ExitCode::SUCCESS),
                    what => screen.show(what, client.stream()).await?,
                }
            }
            notice = screen.wait.notice() => screen.print(&notice).await?,
        }
    }
}

/// What to do at the end of standard input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InputEnd {
    /// Stay attached: the guest may write more output.
    Stay,
    /// Leave as soon as the guest's log contains all input.
    Leave,
    /// End the guest's input, or else send Ctrl-D, as at a terminal. A guest that ignores it continues to run.
    SendEof,
}

/// Reads standard input and sends it to the guest. It reads on a thread, because the reads block.
async fn type_keys(keyboard: Keyboard, escapes: bool, at_end: InputEnd, order: mpsc::Sender<Key>) {
    let (read, mut typed) = mpsc::channel::<Vec<u8>>(4);
    std::thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = std::io::stdin().read(&mut buffer) {
            if read.blocking_send(buffer[..length].to_vec()).is_err() {
                return;
            }
        }
    });
    let mut escape = Escape::default();
    let mut end_key = match (escapes, at_end) {
        (true, _) => EndKey::Typed,
        (false, InputEnd::Stay | InputEnd::Leave) => EndKey::AfterText,
        (false, InputEnd::SendEof) => EndKey::Never,
    };
    let (mut in_line, mut has_ended) = (false, false);
    while let Some(bytes) = typed.recv().await {
        in_line = !matches!(bytes.last(), Some(b'\n' | b'\r'));
        for key in if escapes { escape.keys(&bytes) } else { vec![Key::Type(bytes)] } {
            let sent = match key {
                Key::Type(_) if has_ended => true,
                Key::Type(bytes) => {
                    let sent = send_input(&keyboard, &bytes, end_key.find(&bytes)).await;
                    sent.map(|ends| has_ended = ends).is_ok()
                }
                key => order.send(key).await.is_ok(),
            };
            if !sent {
                return;
            }
        }
    }
    match at_end {
        InputEnd::Stay => {}
        // If the client is gone, its last event ends the command.
        InputEnd::Leave if has_ended => drop(keyboard.end_sent().await),
        InputEnd::Leave => drop(keyboard.safe().await),
        // That a Linux program runs on without input needs no notice, so `order` stays open.
        InputEnd::SendEof if keyboard.end().await.unwrap_or(true) => order.closed().await,
        InputEnd::SendEof => {
            // Ctrl-D means the end of input only at the start of a line.
            let keys: &[u8] = if in_line { b"\n\x04" } else { b"\x04" };
            let _ = keyboard.send(keys).await;
        }
    }
}

/// Sends input that may have the end key at a position. Returns whether that has ended the guest's input. A guest that
/// has a terminal, or is no Linux program, gets the key itself.
async fn send_input(keyboard: &Keyboard, bytes: &[u8], end_key: Option<usize>) -> Result<bool, ClientError> {
    let (before, rest) = bytes.split_at(end_key.unwrap_or(bytes.len()));
    keyboard.send(before).await?;
    if end_key.is_some() && keyboard.end().await? {
        return Ok(true);
    }
    keyboard.send(rest).await.map(|()| false)
}

/// The user's screen: the guest's output, and lockstep's own messages.
struct Screen {
    quiet: bool,
    /// Whether the escape key works.
    keys: bool,
    stdout: tokio::io::Stdout,
    stderr: tokio::io::Stderr,
    /// Output that is not written yet, because more is waiting: each write is a round trip to another thread.
    gathered: (Stream, Vec<u8>),
    /// Position after the newest output shown.
    shown: u64,
    /// Position after the newest output that existed at the first attachment.
    end: Option<u64>,
    /// Address, host and generation of the current or last attachment.
    place: Option<(String, String, u64)>,
    wait: Wait,
    /// What to report as waited for while a host is attached; usually nothing.
    wait_when_attached: Option<String>,
    /// Whether the cursor is at the start of a line, as far as known.
    at_line_start: bool,
}

impl Screen {
    fn new(quiet: bool, keys: bool) -> Self {
        Screen {
            quiet,
            keys,
            stdout: tokio::io::stdout(),
            stderr: tokio::io::stderr(),
            gathered: Default::default(),
            shown: 0,
            end: None,
            place: None,
            wait: Wait::default(),
            wait_when_attached: None,
            at_line_start: true,
        }
    }

    /// Writes the gathered output.
    async fn flush(&mut self) -> anyhow::Result<()> {
        match &self.gathered {
            (_, bytes) if bytes.is_empty() => {}
            (Stream::Output, bytes) => write(&mut self.stdout, bytes).await.map_err(output::failed)?,
            // Like a program's own, a standard error that fails ends nothing.
            (Stream::Error, bytes) => drop(write(&mut self.stderr, bytes).await),
        }
        self.gathered.1.clear();
        Ok(())
    }

    async fn show(&mut self, what: What, stream: Stream) -> anyhow::Result<()> {
        const GATHERED_MAX: usize = 256 << 10;
        match what {
            What::Output { position, bytes } => {
                if stream != self.gathered.0 || self.gathered.1.len() >= GATHERED_MAX {
                    self.flush().await?;
                }
                self.gathered.0 = stream;
                self.gathered.1.extend_from_slice(&bytes);
                self.shown = position + bytes.len() as u64;
                self.at_line_start = bytes.last() == Some(&b'\n');
                Ok(())
            }
            What::Attached { address, vm, host, generation, position, end, away } => {
                self.shown = position;
                self.end.get_or_insert(end);
                self.wait.set(self.wait_when_attached.clone());
                let text = match (&self.place, away) {
                    (Some((_, before, old)), Some(away)) if (before, *old) == (&host, generation) => {
                        format!("connected to host {host} again after {} ms", away.as_millis())
                    }
                    (Some(_), Some(away)) => {
                        format!("moved to host {host}, generation {generation}, {} ms", away.as_millis())
                    }
                    _ => {
                        let help = if self.keys { "; Ctrl-] ? for help" } else { "" };
                        match generation {
                            // It belongs to no pair.
                            0 => format!("attached to {vm}{help}"),
                            _ => format!("attached to {vm} on host {host}, generation {generation}{help}"),
                        }
                    }
                };
                self.place = Some((address, host, generation));
                self.print(&text).await
            }
            What::Gap { from, to } => {
                self.shown = to;
                self.print(&format!("output from {from} to {to} is no longer available")).await
            }
            What::Lost { address, reason } => self.wait_for_machine(&address, &reason),
            What::Unusable { address, error } => self.wait_for_machine(&address, &error),
            What::Waiting { address, role } => {
                self.wait_for_machine(&address, &format_args!("the host is {role} and does not run the machine (yet)"))
            }
            What::Ended(_) | What::Failed(_) => Ok(()),
        }
    }

    /// Whether all output is shown that existed at the first attachment.
    fn has_caught_up(&self) -> bool {
        self.end.is_some_and(|end| self.shown >= end)
    }

    fn wait_for_machine(&mut self, address: &str, trouble: &dyn std::fmt::Display) -> anyhow::Result<()> {
        self.wait.set(Some(format!("the machine; {address}: {trouble}")));
        Ok(())
    }

    async fn status(&mut self, local: Option<&str>) -> anyhow::Result<()> {
        let text = match local.or(self.place.as_ref().map(|(address, ..)| address.as_str())) {
            None => "not attached yet".to_owned(),
            Some(address) => match request::status(address, Duration::from_secs(1)).await {
                Ok(status) => status.line(),
                Err(error) => error.to_string(),
            },
        };
        self.print(&text).await
    }

    async fn print(&mut self, text: &str) -> anyhow::Result<()> {
        self.flush().await?;
        if !self.quiet {
            let start = if self.at_line_start { "" } else { "\r\n" };
            let line = format!("{start}[lockstep: {text}]\r\n");
            // An error on standard error does not matter.
            let _ = write(&mut self.stderr, line.as_bytes()).await;
            self.at_line_start = true;
        }
        Ok(())
    }
}

/// Without the flush, the last bytes could be lost.
async fn write(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

/// The files that are written during a run.
struct Record {
    transcript: Option<File>,
    events: Option<File>,
    /// The same moment on two clocks: that of events, and the monotonic clock that other processes share.
    zero: std::time::Instant,
    zero_us: u64,
}

impl Record {
    fn create(transcript: Option<&Path>, events: Option<&Path>) -> anyhow::Result<Self> {
        let create = |path: Option<&Path>| {
            path.map(|path| File::create(path).with_context(|| format!("cannot write {}", path.display()))).transpose()
        };
        let zero = Instant::now().into_std();
        let zero_us = Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC)?).as_micros() as u64;
        Ok(Record { transcript: create(transcript)?, events: create(events)?, zero, zero_us })
    }

    fn event(&mut self, event: &Event) -> anyhow::Result<()> {
        if let (Some(file), What::Output { bytes, .. }) = (&mut self.transcript, &event.what) {
            file.write_all(bytes).context("cannot write the transcript")?;
        }
        let Some(file) = &mut self.events else { return Ok(()) };
        let mut line = match &event.what {
            What::Attached { address, vm, host, generation, position, away, .. } => json!({
                "event": "attached", "address": address, "vm": vm, "host": host, "generation": generation,
                "position": position, "away_us": away.map(|away| away.as_micros() as u64),
            }),
            What::Lost { address, reason } => {
                json!({ "event": "lost", "address": address, "reason": reason.to_string() })
            }
            What::Waiting { address, role } => json!({ "event": "waiting", "address": address, "role": role }),
            What::Unusable { address, error } => {
                json!({ "event": "unusable", "address": address, "reason": error.to_string() })
            }
            What::Output { position, bytes } => {
                json!({ "event": "output", "position": position, "length": bytes.len() })
            }
            What::Gap { from, to } => json!({ "event": "gap", "from": from, "to": to }),
            What::Ended(ended) => json!({ "event": "ended", "reason": ended.reason, "code": ended.code }),
            What::Failed(error) => json!({ "event": "failed", "reason": error.to_string() }),
        };
        line["us"] = json!(self.zero_us + event.at.saturating_duration_since(self.zero).as_micros() as u64);
        writeln!(file, "{line}").context("cannot write the events")
    }
}
