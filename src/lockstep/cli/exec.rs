//! `lockstep exec`: runs a command in a VM, beside its program.

pub(super) mod in_guest;

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use lockstep_abi::exec::pod::DETACH;
use lockstep_abi::exec::{PAYLOAD_MAX, field};
use lockstep_hypervisor::console::exec::client::{Input, Output};
use lockstep_hypervisor::output;
use lockstep_machine::machine::interface::Stream;
use tokio::sync::mpsc;

use self::in_guest::{Container, Request, TimeoutArgs};
use super::args::hosts::{Hosts, LookupArgs};

/// Run a command in a VM that runs a Linux program. Example: `lockstep exec -it db sh`.
///
/// It has the user, the environment and the working directory of the VM's program. It goes on across failovers, with
/// every byte of input and output exactly once. The exit status is the command's; 126 or 127 if it cannot be started,
/// and 137 if the VM ends first. When this client ends, the command gets SIGHUP.
#[derive(Clone, Debug, clap::Args)]
pub struct ExecArgs {
    /// Return when the command has started. It gets no input, and its output is dropped
    #[arg(long, short)]
    detach: bool,
    #[command(flatten)]
    options: CommandArgs,
    #[command(flatten)]
    arbiter: LookupArgs,
    /// Name of the VM, or the console ports of its hosts: HOST:PORT[,HOST:PORT]. Then the command and its arguments
    #[arg(value_names = ["VM|ADDR", "COMMAND"], required = true, num_args = 2.., trailing_var_arg = true)]
    words: Vec<OsString>,
}

/// How a command is run in a guest.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct CommandArgs {
    /// Pass standard input on to the command
    #[arg(short, long)]
    interactive: bool,
    /// Give the command a terminal, with the size of this one
    #[arg(short, long)]
    tty: bool,
    /// Run the command as this user of the image: a name or a number, optionally followed by `:GROUP`
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<OsString>,
    /// Set an environment variable; with NAME alone, use its value from here. May be given several times
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<OsString>,
    /// Start the command in this directory
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<OsString>,
    #[command(flatten)]
    timeout: TimeoutArgs,
    /// The one that is meant, in a VM with several.
    #[arg(skip)]
    pub container: Container,
}

/// Runs `lockstep exec`.
pub fn run(args: ExecArgs) -> anyhow::Result<ExitCode> {
    let mut words = args.words.into_iter();
    let hosts = args.arbiter.hosts(&words.next().unwrap_or_default().to_string_lossy())?;
    if args.detach { args.options.detach(&hosts, words) } else { args.options.run(&hosts, words) }
}

impl CommandArgs {
    /// The same with standard input, and with a terminal if `has_terminal`.
    #[cfg(feature = "cluster")]
    pub fn interactive(self, has_terminal: bool) -> Self {
        CommandArgs { interactive: true, tty: self.tty || has_terminal, ..self }
    }

    /// The request for the command with these words.
    fn fields(&self, words: impl Iterator<Item = OsString>) -> anyhow::Result<Vec<(u8, Vec<u8>)>> {
        let mut words = words.peekable();
        words.next_if(|word| word == "--");
        anyhow::ensure!(words.peek().is_some(), "name a command after the VM");
        let with_value = |variable: OsString| match variable.as_encoded_bytes().contains(&b'=') {
            true => Some(variable),
            false => std::env::var_os(&variable).map(|value| [variable, value].join("=".as_ref())),
        };
        let variables =
            self.tty.then(|| "TERM=xterm".into()).into_iter().chain(self.env.iter().cloned().filter_map(with_value));
        let fields = (words.map(|word| (field::ARGUMENT, word)))
            .chain(variables.map(|variable| (field::VARIABLE, variable)))
            .chain(self.user.clone().map(|user| (field::USER, user)))
            .chain(self.workdir.clone().map(|directory| (field::DIRECTORY, directory)))
            .chain(self.tty.then(|| (field::TERMINAL, OsString::new())));
        Ok(fields.map(|(letter, value)| (letter, value.into_vec())).chain(self.container.fields()).collect())
    }

    /// Starts the command with these words, and leaves it to itself.
    pub fn detach(self, hosts: &Hosts, words: impl Iterator<Item = OsString>) -> anyhow::Result<ExitCode> {
        let mut fields = self.fields(words)?;
        fields.push((field::ORDER, DETACH.into()));
        let failure = Arc::new(OnceLock::new());
        let noted = failure.clone();
        let status = in_guest::run(hosts, &self.timeout, Request { fields, is_raw: false }, move |_, mut output| {
            while let Some(next) = output.blocking_recv() {
                match next {
                    Output::Failed(text) => _ = noted.set(text),
                    Output::Exit(status) => return Ok(Some(status)),
                    Output::Bytes(..) => {}
                }
            }
            Ok(None)
        })?;
        match failure.get() {
            // A kernel of release 0.7 repeats the order.
            Some(text) if text.starts_with(&format!("cannot {DETACH}")) => {
                anyhow::bail!("--detach needs a newer kernel, which the VM gets at its next boot (lockstep versions)")
            }
            Some(text) => anyhow::bail!("{text}"),
            None => Ok(status),
        }
    }

    /// Runs the command with these words.
    pub fn run(self, hosts: &Hosts, words: impl Iterator<Item = OsString>) -> anyhow::Result<ExitCode> {
        let request = Request { fields: self.fields(words)?, is_raw: self.tty && self.interactive };
        in_guest::run(hosts, &self.timeout, request, move |input, output| {
            if self.interactive {
                std::thread::Builder::new().spawn(move || pass_input(input, self.tty))?;
            } else {
                drop(input);
            }
            show(output)
        })
    }
}

/// An error means that the command has ended, or ends its input.
fn pass_input(mut input: Input, is_terminal: bool) -> io::Result<()> {
    let (mut buffer, mut in_line) = (vec![0; PAYLOAD_MAX], false);
    while let length @ 1.. = io::stdin().read(&mut buffer)? {
        input.write_all(&buffer[..length])?;
        in_line = !matches!(buffer[length - 1], b'\n' | b'\r');
    }
    // A terminal's input ends with Ctrl-D at the start of a line.
    let keys: &[u8] = if in_line { b"\x04\x04" } else { b"\x04" };
    if is_terminal { input.write_all(keys) } else { Ok(()) }
}

fn show(mut output: mpsc::Receiver<Output>) -> anyhow::Result<Option<u8>> {
    let mut stdout = output::stdout();
    while let Some(next) = output.blocking_recv() {
        match next {
            Output::Bytes(Stream::Output, bytes) => stdout.write_all(&bytes).and_then(|()| stdout.flush())?,
            // Like a program's own, a standard error that fails ends nothing.
            Output::Bytes(Stream::Error, bytes) => drop(io::stderr().write_all(&bytes)),
            Output::Failed(text) => note!("{text}"),
            Output::Exit(status) => return Ok(Some(status)),
        }
    }
    Ok(None)
}
