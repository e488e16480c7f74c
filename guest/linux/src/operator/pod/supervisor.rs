//! The kernel thread of a member: it starts the container, runs its health check, and starts it again as its policy says.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::rc::Rc;

use linux_raw_sys::general::{O_RDWR, SIGKILL, SIGTERM};
use lockstep_abi::exec::pod::{Phase, Status};
use lockstep_abi::streams::Health;
use lockstep_runtime::report;
use lockstep_runtime::single::Single;

use super::{Member, member, pod, until, until_time};
use crate::container::settings::fields;
use crate::container::{Container, Definition, Layer, layer};
use crate::errno::{self, Answer};
use crate::fs::files::Open;
use crate::fs::{self, Context, system};
use crate::ipc::pipe;
use crate::operator::health::Check;
use crate::operator::launch::{self, Command, Failure};
use crate::operator::machine;
use crate::process::namespace::Say;
use crate::process::thread::Thread;
use crate::syscall::open::open_dentry;
use crate::tty::labelled::Labelled;
use crate::tty::line::{self, Stream};
use crate::{clock, net, paths, sched};

/// As in Docker, the pause before a restart doubles from the first to the last of these.
const PAUSES_NS: [u64; 2] = [100_000_000, 60_000_000_000];
/// After a run of this length, it begins with the first again.
const LONG_RUN_NS: u64 = 10_000_000_000;

/// Starts the thread of a member.
pub(super) fn spawn(member: Rc<Member>) {
    static WAITING: Single<VecDeque<Rc<Member>>> = Single::new(VecDeque::new());
    extern "C" fn thread() -> ! {
        let member = WAITING.borrow_mut().pop_front();
        member.into_iter().for_each(|member| member.supervise());
        sched::end_thread()
    }
    WAITING.borrow_mut().push_back(member);
    Thread::kernel(Context::at(&machine().root), thread);
}

/// Where the output of one run goes.
struct Outputs {
    /// The program's descriptors 0 to 2. `None`: the console's terminal.
    streams: [Option<Rc<Open>>; 3],
    say: Rc<Say>,
    /// The kernel's ends.
    _own: Option<(Rc<Open>, Rc<Labelled>)>,
}

impl Outputs {
    fn of(member: &Member) -> Self {
        if member.is_sole() {
            let say = |text: &str| line::write(Stream::Error, format!("lockstep: {text}\n").as_bytes());
            return Outputs { streams: pod().console.clone(), say: Rc::new(say), _own: None };
        }
        let [(output, out), (errors, error)] =
            [Stream::Output, Stream::Error].map(|it| Labelled::new(&member.name, it));
        let say = move |text: &str| errors.write_line(format!("lockstep: {text}").as_bytes());
        // Nothing is ever typed into an input that stays open.
        let (input, typed) = pipe::new(0);
        Outputs { streams: [input, out, error].map(Some), say: Rc::new(say), _own: Some((typed, output)) }
    }
}

/// Must be called by the program's process.
fn open_streams([input, output, error]: [Option<Rc<Open>>; 3], has_input: bool) -> Answer<[Rc<Open>; 3]> {
    let console = || open_dentry(paths::find(&paths::root(), b"/dev/console", true)?, O_RDWR);
    let or_console = |stream: Option<Rc<Open>>| stream.map_or_else(console, Ok);
    Ok([if has_input { or_console(input)? } else { launch::null()? }, or_console(output)?, or_console(error)?])
}

impl Member {
    /// Whether it is still on its way to the condition of another member's `after=`.
    fn is_awaited(&self, condition: &[u8]) -> bool {
        let Status { phase, health, .. } = self.status();
        match condition {
            b"completed" => !self.is_at_rest(),
            b"healthy" => phase == Phase::Starting || health == Some(Health::Starting),
            _ => phase == Phase::Starting,
        }
    }

    /// Returns when it is removed.
    fn supervise(self: Rc<Self>) {
        let is_interrupted = || self.is_urged.get() || !self.is_wanted.get();
        let settings = self.definition().settings;
        for after in settings.all("after") {
            let [condition, name] = fields(&after);
            until(|| is_interrupted() || !member(Some(name)).is_ok_and(|other| other.is_awaited(condition)));
        }
        loop {
            if !self.is_wanted.get() && !self.is_at_rest() {
                self.change(|status| {
                    status.phase = if status.ends_in_a_row > 0 { Phase::Exited } else { Phase::Created }
                });
            }
            until(|| self.is_wanted.get() || !self.is_at_rest() || self.is_retired.get());
            if self.is_wanted.get() {
                let pause_ns = self.run_and_report();
                until_time(clock::now_ns() + pause_ns, is_interrupted);
            } else if self.is_retired.get() && self.is_at_rest() {
                return;
            }
        }
    }

