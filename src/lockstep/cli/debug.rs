//! `lockstep debug`: starts gdb on a recording, at its crash.

use std::ffi::OsString;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};

use anyhow::Context;
use lockstep_hypervisor::debug::server::{self, Server};
use lockstep_hypervisor::debug::session::Choice;
use lockstep_machine::machine::interface::Halt;
use lockstep_machine::machine::root_image;
use lockstep_os::confinement::allow_all_calls;
use nix::sys::signal::{SIGINT, SIGQUIT, SaFlags, SigAction, SigHandler, SigSet, sigaction};

use super::args::recording::RecordingArgs;

/// How often lockstep looks whether gdb has ended without connecting, in milliseconds.
const POLL_MS: u16 = 20;

/// Start gdb on a recording, at the instruction that crashed.
///
/// gdb reads the program and its libraries from the recording's root image, and can run forwards and backwards. Without
/// a crash, it gets the guest's first process: at the end of the recording if it still runs there, and otherwise at its
/// beginning. The exit status is gdb's.
#[derive(Clone, Debug, clap::Args)]
pub struct DebugArgs {
    /// A recording, or the name of a VM that has saved one (`--keep-last`)
    #[arg(value_name = "FILE|VM")]
    pub file: PathBuf,
    #[command(flatten)]
    recordings: RecordingArgs,
    /// Debug the process with this number or name, instead of the last one that crashed
    #[arg(long, value_name = "PROCESS")]
    pub process: Option<String>,
    /// Only list the processes of the recording
    #[arg(long, conflicts_with_all = ["process", "start", "gdb", "arguments"])]
    pub processes: bool,
    /// Stand at the beginning of the process, or of the recording
    #[arg(long)]
    pub start: bool,
    /// The root image of the recorded Linux program. Not needed if this host has used the image before
    #[arg(long, value_name = "IMAGE")]
    pub root: Option<PathBuf>,
    /// The program to start as gdb
    #[arg(long, value_name = "PROGRAM", default_value = "gdb")]
    pub gdb: OsString,
    /// More arguments for gdb, such as `-batch -ex backtrace`
    #[arg(last = true, value_name = "GDB_ARGUMENTS")]
    pub arguments: Vec<OsString>,
}

/// `lockstep debug`.
pub fn run(mut args: DebugArgs) -> anyhow::Result<ExitCode> {
    if args.recordings.list {
        super::print(&args.recordings.table(&args.file)?)?;
        return Ok(ExitCode::SUCCESS);
    }
    args.root.as_deref().map(root_image::open).transpose()?;
    let recording = args.recordings.open(&args.file)?;
    if let Some(file) = &args.recordings.save {
        return recording.save(file).map(|()| ExitCode::SUCCESS);
    }
    args.file.clone_from(&recording.path);
    // The debugger makes its machine on the vCPU's thread.
    allow_all_calls();
    match if args.processes { list(&args.file) } else { debug(&args) } {
        Err(error) if matches!(error.downcast_ref(), Some(Halt::Diverged(_))) => {
            note!("{error}");
            Ok(ExitCode::from(super::DIVERGED))
        }
        result => result,
    }
}

fn list(file: &Path) -> anyhow::Result<ExitCode> {
    let line = |number: &dyn std::fmt::Display, name: &str, fate: &str| format!("{number:<8} {name:<16} {fate}\n");
    let lines: String = server::processes(file)?.iter().map(|it| line(&it.number(), it.name(), &it.fate())).collect();
    super::print(&(line(&"PROCESS", "PROGRAM", "FATE") + &lines))?;
    Ok(ExitCode::SUCCESS)
}

fn debug(args: &DebugArgs) -> anyhow::Result<ExitCode> {
    let cannot_start = || format!("cannot start `{}`: install gdb, or name it with --gdb", args.gdb.display());
    // Before the replay, which may take long.
    let mut version = Command::new(&args.gdb);
    version.arg("--version").stdin(Stdio::null()).stdout(Stdio::null()).status().with_context(cannot_start)?;
    let choice = Choice::Process { named: args.process.clone(), at_start: args.start };
    let server = Server::open(&args.file, choice, &Default::default())?;

    // Only this user can reach the socket. Its path becomes part of a command, so it does not come from TMPDIR.
    let directory =
        tempfile::Builder::new().prefix("lockstep-gdb").permissions(Permissions::from_mode(0o700)).tempdir_in("/tmp");
    let directory = directory.context("cannot create a directory in /tmp")?;
    let socket = directory.path().join("socket");
    let listener = UnixListener::bind(&socket).context("cannot listen for gdb")?;
    leave_keys_to_gdb()?;
    let mut gdb = Command::new(&args.gdb);
    // The guest's files may have scripts for gdb, and gdb must wait for answers as long as a busy host needs.
    gdb.args(["-q", "-iex", "set auto-load off", "-iex", "set sysroot target:", "-iex", "set remotetimeout 600"]);
    // Without the filter, gdb names each file that it reads, and advises against reading them this way.
    let connect = format!("pipe target remote {} | grep -v ' from remote target'", socket.display());
    gdb.args(["-ex", &connect]).args(&args.arguments);
    let mut gdb = gdb.spawn().with_context(cannot_start)?;
    let connection = accept(&listener, &mut gdb);
    drop((listener, directory));
    let served = connection.and_then(|it| it.map(|connection| server.attend(connection.into(), false)).transpose());
    if served.is_err() {
        note!("the replay cannot go on: quit gdb to see why");
    }
    let status = gdb.wait().context("cannot wait for gdb")?;
    served?;
    Ok(ExitCode::from(
        status.code().or(status.signal().map(|signal| 128 + signal)).map_or(super::FAILED, |it| it as u8),
    ))
}

/// Waits for gdb's connection. `None`: gdb has ended without one.
fn accept(listener: &UnixListener, gdb: &mut Child) -> anyhow::Result<Option<UnixStream>> {
    while !server::is_readable(listener, POLL_MS.into()) {
        if gdb.try_wait().context("cannot wait for gdb")?.is_some() {
            return Ok(None);
        }
    }
    Ok(Some(listener.accept().context("cannot accept gdb's connection")?.0))
}

/// The terminal sends the signals of Ctrl-C and Ctrl-\ to both processes. gdb would inherit ignored signals, but no
/// handler.
fn leave_keys_to_gdb() -> anyhow::Result<()> {
    extern "C" fn do_nothing(_: i32) {}
    let action = SigAction::new(SigHandler::Handler(do_nothing), SaFlags::SA_RESTART, SigSet::empty());
    for signal in [SIGINT, SIGQUIT] {
        // SAFETY: the handler does nothing.
        unsafe { sigaction(signal, &action) }.context("cannot catch signals")?;
    }
    Ok(())
}
