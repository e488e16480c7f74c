//! Runs unmodified Linux programs in a lockstep guest. The programs run at ring 3, and so does this kernel: the virtual
//! machine isolates the program, so the kernel needs no protection from it. A system call costs as much as a function
//! call.
//!
//! A subsystem uses only those above it in this table. The one exception is that `process` uses `signal`: an ending
//! process sends signals, and signals stop and end processes. Where a subsystem must call a later one, it declares a
//! trait or takes a function, and this file connects the two.
//!
//! | subsystem | job |
//! | --- | --- |
//! | `errno` | error numbers |
//! | `arch` | the processor: entries into the kernel, registers, kernel stacks |
//! | `clock` | the time that programs see |
//! | `random` | random bytes |
//! | `memory` | frames, page tables, address spaces, the page cache, access to a program's memory |
//! | `sched` | the scheduler, wait queues and timers |
//! | `fs` | file systems, the disk, open files and their locks |
//! | `process` | processes and threads, with their descriptors, credentials and futexes |
//! | `signal` | sending and delivering signals |
//! | `paths` | resolves paths and checks permissions for the running process |
//! | `dump` | core dumps |
//! | `ipc` | pipes, message queues, semaphores and shared memory |
//! | `tty` | the console and pseudo terminals |
//! | `net` | sockets and the network |
//! | `device` | character devices |
//! | `procfs` | `/proc` and `/sys` |
//! | `event` | `epoll`, `poll`, `select`, and the files that report events |
//! | `exec` | loads and rewrites programs; the vDSO |
//! | `inquiry` | answers a debugger on the host |
//! | `pressure` | kills a process when memory is used up, and gives free memory back to the host |
//! | `trap` | exceptions of programs |
//! | `syscall` | the system calls: `table.rs` lists them, the other files implement them |
//! | `accounts` | the user of the first program, by name |
//! | `operator` | what runs beside the first program: `lockstep exec`, `lockstep cp` and the health check |
//! | `container` | read-only files, missing directories, the host name and the stop signal of the first program |
//!
//! The command line has settings, then `--`, the program and its arguments. In each argument, `%` and two hexadecimal
//! digits stand for a byte.
#![no_std]
#![no_main]

extern crate alloc;

mod accounts;
mod arch;
mod clock;
mod container;
mod device;
mod dump;
mod errno;
mod event;
mod exec;
mod fs;
mod inquiry;
mod ipc;
mod memory;
mod net;
mod operator;
mod paths;
mod pressure;
mod process;
mod procfs;
mod random;
mod sched;
mod signal;
mod syscall;
mod trap;
mod tty;

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::O_RDWR;
use lockstep_runtime::{Args, app, console, gate, report, time};

use crate::arch::entry;
use crate::container::Container;
use crate::errno::{Answer, EINVAL, ENODEV, ENOENT, ENOTDIR};
use crate::exec::load;
use crate::fs::files::Open;
use crate::fs::image::Image;
use crate::fs::{Context, Dentry, New, disk, mode};
use crate::memory::{Memory, frames, user};
use crate::net::names;
use crate::operator::Defaults;
use crate::process::descriptors::Files;
use crate::process::{Process, resume, thread};
use crate::syscall::open::open_dentry;
use crate::tty::pty;
use crate::tty::terminal;

app!(main);

core::arch::global_asm!(
    include_str!("arch/entry.s"),
    system_call = sym syscall::dispatch::system_call,
    cpuid = sym trap::cpuid,
    preempt = sym resume::preempt,
    trap = sym trap::trap,
);

const DEVICES: sched::Devices = sched::Devices {
    poll: || {
        net::poll();
        disk::poll();
        tty::console::poll();
        operator::poll();
        pressure::watch();
        if time::power_button_pressed() {
            process::ask_to_end();
        }
    },
    before_run: |is_brief| {
        disk::before_run();
        net::before_run(is_brief);
    },
    sleep: |seen| {
        // If a disk request has completed meanwhile, no interrupt will report it: check again instead of sleeping.
        if !disk::before_sleep() {
            net::sleep(seen);
        }
    },
};

/// Exit status of a machine whose program cannot be started: the same as a shell's.
const NOT_FOUND: u8 = 127;
const NOT_STARTED: u8 = 126;