    /// Runs its container once, and returns the pause before the next run.
    fn run_and_report(self: &Rc<Self>) -> u64 {
        let began_ns = clock::now_ns();
        self.is_busy.set(true);
        let exit_status = self.run();
        self.is_busy.set(false);
        self.is_urged.set(false);
        let ends = if clock::now_ns() - began_ns < LONG_RUN_NS { self.status().ends_in_a_row } else { 0 };
        self.is_wanted.set(self.is_to_restart(exit_status));
        let phase = if self.is_wanted.get() { Phase::Restarting } else { Phase::Exited };
        net::call(|stack| match phase {
            Phase::Restarting => stack.await_successor(self.number),
            _ => stack.release_ports(self.number),
        });
        self.change(|status| (status.phase, status.exit_status, status.ends_in_a_row) = (phase, exit_status, ends + 1));
        self.restarts.update(|restarts| restarts + 1);
        if self.is_superseded.take() && self.is_wanted.get() {
            line::flush();
            self.restarts.set(0);
            self.change(|status| (status.phase, status.ends_in_a_row) = (Phase::Starting, 0));
            return 0;
        }
        (PAUSES_NS[0] << ends.min(16)).min(PAUSES_NS[1])
    }

    /// Returns the exit status.
    fn run(self: &Rc<Self>) -> u8 {
        let Outputs { streams, say, _own } = Outputs::of(self);
        let (own, is_sole) = (say.clone(), self.is_sole());
        let fail = move |Failure { status, error, text }| {
            let text = error.map_or_else(|| text.clone(), |error| format!("{text}: {}", errno::name(error)));
            if is_sole {
                report!("linux: {text}")
            } else {
                own(&text)
            }
            status
        };
        let exit_status = self.run_with(streams, fail.clone(), &say);
        let exit_status = exit_status.unwrap_or_else(|error| fail(Failure::to_start(error, "cannot start".into())));
        let conflict = self.status().conflict;
        if let Some((port, other)) = conflict.as_ref().filter(|_| exit_status != 0) {
            say(&format!("`{}` and `{other}` share a VM, and both want port {port}", self.name));
        }
        // A container's volumes are durable after its end, as after that of a machine. That of a sole one follows at once.
        // A successor shares the cache, and its clients must not wait for the disk.
        let needs_sync = if self.is_wanted.get() { !self.is_superseded.get() } else { !is_sole };
        if needs_sync && let Err(error) = fs::volume::sync() {
            say(&format!("cannot write the volumes: {}", errno::name(error)));
        }
        self.container.take().inspect(|container| container.mark_journals());
        self.change(|status| status.conflict = conflict);
        exit_status
    }

    /// The root file system for a run with this definition.
    fn layer_for(&self, definition: &Definition) -> Answer<Rc<Layer>> {
        let (image, old) = (definition.files()?, self.layer.borrow().clone());
        let Some(instance) = definition.settings.first("instance") else {
            return Ok(Layer::temporary(system::unique(), Some(image)));
        };
        let layer = match old {
            Some(old) if old.instance == instance && old.image.as_ref() == Some(&image) => old,
            Some(old) if old.instance == instance => old.rebase(image)?,
            other => {
                self.layer.take();
                other.inspect(|_| layer::discard(&self.name));
                Layer::open(&self.name, instance, image)?
            }
        };
        self.layer.replace(Some(layer.clone()));
        Ok(layer)
    }

    fn run_with(
        self: &Rc<Self>,
        streams: [Option<Rc<Open>>; 3],
        fail: impl FnOnce(Failure) -> u8 + 'static,
        say: &Rc<Say>,
    ) -> Answer<u8> {
        let definition = self.definition();
        let container = Container::new(&definition, self.layer_for(&definition)?)?;
        container.namespace.say.replace(Some(Rc::downgrade(say)));
        container.namespace.service.set(self.number);
        container.namespace.memory_limit_mib.set(container.settings.number("memory"));
        let (member, own, check) = (self.clone(), container.clone(), Check::of(&container));
        let first = launch::spawn_first(&container, move |set_up| {
            net::await_lease().map_err(|_| 128 + SIGTERM as u8)?;
            let command = Command { arguments: own.settings.all("arg").collect(), ..Command::default() };
            let has_input = own.settings.first("stdin").is_none();
            let registers =
                set_up.and_then(|()| command.load(&own, || open_streams(streams, has_input))).map_err(fail)?;
            member.change(|status| status.phase = Phase::Running);
            Ok(registers)
        })?;
        self.container.replace(Some(container.clone()));
        // The power button may have been pressed while its files were loaded.
        if pod().shuts_down.get() {
            container.ask_to_end();
        }
        pod().changed.wake();
        if let Some(check) = check {
            self.set_health(Some(Health::Starting));
            sched::wait(&[&pod().changed, &first.signalled], None, || {
                (self.phase() == Phase::Running || first.is_ending()).then_some(())
            })?;
            check.watch(&first, |health| self.set_health(Some(health)), &**say);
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
