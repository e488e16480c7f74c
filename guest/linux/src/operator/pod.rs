//! A machine with several containers. A kernel thread supervises each one: it starts the container, runs its health
//! check, and starts it again as its policy says. Each start has the files of the image as they were at the boot.
//!
//! | setting | meaning |
//! | --- | --- |
//! | `arg=` | the program and its arguments |
//! | `restart=` | `always`, or how often it is started again after a failure |
//! | `memory=` | beyond so many MiB, its processes are killed first when the machine's memory runs out |
//! | `started=1` | it starts at the boot. Others wait for an [order](lockstep_abi::exec::pod) |
//! | `after=CONDITION:NAME` | at the boot, it waits until that one has `started`, is `healthy`, or has `completed` |

use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use linux_raw_sys::general::{SIGKILL, SIGTERM};
use lockstep_abi::exec::pod::{self, Phase, Status};
use lockstep_abi::streams::Health;
use lockstep_runtime::single::Single;

use super::health::{self, Check};
use super::launch::{self, Command, Failure};
use super::{machine, processes, unsaved, usage};
use crate::container::settings::{fields, parse};
use crate::container::{Container, Settings};
use crate::errno::{self, Answer, EINVAL};
use crate::fs::{self, Context};
use crate::ipc::pipe;
use crate::memory::user;
use crate::process::namespace::Say;
use crate::process::thread::Thread;
use crate::sched::{self, WaitQueue};
use crate::tty::labelled::Labelled;
use crate::tty::line::{self, Stream};
use crate::{clock, net, signal};

/// As in Docker, the pause before a restart doubles from the first to the last of these.
const PAUSES_NS: [u64; 2] = [100_000_000, 60_000_000_000];
/// After a run of this length, it begins with the first again.
const LONG_RUN_NS: u64 = 10_000_000_000;

struct Member {
    settings: Settings,
    status: RefCell<Status<String>>,
    /// Whether it is to run.
    is_wanted: Cell<bool>,
    /// Whether an order has cut short what it waits for.
    is_urged: Cell<bool>,
    /// Whether it was asked to end since the last order to start.
    was_stopped: Cell<bool>,
    /// Its restarts since the last order to start.
    restarts: Cell<u64>,
    /// From the creation of its first process until the end of its last.
    container: RefCell<Option<Rc<Container>>>,
}

struct Pod {
    members: Vec<Member>,
    /// Woken when anything of a member changes.
    changed: WaitQueue,
}

static POD: Single<Option<&'static Pod>> = Single::new(None);
/// Whether the power button was pressed.
static SHUTS_DOWN: AtomicBool = AtomicBool::new(false);

fn pod() -> &'static Pod {
    POD.borrow_mut().expect("callers know that it exists")
}

/// Whether the machine has several containers.
pub(super) fn exists() -> bool {
    POD.borrow_mut().is_some()
}

/// Takes the settings of each container.
pub fn init(containers: Vec<Settings>) {
    let member = |settings: Settings| {
        let is_wanted = settings.first("started").is_some();
        let name = user::text(&settings.first("name").unwrap_or_default());
        let status =
            Status { name, phase: if is_wanted { Phase::Starting } else { Phase::Created }, ..Status::default() };
        let (is_urged, was_stopped, restarts, container) = Default::default();
        Member {
            settings,
            status: status.into(),
            is_wanted: is_wanted.into(),
            is_urged,
            was_stopped,
            restarts,
            container,
        }
    };
    let pod = Pod { members: containers.into_iter().map(member).collect(), changed: WaitQueue::new() };
    *POD.borrow_mut() = Some(alloc::boxed::Box::leak(pod.into()));
}

/// Runs the containers until all have ended after [`shut_down`]. Until then the machine keeps their states, even if
/// none runs.
pub fn run() {
    extern "C" fn supervise() -> ! {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        pod().members[NEXT.fetch_add(1, Relaxed)].supervise()
    }
    pod().members.iter().for_each(|_| Thread::kernel(Context::at(&machine().root), supervise));
    until(|| SHUTS_DOWN.load(Relaxed) && pod().members.iter().all(|member| member.container.borrow().is_none()));
}

/// Asks all containers to end, for good.
pub(super) fn shut_down() {
    SHUTS_DOWN.store(true, Relaxed);
    pod().members.iter().for_each(Member::ask_to_end);
}

fn until(is_true: impl Fn() -> bool) {
    sched::wait_uninterrupted(&pod().changed, || is_true().then_some(()));
}

/// The same until a time at the latest.
fn until_time(deadline_ns: u64, is_true: impl Fn() -> bool) {
    let _ = sched::wait(&[&pod().changed], Some(deadline_ns), || is_true().then_some(()));
}

fn refusal(text: String) -> Failure {
    Failure { status: 1, error: None, text }
}

/// The member with this name, or else the first.
fn member(name: Option<&[u8]>) -> Result<&'static Member, Failure> {
    let is_meant = |member: &&Member| name.is_none_or(|name| member.status.borrow().name.as_bytes() == name);
    let found = exists().then(|| pod().members.iter().find(is_meant)).flatten();
    found.ok_or_else(|| refusal(format!("the VM has no service `{}`", user::text(name.unwrap_or_default()))))
}

