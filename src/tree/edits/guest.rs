//! The client of a guest's kernel for [edits](lockstep_abi::edit). It follows the guest through failovers.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use lockstep_abi::edit::{File, ORDER, Outcome, Reply, Request, Rule, Verb};
use lockstep_abi::exec::{PAYLOAD_MAX, field, tree};
use lockstep_hypervisor::console::exec::client::{Input, Output, Process, Wishes};
use lockstep_machine::machine::interface::Stream;
use nix::libc;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::scan::{Entry, Scan};
use crate::cp::stream::write_contents;
use crate::walk;

/// How long the client and the guest wait for each other.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long a guest may take for its first answer. It may be paused.
const FIRST_ANSWER: Duration = Duration::from_secs(15);
/// So many requests are sent before their replies are read. The session's windows have room for the ones or the others.
const PIPELINE: usize = 32;

/// The error for a guest whose kernel is of release 0.8 or earlier.
#[derive(Debug)]
pub struct OldKernel;

impl std::fmt::Display for OldKernel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("it was booted by an earlier release, whose kernel takes no edits")
    }
}

impl std::error::Error for OldKernel {}

/// Where a guest has the files of a source.
#[derive(Clone, Copy)]
pub(super) struct Top<'a>(pub Rule, pub &'a str);

/// A file to send.
pub(super) struct Put<'a> {
    pub path: &'a Path,
    pub entry: Entry,
    /// With the owner and the permissions that the guest's is to have.
    pub file: File,
    pub expected: u128,
    pub is_in_place: bool,
    pub sets_permissions: bool,
}

/// A session with a guest. Its methods block, so they are not for a runtime's thread.
pub struct Guest {
    input: Input,
    output: mpsc::Receiver<Output>,
    received: VecDeque<u8>,
    /// Whether its files are still to be compared with the host's.
    pub(super) is_new: bool,
    _wish: watch::Sender<Wishes>,
}

fn request(verb: Verb, rule: Rule) -> Request {
    let (file, expected, is_in_place, sets_permissions, top_bytes, path_bytes) = Default::default();
    Request { verb, rule, file, expected, is_in_place, sets_permissions, top_bytes, path_bytes }
}

/// Passes on what it reads. An error ends the contents, and is not one of the session.
struct Checked(Option<fs::File>);

impl io::Read for Checked {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.0.as_mut().and_then(|file| file.read(to).ok());
        self.0.take_if(|_| read.is_none());
        Ok(read.unwrap_or(0))
    }
}

type Requests<'a> = BufWriter<&'a mut Input>;

fn send(to: &mut Requests<'_>, request: Request, top: &str, path: &Path) -> anyhow::Result<()> {
    let path = path.as_os_str().as_bytes();
    let request = Request { top_bytes: top.len().try_into()?, path_bytes: path.len().try_into()?, ..request };
    Ok(to.write_all(&[&request.to_bytes(), top.as_bytes(), path].concat())?)
}

/// Sends contents, and says whether they are still those of the scan.
fn send_contents(to: &mut Requests<'_>, path: &Path, entry: &Entry) -> io::Result<()> {
    let is_scanned = |found: fs::Metadata| *entry == Entry { version: entry.version, ..Entry::of(&found) };
    let is_valid = if entry.is(libc::S_IFREG) {
        let mut file = Checked(walk::open(path).ok());
        write_contents(&mut file, to)?;
        file.0.is_some_and(|file| file.metadata().is_ok_and(is_scanned))
    } else {
        write_contents(fs::read_link(path).unwrap_or_default().as_os_str().as_bytes(), to)?;
        entry.is(libc::S_IFDIR) || path.symlink_metadata().is_ok_and(is_scanned)
    };
    to.write_all(&[is_valid.into()])
}

impl Guest {
    /// Connects to the VM at these console ports. Requests for a service mean that in this `container`, or the only one.
    pub async fn open(vm: &str, hosts: watch::Receiver<Vec<String>>, container: Option<&str>) -> anyhow::Result<Self> {
        let mut fields = vec![(field::ORDER, ORDER.as_bytes())];
        fields.extend(container.map(|name| (field::CONTAINER, name.as_bytes())));
        let (_wish, wishes) = watch::channel(Wishes::default());
        let Process { input, output, mut is_open, task } = Process::start(Some(vm), hosts, fields, wishes, PATIENCE)?;
        match timeout(FIRST_ANSWER, is_open.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => task.await??,
            Err(_) => {
                task.abort();
                bail!("it may be paused");
            }
        }
        Ok(Guest { input, output, received: VecDeque::new(), is_new: true, _wish })
    }