fn main(args: Args) -> u8 {
    entry::init();
    pressure::init();
    sched::init(DEVICES);
    process::init(process_ends);
    signal::init(dump::write);
    net::init(&args);
    let streams = tty::console::init(&args);
    time::watch_power_button();
    let mut words = args.line().split_ascii_whitespace().skip_while(|word| *word != "--").skip(1).map(decode);
    let settings = |name: &'static str| {
        let all = args.line().split_ascii_whitespace().take_while(|word| *word != "--");
        all.filter_map(move |word| word.strip_prefix(name)?.strip_prefix('=')).map(decode)
    };
    let environment: Vec<Vec<u8>> = settings("env").collect();
    operator::configure(settings("health").collect(), args.setting("health_times"));
    let volumes = settings("volume").collect();
    let directory = settings("workdir").next().unwrap_or_else(|| b"/".to_vec());
    let Some(program) = words.next() else {
        report!("linux: no program to run");
        return NOT_STARTED;
    };
    let mut arguments = alloc::vec![program.clone()];
    arguments.extend(words);
    let user = settings("user").next();
    match start(program.clone(), arguments, environment, &directory, volumes, user, streams, Container::new(settings)) {
        Ok(never) => match never {},
        Err(error) => {
            fs::volume::unmount();
            report!("linux: cannot run {}: {}", user::text(&program), errno::name(error));
            if error == ENOENT { NOT_FOUND } else { NOT_STARTED }
        }
    }
}

/// Decodes an argument of the command line: `%20` is a space.
fn decode(word: &str) -> Vec<u8> {
    if word == "%" {
        return Vec::new(); // an empty argument
    }
    let mut bytes = word.bytes();
    let mut decoded = Vec::with_capacity(word.len());
    while let Some(byte) = bytes.next() {
        let digit = |byte: Option<u8>| (byte? as char).to_digit(16);
        match byte {
            b'%' => decoded.push((digit(bytes.next()).unwrap_or(0) << 4 | digit(bytes.next()).unwrap_or(0)) as u8),
            _ => decoded.push(byte),
        }
    }
    decoded
}

/// Returns the file of this name. Creates it if it does not exist.
fn make(parent: &Rc<Dentry>, name: &[u8], kind: u32, device: u64) -> Answer<Rc<Dentry>> {
    if let Ok(known) = parent.child(name) {
        return Ok(known);
    }
    let new = New { mode: kind, user: 0, group: 0, device, target: Vec::new() };
    parent.node.create(name, new)?;
    parent.child(name)
}

/// Mounts the file systems on the machine's disk. `volumes`, in their order on the disk: sectors, a colon, a directory.
/// A named volume has `rw` or `ro` in place of the sectors. Must be called from a thread, because it waits for the disk.
fn mount_volumes(root: &Rc<Dentry>, volumes: &[Vec<u8>], others: &mut container::Mounts) -> Answer<()> {
    if volumes.is_empty() {
        return Ok(());
    }
    let disk = disk::find().ok_or(ENODEV)?;
    let context =
        Context { root: RefCell::new(root.clone()), directory: RefCell::new(root.clone()), umask: Cell::new(0) };
    let (mut first, mut named) = (0, Vec::new());
    for (slot, volume) in (0..).zip(volumes) {
        let colon = volume.iter().position(|&byte| byte == b':').ok_or(EINVAL)?;
        match (core::str::from_utf8(&volume[..colon]).map_err(|_| EINVAL)?, &volume[colon + 1..]) {
            (access @ ("rw" | "ro"), directory) => named.push((directory, slot, access == "ro")),
            (sectors, directory) => {
                let sectors = sectors.parse().map_err(|_| EINVAL)?;
                let place = mount_point(root, directory)?;
                let covered = place.node.attributes();
                fs::volume::mount(disk.part(first, sectors), &place, false)?.inherit_owner_if_new(&covered)?;
                first += sectors;
            }
        }
    }
    // A volume must not cover one that is below it.
    named.sort_unstable();
    for &(directory, slot, read_only) in &named {
        others.mount_before(root, Some(directory))?;
        let mounted = mount_point(root, directory).and_then(|place| fs::named::mount(&disk, slot, &place, read_only));
        mounted.inspect_err(|_| report!("linux: no volume at {}", user::text(directory)))?;
    }
    if !named.is_empty() {
        thread::Thread::kernel(context.clone(), fs::named::watch);
    }
    thread::Thread::kernel(context, fs::volume::write_back_regularly);
    Ok(())
}

/// The directory at this path. Follows symbolic links, and creates what does not exist.
fn mount_point(root: &Rc<Dentry>, path: &[u8]) -> Answer<Rc<Dentry>> {
    let mut place = root.clone();
    for name in path.split(|&byte| byte == b'/').filter(|name| !name.is_empty()) {
        make(&place, name, mode::DIRECTORY | 0o755, 0)?;
        place = paths::find(&place, name, true)?;
    }
    if place.is_directory() { Ok(place) } else { Err(ENOTDIR) }
}

