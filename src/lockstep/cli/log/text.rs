//! `--text`: shows the guest's output. The log contains only checksums of it, so the guest is replayed.

use std::io::{self, Write};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context;
use lockstep_hypervisor::execution::Backends;
use lockstep_hypervisor::execution::file_log::Watch;
use lockstep_hypervisor::host::replay::{Listener, open, replay_from};
use lockstep_machine::log::entry::Entry;

use super::entries::Printer;
use super::{LogArgs, begin};
use crate::cli::replay::until_signal;

/// Prints each entry as soon as its output is known.
struct TextPrinter<W: Write> {
    printer: Printer<W>,
    /// The newest entry that the guest has reached, and its output.
    entry: Option<(u64, Entry, Option<Vec<u8>>)>,
    failed: Option<io::Error>,
    watch: Arc<Watch>,
}

impl<W: Write> TextPrinter<W> {
    fn took(&mut self, number: u64, entry: &Entry) {
        self.print();
        self.entry = Some((number, entry.clone(), None));
    }

    fn output(&mut self, number: u64, bytes: &[u8]) {
        if let Some((_, _, output)) = self.entry.as_mut().filter(|(entry, ..)| *entry == number) {
            *output = Some(bytes.to_vec());
        }
    }

    fn print(&mut self) {
        let Some((number, entry, output)) = self.entry.take().filter(|_| self.failed.is_none()) else { return };
        self.failed = self.printer.entry(number, &entry, output.as_deref()).err();
        if self.failed.is_some() || self.printer.is_done() {
            self.watch.abandon.store(true, SeqCst);
        }
    }
}

/// Shows the entries of a log with the guest's output.
pub fn show(args: &LogArgs, mut out: impl Write + Send + 'static) -> anyhow::Result<()> {
    // Starts at the nearest snapshot, if there is one.
    let log = open(&args.file, (args.choice.from > 0).then_some(args.choice.from))?;
    begin(args, &log, &mut out)?;
    let printer = Printer::new(out, args.choice.clone(), log.boot());
    let watch = until_signal()?;
    let text_printer = Arc::new(Mutex::new(TextPrinter { printer, entry: None, failed: None, watch: watch.clone() }));
    let (took, output) = (text_printer.clone(), text_printer.clone());
    let took = move |number, entry: &Entry| took.lock().unwrap_or_else(PoisonError::into_inner).took(number, entry);
    let output =
        move |number, bytes: &[u8]| output.lock().unwrap_or_else(PoisonError::into_inner).output(number, bytes);
    let behind = Backends::console(Arc::new(Listener(output)));
    let replayed = replay_from(log, behind, |source| source.with_listener(took), watch, |_| ());
    let mut text_printer = text_printer.lock().unwrap_or_else(PoisonError::into_inner);
    text_printer.print();
    if let Some(error) = text_printer.failed.take() {
        return Err(error.into());
    }
    text_printer.printer.finish()?;
    if !text_printer.printer.is_done() {
        replayed.context("cannot replay the guest to get its output (without --text, no replay is needed)")?;
    }
    Ok(())
}