    fn receive(&mut self, bytes: usize) -> anyhow::Result<Vec<u8>> {
        while self.received.len() < bytes {
            match self.output.blocking_recv() {
                Some(Output::Bytes(Stream::Output, more)) => self.received.extend(more),
                Some(Output::Bytes(..)) => {}
                // Those kernels say so of any order that they do not know.
                Some(Output::Failed(text)) if text.starts_with(&format!("cannot {ORDER}:")) => bail!(OldKernel),
                Some(Output::Failed(text)) => bail!("{text}"),
                Some(Output::Exit(_)) | None => bail!("the guest has hung up"),
            }
        }
        Ok(self.received.drain(..bytes).collect())
    }

    /// Lets `write` send a request for each item, and returns the replies with their names.
    fn ask<T>(
        &mut self,
        items: &[T],
        write: impl Fn(&mut Requests<'_>, &T) -> anyhow::Result<()>,
    ) -> anyhow::Result<Vec<(Reply, Vec<u8>)>> {
        let mut replies = Vec::new();
        for items in items.chunks(PIPELINE) {
            let mut to = BufWriter::with_capacity(PAYLOAD_MAX, &mut self.input);
            let sent = items.iter().try_for_each(|item| write(&mut to, item)).and_then(|()| Ok(to.flush()?));
            drop(to);
            // If the guest has ended the session, its output says why.
            match sent {
                Err(error) if !error.is::<io::Error>() => return Err(error),
                Ok(()) | Err(_) => {}
            }
            for _ in items {
                let reply = self.receive(Reply::BYTES)?.first_chunk().and_then(Reply::parse);
                let reply = reply.context("the guest's answer is not valid")?;
                replies.push((reply, self.receive(reply.names_bytes as usize)?));
            }
        }
        Ok(replies)
    }

    fn ask_about(&mut self, verb: Verb, top: Top<'_>, paths: &[&Path]) -> anyhow::Result<Vec<(Reply, Vec<u8>)>> {
        self.ask(paths, |to, path| send(to, request(verb, top.0), top.1, path))
    }

    /// Makes the earlier changes durable. Unless the rule is for a volume, it fails if the service has ended.
    pub(super) fn flush(&mut self, rule: Rule) -> anyhow::Result<()> {
        let replies = self.ask_about(Verb::Flush, Top(rule, ""), &[Path::new("")])?;
        replies.iter().find_map(|(reply, _)| error_of(reply.outcome)).map_or(Ok(()), |error| Err(anyhow!(error)))
    }

    /// The guest's files. `None`: one is covered by another mount, or cannot be read.
    pub(super) fn inspect(&mut self, top: Top<'_>, paths: &[&Path]) -> anyhow::Result<Vec<Option<File>>> {
        let replies = self.ask_about(Verb::Inspect, top, paths)?;
        Ok(replies.iter().map(|(reply, _)| (reply.outcome == Outcome::Done).then_some(reply.file)).collect())
    }

    /// The paths of the files in those of these paths that are directories.
    pub(super) fn list(&mut self, top: Top<'_>, paths: &[&Path]) -> anyhow::Result<Vec<PathBuf>> {
        let mut all = Vec::new();
        for (directory, (_, names)) in paths.iter().zip(self.ask_about(Verb::List, top, paths)?) {
            for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
                ensure!(tree::is_name(name), "the guest has a file named \"{}\"", name.escape_ascii());
                all.push(directory.join(OsStr::from_bytes(name)));
            }
        }
        Ok(all)
    }

    pub(super) fn remove(&mut self, top: Top<'_>, paths: &[&Path]) -> anyhow::Result<Vec<Outcome>> {
        Ok(self.ask_about(Verb::Remove, top, paths)?.iter().map(|(reply, _)| reply.outcome).collect())
    }

    pub(super) fn put(&mut self, top: Top<'_>, scan: &Scan, all: &[Put<'_>]) -> anyhow::Result<Vec<Outcome>> {
        let replies = self.ask(all, |to, &Put { path, entry, file, expected, is_in_place, sets_permissions }| {
            let request = Request { file, expected, is_in_place, sets_permissions, ..request(Verb::Put, top.0) };
            send(to, request, top.1, path)?;
            Ok(send_contents(to, &scan.locate(path), &entry)?)
        })?;
        Ok(replies.iter().map(|(reply, _)| reply.outcome).collect())
    }
}

/// The error of a request that has failed.
pub(super) fn error_of(outcome: Outcome) -> Option<io::Error> {
    if let Outcome::Failed(number) = outcome { Some(io::Error::from_raw_os_error(number as i32)) } else { None }
}
