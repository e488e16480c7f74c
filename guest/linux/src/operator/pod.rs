//! A machine whose containers are restarted and replaced while it runs. A kernel thread supervises each [`Member`].
//!
//! | setting | meaning |
//! | --- | --- |
//! | `arg=` | the program and its arguments |
//! | `restart=` | `always`, or how often it is started again after a failure |
//! | `memory=` | beyond so many MiB, its processes are killed first when the machine's memory runs out |
//! | `started=1` | it starts at the boot. Others wait for an [order](lockstep_abi::exec::pod) |
//! | `after=CONDITION:NAME` | at the boot, it waits until that one has `started`, is `healthy`, or has `completed` |
//! | `instance=` | its files outside of volumes last as long as this stays the same. Without it, they last for one run |
//! | `version=` | tells the host which settings and files it has |
//! | `sole=1` | it is the only one: it has the whole image and the console, and the machine ends when it stays down |

mod member;
mod supervisor;

use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::SIGKILL;
use lockstep_abi::exec::pod;
use lockstep_runtime::single::Single;

use self::member::Member;
use super::launch::Failure;
use super::{machine, processes, unsaved, usage};
use crate::container::settings::parse;
use crate::container::{Container, Definition, Settings, layer};
use crate::errno::{Answer, EINVAL};
use crate::fs;
use crate::fs::files::Open;
use crate::memory::{images, user};
use crate::process::Process;
use crate::sched::{self, WaitQueue};
use crate::tty::line;
use crate::{clock, net, signal};

struct Pod {
    members: RefCell<Vec<Rc<Member>>>,
    /// Woken when anything of a member changes.
    changed: WaitQueue,
    /// The standard streams of a sole member.
    console: [Option<Rc<Open>>; 3],
    /// Whether the power button was pressed.
    shuts_down: Cell<bool>,
    /// Whether the members are no longer those of the boot.
    is_replaced: Cell<bool>,
}

static POD: Single<Option<&'static Pod>> = Single::new(None);

fn pod() -> &'static Pod {
    POD.borrow_mut().expect("callers know that it exists")
}

/// Whether the kernel supervises the machine's containers.
pub(super) fn exists() -> bool {
    POD.borrow_mut().is_some()
}

fn members() -> Vec<Rc<Member>> {
    if exists() { pod().members.borrow().clone() } else { Vec::new() }
}

/// Takes the settings of each container, and the console's streams.
pub fn init(containers: Vec<Settings>, console: [Option<Rc<Open>>; 3]) {
    let member = |settings: Settings| {
        let is_wanted = settings.first("started").is_some();
        Member::new(Definition { settings, image: images::of_boot() }, is_wanted)
    };
    let (members, (shuts_down, is_replaced)) = (Vec::from_iter(containers.into_iter().map(member)), Default::default());
    let pod = Pod { members: members.into(), changed: WaitQueue::new(), console, shuts_down, is_replaced };
    *POD.borrow_mut() = Some(alloc::boxed::Box::leak(pod.into()));
}

/// Runs the containers until all have ended after [`shut_down`], or a sole one stays down. Until then the machine keeps
/// their states, even if none runs. Returns the machine's exit status.
pub fn run() -> u8 {
    layer::delete_others(&Vec::from_iter(members().iter().map(|member| member.name.clone())));
    members().into_iter().for_each(supervisor::spawn);
    let sole = members().into_iter().find(|member| member.is_sole());
    until(|| match &sole {
        Some(sole) => sole.is_at_rest(),
        None => pod().shuts_down.get() && members().iter().all(|member| !member.is_busy.get()),
    });
    sole.map_or(0, |sole| sole.status().exit_status)
}

/// Asks all containers to end, for good.
pub(super) fn shut_down() {
    pod().shuts_down.set(true);
    members().iter().for_each(|member| member.ask_to_end());
}

/// Ends the containers whose grace is over, so that their volumes and layers are of one moment.
fn kill_and_save() -> Answer<()> {
    shut_down();
    let running = Vec::from_iter(members().iter().filter_map(|member| member.container.borrow().clone()));
    running.iter().flat_map(|container| container.namespace.processes()).for_each(|process| process.end(SIGKILL));
    let synced = fs::volume::sync();
    running.into_iter().for_each(|container| container.mark_journals());
    synced.and(layer::save_all())
}

/// The first process of a container has ended with this exit status. Its sockets are still open.
pub fn first_process_ends(process: &Process, exit_status: u8) {
    let is_its = |member: &&Rc<Member>| {
        member.container.borrow().as_ref().is_some_and(|it| Rc::ptr_eq(&it.namespace, &process.namespace))
    };
    members().iter().find(is_its).into_iter().for_each(|member| member.program_ends(exit_status));
}

fn until(is_true: impl Fn() -> bool) {
    sched::wait_uninterrupted(&pod().changed, || is_true().then_some(()));
}

/// The same until a time at the latest. A client that leaves does not cut the time short.
fn until_time(deadline_ns: u64, is_true: impl Fn() -> bool) {
    let timer = sched::at(deadline_ns, sched::Timer::Call(Rc::new(|| pod().changed.wake())));
    until(|| is_true() || clock::now_ns() >= deadline_ns);
    sched::cancel(timer);
}