/// The settings of the container with this name, or of the first.
pub(super) fn settings(name: Option<&[u8]>) -> Result<Settings, Failure> {
    if name.is_none() && !exists() { Ok(machine().settings) } else { member(name).map(|member| member.settings) }
}

/// That container, if it runs.
pub(super) fn running(name: Option<&[u8]>) -> Result<Rc<Container>, Failure> {
    if name.is_none() && !exists() {
        return Ok(machine());
    }
    let member = member(name)?;
    let container = member.container.borrow().clone().filter(|_| member.phase() == Phase::Running);
    container.ok_or_else(|| refusal(format!("`{}` does not run", member.status.borrow().name)))
}

/// Carries out an order, and returns its answer. Must be called from a process, because it waits.
pub(super) fn obey(order: &[u8], name: Option<&[u8]>, argument: Option<&[u8]>) -> Result<String, Failure> {
    match (&*user::text(order), argument.and_then(parse::<u64>)) {
        (pod::LIST, _) => {}
        (pod::SYNC, _) => {
            fs::volume::sync().map_err(|error| Failure::to_start(error, "cannot write the volumes".into()))?
        }
        (pod::UNSAVED, _) => return Ok(unsaved::list(&running(name)?.root)),
        (pod::PROCESSES, _) => return Ok(processes::list(&*running(name)?)),
        (pod::USAGE, _) => return Ok(usage::measure(&*running(name)?)),
        (pod::START, _) => member(name)?.start(),
        (pod::STOP, Some(grace_ns)) => member(name)?.stop(grace_ns),
        (pod::SIGNAL, Some(number)) if (1..=signal::LAST.into()).contains(&number) => {
            running(name)?.signal(number as u32)
        }
        _ => return Err(Failure::to_start(EINVAL, format!("cannot {}", user::text(order)))),
    }
    let members = if exists() { &pod().members[..] } else { &[] };
    Ok(members.iter().map(|member| format!("{}\n", member.status())).collect())
}

impl Member {
    fn phase(&self) -> Phase {
        self.status.borrow().phase
    }

    fn status(&self) -> Status<String> {
        let mut status = self.status.borrow().clone();
        if let Some(container) = &*self.container.borrow() {
            status.conflict.clone_from(&container.namespace.conflict.borrow());
        }
        status
    }

    fn change(&self, change: impl FnOnce(&mut Status<String>)) {
        change(&mut self.status.borrow_mut());
        let shown = |member: &Member| format!("{} {}\n", u8::from(member.was_stopped.get()), member.status.borrow());
        line::show_containers(&pod().members.iter().map(shown).collect::<String>());
        pod().changed.wake();
    }

    /// The machine is as healthy as the worst of its containers.
    fn set_health(&self, health: Option<Health>) {
        self.change(|status| status.health = health);
        let has = |health: &Health| pod().members.iter().any(|member| member.status.borrow().health == Some(*health));
        health::show([Health::Unhealthy, Health::Starting, Health::Healthy].into_iter().find(has));
    }

    fn start(&self) {
        // An earlier order to stop comes first.
        until(|| self.is_wanted.get() || self.is_at_rest());
        if self.phase() == Phase::Running || SHUTS_DOWN.load(Relaxed) {
            return;
        }
        self.is_wanted.set(true);
        self.is_urged.set(true);
        self.was_stopped.set(false);
        self.restarts.set(0);
        self.change(|status| (status.phase, status.ends_in_a_row) = (Phase::Starting, 0));
        until(|| self.phase() != Phase::Starting);
    }

    fn is_at_rest(&self) -> bool {
        matches!(self.phase(), Phase::Created | Phase::Exited)
    }

    fn give_up(&self) {
        self.is_wanted.set(false);
        self.was_stopped.set(true);
        self.change(|_| {});
    }

    fn ask_to_end(&self) {
        self.give_up();
        let container = self.container.borrow().clone();
        container.inspect(|container| container.ask_to_end());
        pod().changed.wake();
    }

    fn stop(&self, grace_ns: u64) {
        let container = self.container.borrow().clone();
        let has_ended = || self.is_wanted.get() || self.is_at_rest();
        self.give_up();
        if grace_ns > 0 {
            self.ask_to_end();
            // A client that leaves does not cut the time short.
            let deadline_ns = clock::now_ns().saturating_add(grace_ns);
            let timer = sched::at(deadline_ns, sched::Timer::Call(Rc::new(|| pod().changed.wake())));
            until(|| has_ended() || clock::now_ns() >= deadline_ns);
            sched::cancel(timer);
        }
        container.filter(|_| !has_ended()).inspect(|container| container.signal(SIGKILL));
        pod().changed.wake();
        until(has_ended);
    }

    /// Whether another member is still on its way to the condition of `after=`.
    fn is_awaited(&self, condition: &[u8]) -> bool {
        let Status { phase, health, .. } = *self.status.borrow();
        match condition {
            b"completed" => !self.is_at_rest(),
            b"healthy" => phase == Phase::Starting || health == Some(Health::Starting),
            _ => phase == Phase::Starting,
        }
    }

