//! Starts a process that has no parent, with the user, environment and directory of its container.

use alloc::boxed::Box;
use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;

use linux_raw_sys::general::O_RDWR;

use crate::accounts;
use crate::arch::entry::Registers;
use crate::container::Container;
use crate::errno::{Answer, ENOENT, ENOMEM, ENOTDIR, Errno};
use crate::exec::load;
use crate::fs::files::Open;
use crate::fs::{Context, Dentry, TYPE, mode};
use crate::memory::{Memory, frames, user};
use crate::paths;
use crate::process::thread::Thread;
use crate::process::{self, Process, credentials, ids};
use crate::syscall::open::open_dentry;

/// About how much of the kernel's memory a new process takes, with the buffers of its session.
const PROCESS_BYTES: u64 = 1 << 20;

/// What the kernel could not do for a process.
pub(super) struct Failure {
    /// The process's exit status.
    pub status: u8,
    /// The cause, unless the text says all.
    pub error: Option<Errno>,
    /// What failed.
    pub text: String,
}

impl Failure {
    /// A program cannot be started. The status is the same as a shell's.
    pub fn to_start(error: Errno, text: String) -> Self {
        Failure { status: 126, error: Some(error), text }
    }
}

/// Starts a process as root, in a session of its own. Its thread runs `begin` in the kernel, which returns the
/// registers of a program, or else the process's exit status.
pub(super) fn spawn(
    container: &Container,
    begin: impl FnOnce() -> Result<Registers, u8> + 'static,
) -> Answer<Rc<Process>> {
    if !frames::has_room(PROCESS_BYTES) {
        return Err(ENOMEM);
    }
    let context = Context::at(&container.root);
    let process = Process::leader(ids::for_kernel()?, container.namespace.clone(), Memory::new(0)?, context);
    process.program.borrow_mut().name = b"lockstep".to_vec();
    let begin = || begin().inspect_err(|&status| process::current().end(u32::from(status) << 8)).ok();
    Thread::begin_in_kernel(&process, Box::new(begin));
    Ok(process)
}

/// The same for the first process of a new container, which is set up before `begin` learns how that went.
pub(super) fn spawn_first(
    container: &Rc<Container>,
    begin: impl FnOnce(Result<(), Failure>) -> Result<Registers, u8> + 'static,
) -> Answer<Rc<Process>> {
    let own = container.clone();
    let set_up = move || own.set_up().map_err(|error| Failure::to_start(error, "cannot set up the container".into()));
    spawn(container, move || begin(set_up())).inspect(|first| container.namespace.first.set(first.id))
}

/// Opens `/dev/null`.
pub(super) fn null() -> Answer<Rc<Open>> {
    open_dentry(paths::find(&paths::root(), b"/dev/null", true)?, O_RDWR)
}

/// Gives the running process its descriptors 0 to 2.
pub(super) fn connect(streams: [Rc<Open>; 3]) -> Answer<()> {
    let files = process::current().files.borrow().clone();
    streams.into_iter().try_for_each(|stream| files.add_from(0, stream, 0).map(drop))
}

/// A program, and how its start differs from its container's settings.
#[derive(Clone, Default)]
pub(super) struct Command {
    pub arguments: Vec<Vec<u8>>,
    pub variables: Vec<Vec<u8>>,
    pub user: Option<Vec<u8>>,
    pub directory: Option<Vec<u8>>,
}

impl Command {
    /// Loads the program into the running process. `open_streams` runs as its user.
    pub fn load(
        self,
        container: &Container,
        open_streams: impl FnOnce() -> Answer<[Rc<Open>; 3]>,
    ) -> Result<Registers, Failure> {
        let (settings, process) = (&container.settings, process::current());
        let failed = |what: &str, name: &[u8], error| Failure::to_start(error, format!("{what} {}", user::text(name)));
        let name_of = |variable: &[u8]| variable.split(|&byte| byte == b'=').next().map(<[u8]>::to_vec);
        let mut environment = Vec::from_iter(settings.all("env"));
        if self.user.is_some() {
            // That is only the home of a first program without a user.
            environment.retain(|variable| variable != b"HOME=/root");
        }
        for variable in self.variables {
            environment.retain(|known| name_of(known) != name_of(&variable));
            environment.push(variable);
        }
        // As with Docker, root enters the directory.
        let path = &self.directory.unwrap_or_else(|| container.directory());
        let directory = paths::find(&container.root, path, true);
        let directory = directory.and_then(|found| if found.is_directory() { Ok(found) } else { Err(ENOTDIR) });
        process.context.borrow().directory.replace(directory.map_err(|error| failed("cannot enter", path, error))?);
        let name = &self.user.or_else(|| settings.first("user")).unwrap_or_else(|| b"0".into());
        let unknown = |error| Failure { error: None, ..failed("the image has no user or group", name, error) };
        let account = accounts::find_account(&container.root, name).map_err(unknown)?;
        credentials::replace(account.credentials);
        if !environment.iter().any(|text| text.starts_with(b"HOME=")) {
            environment.push([&b"HOME="[..], if account.home.is_empty() { b"/" } else { &account.home }].concat());
        }
        open_streams().and_then(connect).map_err(|error| failed("cannot open", b"its standard streams", error))?;
        container.limit(&process).map_err(|error| failed("cannot set", b"its limits", error))?;
        let name = self.arguments.first().cloned().unwrap_or_default();
        let path = if name.contains(&b'/') { Ok(name.clone()) } else { search(&name, &environment) };
        path.and_then(|path| load::execute(&process, &path, self.arguments, environment)).map_err(|error| Failure {
            status: if error == ENOENT { 127 } else { 126 },
            ..failed("cannot run", &name, error)
        })
    }
}

/// Finds a program of this name in the directories of PATH.
pub fn search(name: &[u8], environment: &[Vec<u8>]) -> Answer<Vec<u8>> {
    const USUAL: &[u8] = b"/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
    let path = environment.iter().find_map(|text| text.strip_prefix(b"PATH=")).unwrap_or(USUAL);
    let from = paths::here();
    let candidates = path.split(|&byte| byte == b':').map(|directory| [directory, b"/", name].concat());
    let is_program = |file: &Dentry| {
        let mode = file.node.attributes().mode;
        mode & TYPE == mode::REGULAR && mode & 0o111 != 0
    };
    // As with `execvp`, anything else counts only for the error.
    let found = candidates.filter_map(|path| Some((paths::find(&from, &path, true).ok()?, path)));
    found.min_by_key(|(file, _)| !is_program(file)).map(|(_, path)| path).ok_or(ENOENT)
}

/// The exit status that a shell shows for this `wait` status.
pub fn exit_status(status: u32) -> u8 {
    if status & 0x7f == 0 { (status >> 8) as u8 } else { 128 + (status & 0x7f) as u8 }
}
