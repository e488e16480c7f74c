//! `lockstep cp`: copies files between this host and a VM, as a [tree](lockstep_abi::exec::tree).

mod old_guests;

use std::ffi::{OsStr, OsString};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::bail;
use lockstep_abi::exec::{PAYLOAD_MAX, field};
use lockstep_hypervisor::console::exec::client::Output;
use lockstep_hypervisor::output;
use lockstep_hypervisor::process::runtime;
use lockstep_machine::machine::interface::Stream;
use lockstep_tree::cp::stream::Keeps;
use lockstep_tree::cp::{archive, extract, pack};
use tokio::sync::mpsc;

use super::args::hosts::{Hosts, LookupArgs};
use super::exec::in_guest::{self, Container, Request, TimeoutArgs};

/// Copy files and directories between this host and a VM. Example: `lockstep cp db:/etc/hosts .`
///
/// The rules are those of `docker cp`, and the image needs no program for it. If DESTINATION is a directory, SOURCE goes
/// into it, and `SOURCE/.` stands for what is in SOURCE. Otherwise DESTINATION is created or replaced. Files keep their
/// permissions, times, hard links and extended attributes, and belong to root in the VM and to you here. `-` is a tar
/// archive on standard input or output.
#[derive(Clone, Debug, clap::Args)]
pub struct CpArgs {
    #[command(flatten)]
    copy: CopyArgs,
    #[command(flatten)]
    arbiter: LookupArgs,
}

/// What is copied, and how.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct CopyArgs {
    /// Keep the files' owners
    #[arg(short, long)]
    archive: bool,
    /// If SOURCE is a symbolic link, copy its target
    #[arg(short = 'L', long)]
    follow_link: bool,
    #[command(flatten)]
    timeout: TimeoutArgs,
    /// PATH, `-`, VM:PATH, or HOST:PORT:PATH with a console port. Begin a path of this host that has a colon with `./`
    pub source: OsString,
    /// The same. One of the two is in a VM
    destination: OsString,
}

/// Splits an argument into a VM, if it names one, and a path.
fn split(argument: &OsStr) -> (Option<String>, &[u8]) {
    let bytes = argument.as_bytes();
    let before_slash = &bytes[..bytes.iter().position(|&byte| byte == b'/').unwrap_or(bytes.len())];
    let mut colons = (0..before_slash.len()).filter(|&at| bytes[at] == b':');
    let follows_port = |&colon: &usize| {
        let mut parts = bytes[..colon].rsplit(|&byte| byte == b':');
        parts.next().is_some_and(|port| !port.is_empty() && port.iter().all(u8::is_ascii_digit))
            && parts.next().is_some()
    };
    match colons.clone().rfind(follows_port).or_else(|| colons.next()).filter(|_| !bytes.starts_with(b".")) {
        Some(colon) => (Some(String::from_utf8_lossy(&bytes[..colon]).into()), &bytes[colon + 1..]),
        None => (None, bytes),
    }
}

/// The name that a source has in a directory. Empty: the path stands for what is in a directory.
fn name_of(path: &[u8]) -> Vec<u8> {
    let last = path.rsplit(|&byte| byte == b'/').find(|part| !part.is_empty());
    last.filter(|name| !matches!(*name, b"." | b"..")).unwrap_or_default().to_vec()
}

/// Runs `lockstep cp`.
pub fn run(args: CpArgs) -> anyhow::Result<ExitCode> {
    args.copy.copy(&args.arbiter.hosts(&args.copy.in_guest()?.0)?, &Container::default())
}

impl CopyArgs {
    /// The name before the path in the guest, and that path if the copy goes there.
    pub fn in_guest(&self) -> anyhow::Result<(String, Option<&Path>)> {
        let ((from, source), (to, destination)) = (split(&self.source), split(&self.destination));
        anyhow::ensure!(!source.is_empty() && !destination.is_empty(), "a path is empty");
        match (from, to) {
            (Some(vm), None) => Ok((vm, None)),
            (None, Some(vm)) => Ok((vm, Some(Path::new(OsStr::from_bytes(destination))))),
            (Some(_), Some(_)) => bail!("cp does not copy from one VM to another: copy to this host first"),
            (None, None) => bail!("one of the two paths must be in a VM: VM:PATH"),
        }
    }

