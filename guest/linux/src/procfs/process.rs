//! The files in the directory of a process or thread.

use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;

use linux_raw_sys::general::{RLIMIT_RSS, RLIMIT_SIGPENDING};

use super::Content::{
    BytesOf, DescriptorStates, Descriptors, Fixed, Link, PlaceOf, SecretOf, SettingOf, TextOf, Threads,
};
use super::kernel::TICK_NS;
use super::{Subject, Table, memory, mounts};
use crate::device;
use crate::errno::{Answer, EINVAL};
use crate::memory::fallible;
use crate::memory::frames::PAGE;
use crate::process::limits::{INFINITE, Limit, charged};
use crate::process::namespace::shown;
use crate::process::usage::Used;
use crate::sched::{self, Task};
use crate::tty::terminal::{self, Terminal};

pub const FILES: Table = &[
    ("auxv", SecretOf(|of| Ok(of.process.program.borrow().auxiliary.clone()))),
    ("cgroup", Fixed("0::/\n")),
    ("cmdline", BytesOf(|of| joined(&of.process.program.borrow().arguments))),
    ("comm", SettingOf(|of| [name(of), b"\n".into()].concat(), set_name)),
    ("cwd", PlaceOf(|of| Some(of.process.context.borrow().directory.borrow().clone()))),
    ("environ", SecretOf(|of| joined(&of.process.program.borrow().environment))),
    ("exe", PlaceOf(|of| Some(of.process.program.borrow().file.as_ref()?.0.clone()))),
    ("fd", Descriptors),
    ("fdinfo", DescriptorStates),
    ("io", SecretOf(|of| Ok(io(of).into()))),
    ("limits", TextOf(limits)),
    ("mountinfo", BytesOf(mounts::mountinfo)),
    ("mounts", BytesOf(mounts::mounts)),
    ("mountstats", SecretOf(mounts::mountstats)),
    ("net", Link(|| "/proc/net".into())),
    ("root", PlaceOf(|of| Some(of.process.context.borrow().root.borrow().clone()))),
    ("personality", TextOf(|of| format!("{:08x}\n", of.process.personality.get()))),
    ("stat", BytesOf(|of| Ok(stat(of)))),
    ("status", BytesOf(|of| Ok(status(of)))),
    ("task", Threads),
];

fn joined(words: &[Vec<u8>]) -> Answer<Vec<u8>> {
    let mut all = fallible::with_capacity(words.iter().map(|word| word.len() + 1).sum())?;
    all.extend(words.iter().flat_map(|word| word.iter().chain(&[0])));
    Ok(all)
}

fn name(of: &Subject) -> Vec<u8> {
    of.task.and(of.thread()).map_or_else(|| of.process.program.borrow().name.clone(), |thread| thread.name())
}

fn set_name(of: &Subject, name: &str) -> Answer<()> {
    let thread = of.thread().filter(|_| of.process.id == crate::process::current().id).ok_or(EINVAL)?;
    thread.set_name(name.as_bytes());
    Ok(())
}

fn state(of: &Subject) -> &'static str {
    match of.thread() {
        None => "Z (zombie)",
        Some(_) if of.process.stopped.get() => "T (stopped)",
        Some(thread) if thread.waits().is_waiting_for_disk() => "D (disk sleep)",
        Some(thread) if thread.waits().is_waiting() => "S (sleeping)",
        Some(_) => "R (running)",
    }
}

/// The signals that are pending for the thread and for the process, blocked, ignored, and caught.
fn signals(of: &Subject) -> [u64; 5] {
    let [ignored, caught] = of.process.actions.borrow().borrow().sets();
    let (own, blocked) = of.thread().map_or((0, 0), |thread| (thread.pending.borrow().set(), thread.blocked.get()));
    [own, of.process.pending.borrow().set(), blocked, ignored, caught]
}

/// As on Linux, that of a process includes the children that it has waited for.
fn io(of: &Subject) -> String {
    sched::account();
    let Used { reads, read_bytes, writes, written_bytes, disk, .. } =
        of.task.and(of.thread()).map_or(of.process.usage.total(), |thread| thread.used.get());
    format!(
        "rchar: {read_bytes}\nwchar: {written_bytes}\nsyscr: {reads}\nsyscw: {writes}\nread_bytes: {}\nwrite_bytes: {}\n\
         cancelled_write_bytes: {}\n",
        disk.read, disk.dirtied, disk.cancelled
    )
}

