//! `/proc`: information about processes and the kernel, generated when a file is opened.

use alloc::format;
use alloc::rc::Rc;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::any::Any;

use crate::arch::cpu;
use crate::clock;
use crate::errno::{Answer, EINVAL, ENOENT, ENOTDIR};
use crate::fs::files::{File, OpenLink};
use crate::fs::{Attributes, Entry, Node, Space, mode, volume};
use crate::memory::frames::{self, PAGE};
use crate::memory::user;
use crate::net::names;
use crate::process::{self, Process};

/// Number of this file system.
const SYSTEM: u64 = 3;

/// The kinds of files in `/proc`.
#[derive(Clone)]
enum Place {
    /// A directory with fixed names.
    Directory(&'static str),
    /// A process's directory.
    Process(Rc<Process>),
    /// The open files of a process.
    OpenFiles(Rc<Process>),
    /// A file with this text.
    Text(&'static str),
    /// A file in a process's directory.
    Of(Rc<Process>, &'static str),
    /// A symbolic link.
    Link(Vec<u8>),
}

/// A file in `/proc`.
pub struct ProcNode(Place);

impl ProcNode {
    /// The process, if this is a process's directory.
    pub fn process(&self) -> Option<Rc<Process>> {
        if let Place::Process(process) = &self.0 { Some(process.clone()) } else { None }
    }
}

/// The root directory.
pub fn new() -> Rc<dyn Node> {
    Rc::new(ProcNode(Place::Directory("")))
}

/// All files that do not belong to a process. Those with an empty text get it from [`text`].
const FILES: &[(&str, &str)] = &[
    ("cpuinfo", ""),
    ("filesystems", "nodev\ttmpfs\nnodev\tproc\n\text4\n\terofs\n"),
    ("loadavg", ""),
    ("meminfo", ""),
    ("mounts", ""),
    ("stat", ""),
    ("uptime", ""),
    ("version", "Linux version 5.15.0-lockstep\n"),
    ("sys/fs/file-max", "1048576\n"),
    ("sys/fs/nr_open", "1048576\n"),
    ("sys/kernel/cap_last_cap", "40\n"),
    ("sys/kernel/hostname", ""),
    ("sys/kernel/osrelease", "5.15.0-lockstep\n"),
    ("sys/kernel/ostype", "Linux\n"),
    ("sys/kernel/pid_max", "4194304\n"),
    ("sys/kernel/random/boot_id", "00000000-0000-4000-8000-000000000001\n"),
    ("sys/kernel/threads-max", "65536\n"),
    ("sys/net/core/somaxconn", "4096\n"),
    ("sys/vm/max_map_count", "65530\n"),
    ("sys/vm/overcommit_memory", "1\n"),
];

const OF_PROCESS: &[&str] = &[
    "auxv",
    "cmdline",
    "comm",
    "cwd",
    "environ",
    "exe",
    "fd",
    "maps",
    "mountinfo",
    "mounts",
    "root",
    "stat",
    "statm",
    "status",
];

/// The next name in a path after `directory`, and whether more names follow.
fn next_name<'a>(path: &'a str, directory: &str) -> Option<(&'a str, bool)> {
    let rest = if directory.is_empty() { path } else { path.strip_prefix(directory)?.strip_prefix('/')? };
    Some(rest.split_once('/').map_or((rest, false), |(name, _)| (name, true)))
}

/// The contents of a file that changes.
fn text(path: &str) -> String {
    let (free, total) = frames::usage();
    let kib = |pages: u64| pages * PAGE / 1024;
    let seconds = clock::now_ns() as f64 / 1e9;
    match path {
        "cpuinfo" => cpu::get().describe(),
        "loadavg" => format!("0.00 0.00 0.00 1/{} 1\n", process::all().len()),
        "meminfo" => format!(
            "MemTotal:       {} kB\nMemFree:        {} kB\nMemAvailable:   {} kB\nBuffers:        0 kB\n\
             Cached:         0 kB\nSwapTotal:      0 kB\nSwapFree:       0 kB\n",
            kib(total),
            kib(free),
            kib(free)
        ),
        "stat" => format!("cpu  0 0 0 0 0 0 0 0 0 0\ncpu0 0 0 0 0 0 0 0 0 0 0\nbtime {}\n", clock::boot_s()),
        "mounts" => mounts(false),
        "sys/kernel/hostname" => format!("{}\n", user::text(&names::HOST.get())),
        "uptime" => format!("{seconds:.2} 0.00\n"),
        _ => String::new(),
    }
}

/// All file systems, one per line, in the format of `/proc/mounts`, or of `/proc/self/mountinfo` if `info`.
fn mounts(info: bool) -> String {
    let line = |number: u64, place: &str, kind: &str, read_only: bool| {
        let access = if read_only { "ro" } else { "rw" };
        if info {
            format!("{number} 1 0:{number} / {place} {access} - {kind} {kind} {access}\n")
        } else {
            format!("{kind} {place} {kind} {access} 0 0\n")
        }
    };
    let fixed = [(1, "/", "tmpfs"), (2, "/dev", "tmpfs"), (SYSTEM, "/proc", "proc")];
    let fixed = fixed.map(|(number, place, kind)| line(number, place, kind, false));
    let volumes = volume::mounts().into_iter().map(|(number, place, read_only)| {
        // Spaces separate the fields, so they are escaped in paths.
        line(number, &user::text(&place).replace(' ', "\\040"), "ext4", read_only)
    });
    fixed.into_iter().chain(volumes).collect()
}

fn of_process(process: &Process, file: &str) -> Vec<u8> {
    let program = process.program.borrow();
    let joined = |words: &[Vec<u8>]| words.iter().flat_map(|word| [word.as_slice(), b"\0"].concat()).collect();
    let name = user::text(&program.name);
    let parent = process.parent.borrow().upgrade().map_or(0, |parent| parent.id);
    let state = if process.status.get().is_some() { "Z (zombie)" } else { "S (sleeping)" };
    let (id, group, session, threads) =
        (process.id, process.group.get(), process.session.get(), process.threads.borrow().len());
    let (used, used_by_children) = process.usage.get();
    let areas = || {
        let memory = process.try_memory();
        let lines = memory.iter().flat_map(|memory| {
            let memory = memory.borrow();
            let line = |(start, area): (u64, &crate::memory::Area)| {
                let p = area.protection;
                let bit = |on, letter| if on { letter } else { '-' };
                format!(
                    "{start:012x}-{:012x} {}{}{}{} {:08x} 00:00 0 {}\n",
                    area.end,
                    bit(p.read, 'r'),
                    bit(p.write, 'w'),
                    bit(p.execute, 'x'),
                    if area.shared { 's' } else { 'p' },
                    area.file_offset(),
                    user::text(&area.name)
                )
            };
            memory.areas().map(line).collect::<Vec<String>>()
        });
        lines.collect::<String>()
    };
    let pages = || {
        let memory = process.try_memory();
        memory.map_or(0, |memory| memory.borrow().areas().map(|(start, area)| (area.end - start) / PAGE).sum::<u64>())
    };
    match file {
        "auxv" => program.auxiliary.clone(),
        "cmdline" => joined(&program.arguments),
        "comm" => format!("{name}\n").into_bytes(),
        "environ" => joined(&program.environment),
        "maps" => areas().into_bytes(),
        "mounts" => mounts(false).into_bytes(),
        "mountinfo" => mounts(true).into_bytes(),
        "stat" => format!(
            "{id} ({name}) {} {parent} {group} {session} 0 -1 0 0 0 0 0 {} 0 {} 0 20 0 {threads} 0 {} {} {} 0\n",
            &state[..1],
            used / 10_000_000,
            used_by_children / 10_000_000,
            process.started_ns / 10_000_000,
            pages() * PAGE,
            pages()
        )
        .into_bytes(),
        "statm" => format!("{0} {0} 0 0 0 {0} 0\n", pages()).into_bytes(),
        "status" => {
            let who = process.credentials.borrow();
            let [ignored, caught] = process.actions.borrow().borrow().sets();
            let threads_of_it = process.threads.borrow();
            let first = threads_of_it.first();
            let (own, blocked) = first.map_or((0, 0), |first| (first.pending.borrow().set(), first.blocked.get()));
            format!(
                "Name:\t{name}\nState:\t{state}\nTgid:\t{id}\nPid:\t{id}\nPPid:\t{parent}\nUid:\t{}\t{}\t{}\t{}\n\
                 Gid:\t{}\t{}\t{}\t{}\nVmSize:\t{} kB\nVmRSS:\t{} kB\nThreads:\t{threads}\n\
                 SigPnd:\t{own:016x}\nShdPnd:\t{:016x}\nSigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\n\
                 SigCgt:\t{caught:016x}\nCapInh:\t{:016x}\nCapPrm:\t{:016x}\nCapEff:\t{:016x}\n",
                who.real_user,
                who.user,
                who.saved_user,
                who.user,
                who.real_group,
                who.group,
                who.saved_group,
                who.group,
                pages() * 4,
                pages() * 4,
                process.pending.borrow().set(),
                who.capabilities.inheritable,
                who.capabilities.permitted,
                who.capabilities.effective,
            )
            .into_bytes()
        }
        _ => Vec::new(),
    }
}

impl Node for ProcNode {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn attributes(&self) -> Attributes {
        let (mode, number) = match &self.0 {
            Place::Directory(path) => (mode::DIRECTORY | 0o555, path.len() as u64 + 1),
            Place::Process(process) => (mode::DIRECTORY | 0o555, 1000 + u64::from(process.id)),
            Place::OpenFiles(process) => (mode::DIRECTORY | 0o500, 1_000_000 + u64::from(process.id)),
            Place::Text(_) | Place::Of(..) => (mode::REGULAR | 0o444, 2),
            Place::Link(_) => (mode::LINK | 0o777, 3),
        };
        Attributes { system: SYSTEM, number, mode, links: 1, ..Attributes::default() }
    }

    fn lookup(&self, name: &[u8]) -> Answer<Rc<dyn Node>> {
        let name = core::str::from_utf8(name).map_err(|_| ENOENT)?;
        let place = match &self.0 {
            Place::Directory("") if matches!(name, "self" | "thread-self") => {
                Place::Link(process::current().id.to_string().into_bytes())
            }
            Place::Directory("") if name.bytes().all(|byte| byte.is_ascii_digit()) => {
                Place::Process(process::find(name.parse().map_err(|_| ENOENT)?).map_err(|_| ENOENT)?)
            }
            Place::Directory(directory) => {
                let is_it = |path: &&str| next_name(path, directory).is_some_and(|(next, _)| next == name);
                let path = FILES.iter().map(|(path, _)| *path).find(is_it).ok_or(ENOENT)?;
                let end = path.len()
                    - next_name(path, directory).map_or(0, |_| {
                        let start = if directory.is_empty() { 0 } else { directory.len() + 1 };
                        path.len() - start - name.len()
                    });
                if end < path.len() { Place::Directory(&path[..end]) } else { Place::Text(path) }
            }
            Place::Process(process) => match OF_PROCESS.iter().find(|file| **file == name) {
                Some(&"fd") => Place::OpenFiles(process.clone()),
                Some(&"exe") => Place::Link(process.program.borrow().path.clone()),
                Some(&"cwd") => Place::Link(process.context.borrow().directory.borrow().path()),
                Some(&"root") => Place::Link(process.context.borrow().root.borrow().path()),
                Some(file) => Place::Of(process.clone(), file),
                None => return Err(ENOENT),
            },
            Place::OpenFiles(process) => {
                let wanted = name.parse::<u64>().map_err(|_| ENOENT)?;
                let files = process.files.borrow().all();
                let open = files.into_iter().find(|(descriptor, _)| *descriptor == wanted).ok_or(ENOENT)?;
                return Ok(Rc::new(OpenLink(open.1)));
            }
            _ => return Err(ENOTDIR),
        };
        Ok(Rc::new(ProcNode(place)))
    }

    fn entries(&self) -> Answer<Vec<Entry>> {
        let entry = |name: &str, kind| Entry { name: name.as_bytes().to_vec(), number: 1, kind };
        Ok(match &self.0 {
            Place::Directory(directory) => {
                let mut all: Vec<Entry> = Vec::new();
                for (path, _) in FILES {
                    if let Some((name, more)) = next_name(path, directory)
                        && all.last().is_none_or(|last| last.name != name.as_bytes())
                    {
                        all.push(entry(name, if more { mode::DIRECTORY } else { mode::REGULAR }));
                    }
                }
                if directory.is_empty() {
                    all.push(entry("self", mode::LINK));
                    all.extend(process::all().iter().map(|process| entry(&process.id.to_string(), mode::DIRECTORY)));
                }
                all
            }
            Place::Process(_) => OF_PROCESS
                .iter()
                .map(|file| {
                    let kind = match *file {
                        "fd" => mode::DIRECTORY,
                        "exe" | "cwd" | "root" => mode::LINK,
                        _ => mode::REGULAR,
                    };
                    entry(file, kind)
                })
                .collect(),
            Place::OpenFiles(process) => {
                let files = process.files.borrow().all();
                files.iter().map(|(descriptor, _)| entry(&descriptor.to_string(), mode::LINK)).collect()
            }
            _ => return Err(ENOTDIR),
        })
    }

    fn target(&self) -> Answer<Vec<u8>> {
        match &self.0 {
            Place::Link(target) => Ok(target.clone()),
            _ => Err(EINVAL),
        }
    }

    fn space(&self) -> Answer<Option<Space>> {
        let magic = 0x9fa0; // PROC_SUPER_MAGIC
        Ok(Some(Space { magic, block_bytes: PAGE, blocks: [0; 3], files: [0; 2] }))
    }

    fn open(&self, _flags: u32) -> Option<Answer<Rc<dyn File>>> {
        let bytes = match &self.0 {
            Place::Text(path) => match FILES.iter().find(|(file, _)| file == path) {
                Some((_, fixed)) if !fixed.is_empty() => fixed.as_bytes().to_vec(),
                _ => text(path).into_bytes(),
            },
            Place::Of(process, file) => of_process(process, file),
            _ => return None,
        };
        Some(Ok(Rc::new(Generated(bytes))))
    }
}

/// An open file whose contents were generated when it was opened.
struct Generated(Vec<u8>);

impl File for Generated {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, at: u64, to: &mut [u8]) -> Answer<usize> {
        let rest = self.0.get(at as usize..).unwrap_or_default();
        let length = rest.len().min(to.len());
        to[..length].copy_from_slice(&rest[..length]);
        Ok(length)
    }

    fn write(&self, _at: u64, from: &[u8]) -> Answer<usize> {
        // Accept and ignore settings, such as the OOM score.
        Ok(from.len())
    }

    fn size(&self) -> Option<u64> {
        Some(self.0.len() as u64)
    }
}