    /// Copies from or to the guest that [`in_guest`](Self::in_guest) has named.
    pub fn copy(&self, hosts: &Hosts, container: &Container) -> anyhow::Result<ExitCode> {
        let ((from, source), (_, destination)) = (split(&self.source), split(&self.destination));
        let (name, keeps_owners, follows) = (name_of(source), self.archive, self.follow_link);
        let here = |path: &[u8]| (path != b"-").then(|| PathBuf::from(OsStr::from_bytes(path)));
        let keeps = Keeps { owners: keeps_owners, extended: !runtime()?.block_on(old_guests::has_old_kernel(hosts)) };
        if !keeps.extended {
            note!(
                "until this guest boots with release 0.6, a copy drops hard links and extended attributes, and is not flushed"
            );
        }
        match from {
            Some(_) => {
                let fields = [(field::READ, source.to_vec()), (field::EXTENDED, Vec::new())]
                    .into_iter()
                    .chain(follows.then(|| (field::FOLLOW, Vec::new())));
                let (request, destination) =
                    (Request { fields: fields.chain(container.fields()).collect(), is_raw: false }, here(destination));
                in_guest::run(hosts, &self.timeout, request, move |_, output| {
                    let mut tree = FromGuest::new(output);
                    let copied = match destination {
                        Some(path) => extract::tree(&mut tree, name, &path, keeps_owners),
                        None => archive::from_tree(&mut tree, name, BufWriter::new(output::stdout())),
                    };
                    tree.finish(copied)
                })
            }
            None => {
                let fields = [(field::WRITE, destination.to_vec())].into_iter().chain(container.fields());
                let request = Request { fields: fields.collect(), is_raw: false };
                let source = here(source);
                in_guest::run(hosts, &self.timeout, request, move |input, output| {
                    let mut tree = BufWriter::with_capacity(PAYLOAD_MAX, input);
                    let copied = match source {
                        Some(path) => pack::tree(&path, name, follows, keeps, &mut tree),
                        None => archive::to_tree(io::stdin().lock(), keeps, &mut tree),
                    };
                    let copied = copied.and_then(|()| Ok(tree.flush()?));
                    // The guest says why it has taken no more. After an error here, it removes the file that it was writing.
                    let is_own = |error: &anyhow::Error| {
                        error.downcast_ref::<io::Error>().is_none_or(|error| error.kind() != io::ErrorKind::BrokenPipe)
                    };
                    drop(tree);
                    let of_guest = FromGuest::new(output).finish(Ok(()));
                    match copied {
                        Err(error) if is_own(&error) => Err(error),
                        _ => of_guest,
                    }
                })
            }
        }
    }
}

/// What the guest's side of a copy sends.
struct FromGuest {
    output: mpsc::Receiver<Output>,
    unread: io::Cursor<Vec<u8>>,
    failure: Option<String>,
    status: Option<u8>,
}

impl FromGuest {
    fn new(output: mpsc::Receiver<Output>) -> Self {
        FromGuest { output, unread: io::Cursor::default(), failure: None, status: None }
    }

    /// The result of the copy, if this side's is `own`.
    fn finish(mut self, own: anyhow::Result<()>) -> anyhow::Result<Option<u8>> {
        let has_more = own.is_ok() && self.read(&mut [0])? > 0;
        match (self.failure, self.status) {
            (Some(failure), _) => bail!("{failure}"),
            (None, Some(status @ 1..)) => bail!("the copy was killed in the guest (status {status})"),
            _ if has_more => bail!("the guest has sent more than it was asked for"),
            (None, status) => own.map(|()| status),
        }
    }
}

impl Read for FromGuest {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.unread.position() == self.unread.get_ref().len() as u64 {
            match self.output.blocking_recv() {
                Some(Output::Bytes(Stream::Error, text)) => {
                    note!("{}", String::from_utf8_lossy(&text).trim_end().escape_debug());
                }
                Some(Output::Bytes(_, bytes)) => self.unread = io::Cursor::new(bytes),
                Some(Output::Failed(text)) => self.failure = Some(text),
                Some(Output::Exit(status)) => {
                    self.status = Some(status);
                    return Ok(0);
                }
                None => return Ok(0),
            }
        }
        self.unread.read(to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_argument_names_a_vm_before_its_path() {
        for (argument, vm, path) in [
            ("db:/a:b", Some("db"), "/a:b"),
            ("db:a:b", Some("db"), "a:b"),
            ("7:a", Some("7"), "a"),
            ("[::1]:77,b:78:etc", Some("[::1]:77,b:78"), "etc"),
            ("./db:a", None, "./db:a"),
            ("/db:a", None, "/db:a"),
            ("-", None, "-"),
        ] {
            assert_eq!(split(argument.as_ref()), (vm.map(String::from), path.as_bytes()), "{argument}");
        }
    }
}