/// Builds the file tree: the root image with a writable layer in memory, and the devices.
fn mount() -> Answer<Rc<Dentry>> {
    let image = frames::root_image().map(|(start, bytes)| Image::new(start, bytes));
    let root = Dentry::root(fs::memory::new(fs::system::ROOT, image, 0o755));
    let directory = mode::DIRECTORY | 0o755;
    for (name, kind) in [(&b"tmp"[..], mode::DIRECTORY | 0o1777), (b"proc", directory), (b"dev", directory)] {
        make(&root, name, kind, 0)?;
    }
    root.child(b"proc")?.mount(procfs::proc());
    make(&root, b"sys", directory, 0)?.mount(procfs::sys());
    root.child(b"sys")?.child(b"fs")?.child(b"cgroup")?.mount(procfs::cgroup());
    let devices = root.child(b"dev")?;
    devices.mount(fs::memory::new(fs::system::DEVICES, None, 0o755));
    let devices = root.child(b"dev")?;
    for (name, major, minor) in [
        (&b"null"[..], 1, 3),
        (b"zero", 1, 5),
        (b"full", 1, 7),
        (b"random", 1, 8),
        (b"urandom", 1, 9),
        (b"tty", 5, 0),
        (b"console", 5, 1),
        (b"ptmx", 5, 2),
    ] {
        make(&devices, name, mode::CHARACTER | 0o666, major << 8 | minor)?;
    }
    make(&devices, b"shm", mode::DIRECTORY | 0o1777, 0)?;
    pty::init(make(&devices, b"pts", directory, 0)?);
    for (name, target) in [
        (&b"fd"[..], &b"/proc/self/fd"[..]),
        (b"stdin", b"/proc/self/fd/0"),
        (b"stdout", b"/proc/self/fd/1"),
        (b"stderr", b"/proc/self/fd/2"),
    ] {
        devices
            .node
            .create(name, New { mode: mode::LINK | 0o777, user: 0, group: 0, device: 0, target: target.to_vec() })?;
    }
    Ok(root)
}

#[allow(clippy::too_many_arguments, reason = "each is a part of the command line")]
fn start(
    program: Vec<u8>,
    arguments: Vec<Vec<u8>>,
    mut environment: Vec<Vec<u8>>,
    directory: &[u8],
    volumes: Vec<Vec<u8>>,
    user: Option<Vec<u8>>,
    streams: [Option<Rc<Open>>; 3],
    container: Container,
) -> Answer<core::convert::Infallible> {
    let root = mount()?;
    let context =
        Context { root: RefCell::new(root.clone()), directory: RefCell::new(root.clone()), umask: Cell::new(0o022) };
    let process = Process::first(Memory::new(0)?, Files::default(), context);
    let thread = thread::Thread::new(&process, process::FIRST, entry::Registers::start(0, 0), None);
    sched::begin(thread.clone());
    let mut mounts = container.protect_files(&root)?;
    mount_volumes(&root, &volumes, &mut mounts)?;
    mounts.mount_before(&root, None)?;
    let console = open_dentry(paths::find(&root, b"/dev/console", true)?, O_RDWR)?;
    for stream in streams {
        process.files.borrow().add_from(0, stream.unwrap_or_else(|| console.clone()), 0)?;
    }
    // The machine gets the host name of the distribution, because `/etc/hosts` has it.
    if let Some([name, ..]) = accounts::table(&root, b"/etc/hostname")?.first().map(Vec::as_slice) {
        names::HOST.set(name.trim_ascii());
    }
    container.set_up(&root);
    net::set_up(&root)?;
    let defaults = Defaults {
        root: root.clone(),
        user: user.clone(),
        environment: environment.clone(),
        directory: directory.into(),
    };
    if let Some(user) = user {
        let account = accounts::find_account(&root, &user)
            .inspect_err(|_| report!("linux: no user or group {} in the image", user::text(&user)))?;
        process::credentials::replace(account.credentials);
        if !environment.iter().any(|text| text.starts_with(b"HOME=")) {
            let home = if account.home.is_empty() { b"/" } else { account.home.as_slice() };
            environment.push([b"HOME=", home].concat());
        }
    }
    let directory = paths::find(&root, directory, true)?;
    *process.context.borrow().directory.borrow_mut() = directory;
    let program = if program.contains(&b'/') { program } else { operator::search(&program, &environment)? };
    let mut registers = load::execute(&process, &program, arguments, environment)?;
    operator::begin(defaults);
    resume::leave(&mut registers);
    thread.restart(registers)
}

/// What the end of a process means for the machine and for terminals.
fn process_ends(process: &Process, status: u32) {
    if process.id == process::FIRST {
        end(status);
    }
    if process.id == process.session.get() {
        terminal::session_ends(process.id);
    }
}

/// Ends the machine after its first process has ended with this `wait` status.
fn end(status: u32) -> ! {
    fs::volume::unmount();
    console::flush();
    net::shut_down();
    gate::exit(operator::exit_status(status))
}
