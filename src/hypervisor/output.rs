//! Prints the output of commands: results to standard output, messages about the program to standard error. Unlike
//! `println!`, it does not panic when a pipe is closed, a disk is full or a terminal has gone.

use std::fmt;
use std::io::{self, IsTerminal, Write};

/// Prints a message about the program itself as one line on standard error: `note!("waiting for {host}")`.
#[macro_export]
macro_rules! note {
    ($($argument:tt)*) => { $crate::output::print_note(format_args!($($argument)*)) };
}

pub mod messages;
pub mod wait;

/// Implements `note!`. Errors are ignored, because there is no other place to report them.
pub fn print_note(text: fmt::Arguments<'_>) {
    // Messages quote foreign text, such as the names of files in an image.
    let lines: Vec<String> = text.to_string().split('\n').map(visible).collect();
    // Write all at once, because other processes may write to the same terminal.
    let _ = messages::Messages.write_all(format!("lockstep: {}\n", lines.join("\n")).as_bytes());
}

/// A foreign text with its control characters escaped, so that it stays on its line and a terminal does not obey it.
pub fn visible(text: &str) -> String {
    let shown = |letter: char| if letter.is_control() { letter.escape_debug().to_string() } else { letter.into() };
    text.chars().map(shown).collect()
}

/// Writes lines of the guest's kernel to standard error.
pub(crate) fn print_guest_report(text: &str) {
    // The terminal may be in raw mode while a user types into the guest. Then a line feed alone does not return to the
    // start of the line.
    let end = if io::stderr().is_terminal() { "\r\n" } else { "\n" };
    // Replace control characters, because the guest controls parts of the text, such as names of programs.
    let text = text.replace(|letter: char| letter.is_control() && letter != '\n', "\u{fffd}");
    let lines: String = text.lines().flat_map(|line| [line, end]).collect();
    let _ = messages::Messages.write_all(lines.as_bytes());
}

/// An error of standard output.
#[derive(Debug, thiserror::Error)]
#[error("cannot write to standard output")]
struct OutputError(#[source] io::Error);

/// Marks an error as one of standard output. So it is not attributed to an input file, and a closed pipe (`| head`) can
/// be recognized.
pub fn failed(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), OutputError(error))
}

/// Whether a command ended because its output pipe was closed. That is a normal end.
pub fn is_closed(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    causes.any(|error| {
        error.kind() == io::ErrorKind::BrokenPipe && error.get_ref().is_some_and(|inner| inner.is::<OutputError>())
    })
}

/// Standard output, with its errors marked by [`failed`].
#[derive(Debug)]
pub struct Stdout(io::Stdout);

/// Standard output.
pub fn stdout() -> Stdout {
    Stdout(io::stdout())
}

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map_err(failed)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush().map_err(failed)
    }
}

/// Prints a result.
pub fn print(text: &str) -> io::Result<()> {
    let mut out = stdout();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Whether a stream supports escape codes: it is a terminal, and `NO_COLOR` is not set (<https://no-color.org>).
pub fn has_colours(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// A bar for so many bytes. It is shown if standard error is a terminal.
pub fn progress_bar(bytes: u64) -> indicatif::ProgressBar {
    let style = indicatif::ProgressStyle::with_template("[{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {eta}");
    indicatif::ProgressBar::new(bytes).with_style(style.expect("the template is valid").progress_chars("=> "))
}
