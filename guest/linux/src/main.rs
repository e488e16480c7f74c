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
//! | `version` | names the release in the image |
//! | `vitals` | shows the host the kernel's progress and its free memory |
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
//! | `ram_files` | finds the largest files in memory |
//! | `pressure` | kills a process when memory is used up, and gives free memory back to the host |
//! | `trap` | exceptions of programs |
//! | `syscall` | the system calls: `table.rs` lists them, the other files implement them |
//! | `accounts` | the user of the first program, by name |
//! | `container` | the files, the names and the limits that a container engine would give a program |
//! | `operator` | what runs beside the first program: `lockstep exec`, `lockstep cp`, health checks, other containers |
//!
//! The command line has settings, then `--`, the program and its arguments. A machine whose containers the kernel
//! supervises has no program there. Instead, the settings of each follow the word `container`. `unlogged` says that preemptions cost
//! nothing, because the machine has no log.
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
mod ram_files;
mod random;
mod sched;
mod signal;
mod syscall;
mod trap;
mod tty;
mod version;
mod vitals;

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::convert::Infallible;

use linux_raw_sys::general::{O_RDWR, SIGKILL};
use lockstep_runtime::{Args, app, console, gate, report, time};

use crate::arch::entry;
use crate::container::settings::decode;
use crate::container::{Container, Settings};
use crate::errno::{Answer, ENOENT};
use crate::exec::load;
use crate::fs::files::Open;
use crate::fs::{Context, disk};
use crate::memory::{Memory, user};
use crate::operator::pod;
use crate::process::thread::Thread;
use crate::process::{Process, resume};
use crate::syscall::open::open_dentry;
use crate::tty::terminal;

app!(main);

core::arch::global_asm!(
    include_str!("arch/entry.s"),
    system_call = sym syscall::dispatch::system_call,
    cpuid = sym trap::cpuid,
    preempt = sym resume::preempt,
    trap = sym trap::trap,
    modifies_memory = sym trap::modifies_memory,
    emulation = sym trap::emulation,
    scratch_mark = const arch::entry::SCRATCH_MARK,
);

const DEVICES: sched::Devices = sched::Devices {
    poll: || {
        net::poll();
        disk::poll();
        tty::console::poll();
        operator::poll();
        pressure::watch();
        ram_files::poll();
        fs::named::poll();
        vitals::touch_watchdog();
        if time::power_button_pressed() {
            fs::volume::expect_the_end();
            operator::ask_to_end();
        }
    },
    before_run: |is_brief| {
        disk::before_run();
        net::before_run(is_brief);
    },
    sleep: |seen| {
        // If a disk request has completed meanwhile, no interrupt will report it: check again instead of sleeping.
        if !fs::group_commit::before_sleep() && !disk::before_sleep() {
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
    memory::kernel_map::init();
    sched::init(DEVICES);
    process::init(process_ends);
    signal::init(dump::write);
    net::init(&args);
    let streams = tty::console::init(&args);
    time::watch_power_button();
    let words = Vec::from_iter(args.line().split_ascii_whitespace());
    let mut parts = words.splitn(2, |word| *word == "--");
    let mut sections = parts.next().unwrap_or_default().split(|word| *word == "container");
    let settings = Settings::new(&sections.next().unwrap_or_default().join(" "));
    let containers = Vec::from_iter(sections.map(|words| Settings::new(&words.join(" "))));
    let arguments: Vec<Vec<u8>> = parts.flatten().copied().map(decode).collect();
    let (name, started) = match arguments.first().cloned() {
        Some(program) => (user::text(&program), start(settings, arguments, streams)),
        None if !containers.is_empty() => ("the containers".into(), start_pod(settings, containers, streams)),
        None => {
            report!("linux: no program to run");
            return NOT_STARTED;
        }
    };
    let Err(error) = started;
    fs::volume::unmount();
    report!("linux: cannot run {name}: {}", errno::name(error));
    if error == ENOENT { NOT_FOUND } else { NOT_STARTED }
}

/// Becomes the first process, and mounts the volumes.
fn boot(settings: Settings) -> Answer<(Rc<Container>, Rc<Thread>)> {
    if settings.first("unlogged").is_some() {
        memory::tripwires::ENABLED.store(0, core::sync::atomic::Ordering::Relaxed);
    }
    let container = Container::of_machine(settings)?;
    let process = Process::first(container.namespace.clone(), Memory::new(0)?, Context::at(&container.root));
    let thread = Thread::new(&process, process::FIRST, entry::Registers::start(0, 0), None);
    sched::begin(thread.clone());
    operator::init(container.clone());
    container.set_up().map(|()| (container, thread))
}

fn start(settings: Settings, arguments: Vec<Vec<u8>>, mut streams: [Option<Rc<Open>>; 3]) -> Answer<Infallible> {
    let (container, thread) = boot(settings.clone())?;
    if net::awaits_lease() {
        operator::serve();
        while net::await_lease().is_err() {
            // There is no handler yet, so the signal has its default action.
            resume::leave(&mut entry::Registers::start(0, 0));
        }
    }
    let (root, process, mut environment) = (&container.root, &thread.process, Vec::from_iter(settings.all("env")));
    let console = open_dentry(paths::find(root, b"/dev/console", true)?, O_RDWR)?;
    if settings.first("stdin").is_some() {
        streams[0] = Some(open_dentry(paths::find(root, b"/dev/null", true)?, O_RDWR)?);
    }
    for stream in streams {
        process.files.borrow().add_from(0, stream.unwrap_or_else(|| console.clone()), 0)?;
    }
    container.limit(process)?;
    if let Some(user) = settings.first("user") {
        let account = accounts::find_account(root, &user)
            .inspect_err(|_| report!("linux: no user or group {} in the image", user::text(&user)))?;
        process::credentials::replace(account.credentials);
        if !environment.iter().any(|text| text.starts_with(b"HOME=")) {
            let home = if account.home.is_empty() { b"/" } else { account.home.as_slice() };
            environment.push([b"HOME=", home].concat());
        }
    }
    let directory = paths::find(root, &container.directory(), true)?;
    *process.context.borrow().directory.borrow_mut() = directory;
    let name = &arguments[0];
    let program = if name.contains(&b'/') { name.clone() } else { operator::search(name, &environment)? };
    let mut registers = load::execute(process, &program, arguments, environment)?;
    operator::begin();
    resume::leave(&mut registers);
    thread.restart(registers)
}

/// The first process of a machine with supervised containers stays in the kernel, and only waits for their ends.
fn start_pod(settings: Settings, containers: Vec<Settings>, streams: [Option<Rc<Open>>; 3]) -> Answer<Infallible> {
    pod::init(containers, streams);
    boot(settings)?;
    operator::begin();
    end(u32::from(pod::run()) << 8)
}

/// What the end of a process means for the machine, its container and terminals.
fn process_ends(process: &Process, status: u32) {
    if process.id == process::FIRST {
        end(status);
    }
    if process.is_first() {
        pod::first_process_ends(process, operator::exit_status(status));
        process.namespace.processes().iter().for_each(|other| other.end(SIGKILL));
    }
    if process.id == process.session.get() {
        terminal::session_ends(process.id);
    }
}

/// Ends the machine after its first process has ended with this `wait` status.
fn end(status: u32) -> ! {
    fs::volume::unmount();
    // It reports a failure itself.
    let _ = container::layer::save_all();
    console::flush();
    net::shut_down();
    gate::exit(operator::exit_status(status))
}