    fn supervise(&'static self) -> ! {
        let is_interrupted = || self.is_urged.get() || !self.is_wanted.get();
        for after in self.settings.all("after") {
            let [condition, name] = fields(&after);
            until(|| is_interrupted() || !member(Some(name)).is_ok_and(|other| other.is_awaited(condition)));
        }
        loop {
            if !self.is_wanted.get() && !self.is_at_rest() {
                self.change(|status| {
                    status.phase = if status.ends_in_a_row > 0 { Phase::Exited } else { Phase::Created }
                });
            }
            until(|| self.is_wanted.get() || !self.is_at_rest());
            if !self.is_wanted.get() {
                continue;
            }
            let began_ns = clock::now_ns();
            let exit_status = self.run();
            self.is_urged.set(false);
            let ends = if clock::now_ns() - began_ns < LONG_RUN_NS { self.status.borrow().ends_in_a_row } else { 0 };
            let most = self.settings.number::<u64>("restart").unwrap_or(0);
            let is_due = self.settings.first("restart").is_some_and(|policy| policy == b"always")
                || exit_status != 0 && self.restarts.get() < most;
            self.is_wanted.update(|is_wanted| is_wanted && is_due);
            let phase = if self.is_wanted.get() { Phase::Restarting } else { Phase::Exited };
            self.change(|status| {
                (status.phase, status.exit_status, status.ends_in_a_row) = (phase, exit_status, ends + 1)
            });
            self.restarts.update(|restarts| restarts + 1);
            until_time(clock::now_ns() + (PAUSES_NS[0] << ends.min(16)).min(PAUSES_NS[1]), is_interrupted);
        }
    }

    /// Runs its container once, and returns the exit status.
    fn run(&'static self) -> u8 {
        let name = self.status.borrow().name.clone();
        let [(_output, out), (errors, error)] =
            [Stream::Output, Stream::Error].map(|stream| Labelled::new(&name, stream));
        let say = move |text: &str| errors.write_line(format!("lockstep: {text}").as_bytes());
        let fail = say.clone();
        let fail = move |Failure { status, error, text }| {
            fail(&error.map_or_else(|| text.clone(), |error| format!("{text}: {}", errno::name(error))));
            status
        };
        // Nothing is ever typed into an input that stays open.
        let ((input, _typed), is_closed) = (pipe::new(0), self.settings.first("stdin").is_some());
        let streams = move || Ok([if is_closed { launch::null()? } else { input }, out, error]);
        let exit_status = self.run_with(streams, fail.clone(), Rc::new(say.clone()));
        let exit_status = exit_status.unwrap_or_else(|error| fail(Failure::to_start(error, "cannot start".into())));
        let conflict = self.status().conflict;
        if let Some((port, other)) = conflict.as_ref().filter(|_| exit_status != 0) {
            say(&format!("`{name}` and `{other}` share a VM, and both want port {port}"));
        }
        // A container's volumes are durable after its end, as after that of a machine.
        if let Err(error) = fs::volume::sync() {
            say(&format!("cannot write the volumes: {}", errno::name(error)));
        }
        self.container.take();
        self.change(|status| status.conflict = conflict);
        exit_status
    }

    fn run_with(
        &'static self,
        streams: impl FnOnce() -> Answer<[Rc<fs::files::Open>; 3]> + 'static,
        fail: impl FnOnce(Failure) -> u8 + 'static,
        say: Rc<Say>,
    ) -> Answer<u8> {
        let container = Container::new(self.settings)?;
        container.namespace.say.replace(Some(Rc::downgrade(&say)));
        container.namespace.memory_limit_mib.set(self.settings.number("memory"));
        let (own, check) = (container.clone(), Check::of(&container));
        let first = launch::spawn_first(&container, move |set_up| {
            net::await_lease().map_err(|_| 128 + SIGTERM as u8)?;
            let command = Command { arguments: self.settings.all("arg").collect(), ..Command::default() };
            let registers = set_up.and_then(|()| command.load(&own, streams)).map_err(fail)?;
            self.change(|status| status.phase = Phase::Running);
            Ok(registers)
        })?;
        self.container.replace(Some(container.clone()));
        if let Some(check) = check {
            self.set_health(Some(Health::Starting));
            sched::wait(&[&pod().changed, &first.signalled], None, || {
                (self.phase() == Phase::Running || first.is_ending()).then_some(())
            })?;
            check.watch(&first, |health| self.set_health(Some(health)), &*say);
            self.set_health(None);
        }
        let status = sched::wait_uninterrupted(&first.signalled, || first.status.get());
        // Its ports and locks must be free before anything starts in its place.
        while let Some(other) = container.namespace.processes().into_iter().find(|it| it.status.get().is_none()) {
            other.end(SIGKILL);
            sched::wait_uninterrupted(&other.signalled, || other.status.get());
        }
        Ok(launch::exit_status(status))
    }
}