fn stat(of: &Subject) -> Vec<u8> {
    sched::account();
    let process = &of.process;
    let (own, children) = (process.usage.own.get(), process.usage.children.get());
    let used = of.task.and(of.thread()).map_or(own, |thread| thread.used.get());
    let scheduling = of.thread().map(|thread| thread.scheduling.get()).unwrap_or_default();
    let priority = if scheduling.priority == 0 { 20 + scheduling.nice } else { -1 - scheduling.priority as i32 };
    let size = memory::size(process);
    let [pending, _, blocked, ignored, caught] = signals(of).map(|set| set & 0x7fff_ffff);
    let of_terminal = |terminal: Rc<Terminal>| (device::of_terminal(&terminal), terminal.foreground.get().into());
    let (terminal, foreground) = terminal::of_session(process.session.get()).map_or((0, -1i64), of_terminal);
    // The 52 fields of proc_pid_stat(5). Addresses are hidden.
    let rest = format!(
        ") {} {} {} {} {terminal} {foreground} 0 {} {} {} {} {} {} {} {} {priority} {} {} 0 {} {} {} {} 0 0 0 0 0 \
         {pending} {blocked} {ignored} {caught} 0 0 0 {} 0 {} {} 0 0 0 0 0 0 0 0 0 0 {}\n",
        &state(of)[..1],
        shown(process.parent_id()),
        shown(process.group.get()),
        shown(process.session.get()),
        used.faults,
        children.faults,
        used.major_faults,
        children.major_faults,
        used.user_ns / TICK_NS,
        used.system_ns / TICK_NS,
        children.user_ns / TICK_NS,
        children.system_ns / TICK_NS,
        scheduling.nice,
        process.threads.borrow().len().max(1),
        process.started_ns / TICK_NS,
        size.mapped * PAGE,
        size.resident,
        process.limits.soft(RLIMIT_RSS),
        process.exit_signal.get(),
        scheduling.priority,
        scheduling.policy,
        process.status.get().unwrap_or(0),
    );
    [format!("{} (", shown(of.id())).into(), name(of), rest.into()].concat()
}

fn status(of: &Subject) -> Vec<u8> {
    let process = &of.process;
    let who = of.thread().map_or_else(|| process.credentials.borrow().clone(), |t| t.credentials.borrow().clone());
    let ids = |[real, effective, saved, files]: [u32; 4]| format!("{real}\t{effective}\t{saved}\t{files}");
    let [own, shared, blocked, ignored, caught] = signals(of);
    let Used { waits, preemptions, .. } = of.thread().map_or(process.usage.own.get(), |thread| thread.used.get());
    let rest = format!(
        "\nUmask:\t{:04o}\nState:\t{}\nTgid:\t{}\nNgid:\t0\nPid:\t{}\nPPid:\t{}\nTracerPid:\t0\nUid:\t{}\n\
         Gid:\t{}\nFDSize:\t{}\nGroups:\t{}\n{}Threads:\t{}\nSigQ:\t{}/{}\n\
         SigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\n\
         SigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\nCapInh:\t{:016x}\n\
         CapPrm:\t{:016x}\nCapEff:\t{:016x}\nCapBnd:\t{:016x}\nCapAmb:\t{:016x}\nNoNewPrivs:\t{}\nSeccomp:\t{}\n\
         Cpus_allowed:\t1\nCpus_allowed_list:\t0\n\
         Mems_allowed:\t1\nMems_allowed_list:\t0\nvoluntary_ctxt_switches:\t{waits}\n\
         nonvoluntary_ctxt_switches:\t{preemptions}\n",
        process.context.borrow().umask.get(),
        state(of),
        shown(process.id),
        shown(of.id()),
        shown(process.parent_id()),
        ids([who.real_user, who.user, who.saved_user, who.fs_user]),
        ids([who.real_group, who.group, who.saved_group, who.fs_group]),
        process.files.borrow().size(),
        who.groups.iter().map(|group| format!("{group} ")).collect::<String>(),
        memory::status(process),
        process.threads.borrow().len().max(1),
        charged(who.real_user, RLIMIT_SIGPENDING),
        process.limits.soft(RLIMIT_SIGPENDING),
        who.capabilities.inheritable,
        who.capabilities.permitted,
        who.capabilities.effective,
        who.capabilities.bounding,
        who.capabilities.ambient,
        u8::from(who.no_new_privileges),
        who.confinement.mode(),
    );
    let name = name(of).into_iter().flat_map(|byte| match byte {
        b'\n' | b'\\' => byte.escape_ascii().collect(),
        _ => Vec::from([byte]),
    });
    "Name:\t".bytes().chain(name).chain(rest.bytes()).collect()
}

fn limits(of: &Subject) -> String {
    const NAMES: [(&str, &str); 16] = [
        ("cpu time", "seconds"),
        ("file size", "bytes"),
        ("data size", "bytes"),
        ("stack size", "bytes"),
        ("core file size", "bytes"),
        ("resident set", "bytes"),
        ("processes", "processes"),
        ("open files", "files"),
        ("locked memory", "bytes"),
        ("address space", "bytes"),
        ("file locks", "locks"),
        ("pending signals", "signals"),
        ("msgqueue size", "bytes"),
        ("nice priority", ""),
        ("realtime priority", ""),
        ("realtime timeout", "us"),
    ];
    let line = |name: &str, soft: &str, hard: &str, unit: &str| format!("{name:25} {soft:20} {hard:20} {unit:10}\n");
    let text = |limit: u64| if limit == INFINITE { "unlimited".into() } else { format!("{limit}") };
    let mut all = line("Limit", "Soft Limit", "Hard Limit", "Units");
    for ((name, unit), Limit { soft, hard }) in
        NAMES.into_iter().zip((0..).map_while(|at| of.process.limits.get(at).ok()))
    {
        all += &line(&format!("Max {name}"), &text(soft), &text(hard), unit);
    }
    all
}