/// Shows the host the states of the members, and wakes whoever waits for one.
fn publish() {
    let mut text = String::from(if pod().is_replaced.get() { "replaced\n" } else { "" });
    text.extend(members().iter().map(|member| member.line_for_host()));
    line::show_containers(&text);
    pod().changed.wake();
}

fn refusal(text: String) -> Failure {
    Failure { status: 1, error: None, text }
}

/// The member with this name, or else the first.
fn member(name: Option<&[u8]>) -> Result<Rc<Member>, Failure> {
    let found = members().into_iter().find(|member| name.is_none_or(|name| member.name.as_bytes() == name));
    found.ok_or_else(|| refusal(format!("the VM has no service `{}`", user::text(name.unwrap_or_default()))))
}

/// The settings and the image of the container with this name, or of the first.
pub(super) fn definition(name: Option<&[u8]>) -> Result<Definition, Failure> {
    if name.is_none() && !exists() {
        return Ok(Definition { settings: machine().settings.clone(), image: images::of_boot() });
    }
    member(name).map(|member| member.definition())
}

/// Whether that container is about to run. A command waits for its layer and its program, but not for a lease or another
/// container.
pub(super) fn is_loading(name: Option<&[u8]>) -> bool {
    member(name).is_ok_and(|member| {
        let awaits_lease = net::awaits_lease() && member.container.borrow().is_some();
        member.phase() == pod::Phase::Starting && (member.is_sole() || member.is_busy.get()) && !awaits_lease
    })
}

/// That container, if it runs.
pub(super) fn running(name: Option<&[u8]>) -> Result<Rc<Container>, Failure> {
    if name.is_none() && !exists() {
        return Ok(machine());
    }
    let member = member(name)?;
    let runs = member.phase() == pod::Phase::Running || (member.is_sole() && net::awaits_lease());
    let container = member.container.borrow().clone().filter(|_| runs);
    container.ok_or_else(|| refusal(format!("`{}` does not run", member.name)))
}

/// Reads the arguments of [`pod::DEFINE`] that follow the grace period.
fn parse_definition(digest: &[u8], settings: &[u8]) -> Answer<Definition> {
    let digest = u128::from_str_radix(&user::text(digest), 16).map_err(|_| EINVAL)?;
    let settings = Settings::new(&user::text(settings));
    Ok(Definition { image: Some(images::attached(digest)?), settings })
}

fn define(definition: Definition, grace_ns: u64) -> Result<(), Failure> {
    let name = definition.settings.first("name").unwrap_or_default();
    definition.files().map_err(|error| Failure::to_start(error, "the image lacks the service".into()))?;
    let known = member(Some(&name));
    if known.is_err() && members().iter().any(|member| member.is_sole()) {
        return known.map(drop);
    }
    pod().is_replaced.set(true);
    match known {
        Ok(member) => member.redefine(definition, grace_ns),
        Err(_) => {
            let member = Member::new(definition, false);
            pod().members.borrow_mut().push(member.clone());
            supervisor::spawn(member);
        }
    }
    publish();
    Ok(())
}

fn remove(member: &Rc<Member>, grace_ns: u64) {
    pod().is_replaced.set(true);
    member.retire(grace_ns);
    pod().members.borrow_mut().retain(|other| !Rc::ptr_eq(other, member));
    publish();
}

/// Carries out an order, and returns its answer. Must be called from a process, because it waits.
pub(super) fn obey(order: &[u8], name: Option<&[u8]>, arguments: &[&[u8]]) -> Result<String, Failure> {
    match (&*user::text(order), arguments.first().copied().and_then(parse::<u64>), arguments.get(1..)) {
        (pod::LIST, ..) => {}
        (pod::SYNC, argument, _) => {
            let synced =
                if argument == Some(pod::LAST_SYNC) && exists() { kill_and_save() } else { fs::volume::sync() };
            synced.map_err(|error| Failure::to_start(error, "cannot write the volumes".into()))?
        }
        (pod::UNSAVED, ..) => return Ok(unsaved::list(&*running(name)?)),
        (pod::PROCESSES, ..) => return Ok(processes::list(&*running(name)?)),
        (pod::USAGE, ..) => return Ok(usage::measure(&*running(name)?)),
        (pod::VERSIONS, ..) => return Ok(members().iter().filter_map(|member| member.version_line()).collect()),
        (pod::START, ..) => member(name)?.start(),
        (pod::STOP, Some(grace_ns), _) => member(name)?.stop(grace_ns),
        (pod::RESTART, Some(grace_ns), _) => member(name)?.restart(grace_ns),
        (pod::DEFINE, Some(grace_ns), Some([digest, settings])) if exists() => {
            let unknown = |error| Failure::to_start(error, "cannot find the new image".into());
            define(parse_definition(digest, settings).map_err(unknown)?, grace_ns)?;
        }
        (pod::POLICY, _, Some([policy])) => _ = member(name)?.policy.replace(policy.to_vec()),
        (pod::REMOVE, Some(grace_ns), _) => member(name).iter().for_each(|member| remove(member, grace_ns)),
        (pod::SIGNAL, Some(number), _) if (1..=signal::LAST.into()).contains(&number) => {
            running(name)?.signal(number as u32)
        }
        _ => return Err(Failure::to_start(EINVAL, format!("cannot {}", user::text(order)))),
    }
    Ok(members().iter().map(|member| format!("{}\n", member.status())).collect())
}
