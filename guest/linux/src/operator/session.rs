//! The guest's end of the [sessions](lockstep_abi::exec) of `lockstep exec` and `lockstep cp`. All their state is here,
//! in the guest's memory, so it survives whatever the guest survives.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::sync::atomic::Ordering::Relaxed;

use linux_raw_sys::general::{O_RDWR, SIGCONT, SIGHUP};
use lockstep_abi::exec::pod::DETACH;
use lockstep_abi::exec::{Header, Kind, PAYLOAD_MAX, SESSIONS_MAX, SETUP_MAX, Settings, WINDOW, field};
use lockstep_runtime::single::Single;

use super::launch::{self, Command, Failure};
use super::{IS_READY, copy, machine, pod};
use crate::arch::entry::Registers;
use crate::container::Container;
use crate::errno::{Answer, E2BIG, EAGAIN, ENOMEM};
use crate::fs::files::Open;
use crate::ipc::pipe;
use crate::memory::frames;
use crate::process::Process;
use crate::sched::Reminder;
use crate::syscall::open::open_dentry;
use crate::tty::line;
use crate::tty::pty::Master;
use crate::tty::terminal::Terminal;
use crate::{clock, signal};

const SECOND_NS: u64 = 1_000_000_000;
/// How long a session waits for the end of the outputs after its process has ended. A daemon may keep them open.
const LINGER_NS: u64 = 2 * SECOND_NS;
/// How many more bytes it takes after that, if they are there: what a pipe can hold.
const LAST_BYTES: usize = 1 << 20;
/// How many numbers of sessions that were given up are remembered.
const GIVEN_UP_MAX: usize = 1024;

struct Server {
    sessions: BTreeMap<u64, Session>,
    /// Their clients may never have had an answer, and must not run their commands again.
    given_up: VecDeque<u64>,
    /// The clock at the last poll with sessions.
    polled_ns: u64,
    buffer: Vec<u8>,
}

static SERVER: Single<Server> =
    Single::new(Server { sessions: BTreeMap::new(), given_up: VecDeque::new(), polled_ns: 0, buffer: Vec::new() });

/// Handles the clients' messages, and moves what their processes read and write.
#[inline]
pub fn poll() {
    let server = &mut *SERVER.borrow_mut();
    if (line::has_message() || !server.sessions.is_empty()) && IS_READY.load(Relaxed) {
        server.poll();
    }
}

impl Server {
    fn poll(&mut self) {
        static REMINDER: Reminder = Reminder::new();
        let now = clock::coarse_ns();
        // The sessions count their time here.
        REMINDER.set(now + SECOND_NS / 10);
        // A longer step is a pause or a failover, during which no client could be heard.
        let passed_ns = (now - core::mem::replace(&mut self.polled_ns, now)).min(SECOND_NS / 4);
        self.sessions.values_mut().for_each(|session| session.wait(passed_ns));
        while let Some((header, payload)) = line::receive_message() {
            self.receive(header, payload);
        }
        self.buffer.resize(PAYLOAD_MAX, 0);
        self.sessions.retain(|&id, session| {
            if session.silent_ns > session.patience_ns {
                session.hang_up();
                self.given_up.drain(..self.given_up.len().saturating_sub(GIVEN_UP_MAX));
                self.given_up.push_back(id);
                return false;
            }
            session.pump(&mut self.buffer);
            !(session.has_exited && session.sent.is_empty())
        });
    }

    fn receive(&mut self, header: Header, payload: Vec<u8>) {
        let id = header.session;
        let answer =
            |kind| line::send_message(Header { session: id, number: 0, acknowledged: 0, kind, length: 0 }, &[]);
        if header.kind == Kind::Open && !self.sessions.contains_key(&id) && !self.given_up.contains(&id) {
            if self.sessions.len() >= SESSIONS_MAX || !frames::has_room(2 * WINDOW as u64) {
                return answer(Kind::Busy);
            }
            self.sessions.insert(id, Session { id, ..Session::default() });
        }
        if header.kind == Kind::HangUp {
            self.sessions.remove(&id).iter_mut().for_each(Session::hang_up);
        }
        match self.sessions.get_mut(&id) {
            Some(session) => session.receive(header, payload),
            None => answer(Kind::Unknown),
        }
    }
}

/// What a client has asked for: see [`field`].
#[derive(Default)]
struct Fields(Vec<u8>);

impl Fields {
    fn all(&self, letter: u8) -> impl Iterator<Item = &[u8]> {
        self.0.split(|&byte| byte == 0).filter_map(move |field| field.strip_prefix(&[letter]))
    }

    fn first(&self, letter: u8) -> Option<&[u8]> {
        self.all(letter).next()
    }

    /// The order that the kernel carries out in place of a program.
    fn order(&self) -> Option<&[u8]> {
        self.first(field::ORDER).filter(|order| *order != DETACH.as_bytes())
    }
}

/// What a process gives to its session. Only its own thread can open streams as its user.
#[derive(Default)]
struct Ends {
    /// The kernel's ends of the standard streams, while they are open. A terminal is the first two.
    streams: RefCell<[Option<Rc<Open>>; 3]>,
    are_open: Cell<bool>,
    terminal: RefCell<Option<Rc<Terminal>>>,
    window: Cell<[u16; 2]>,
    failure: Cell<Option<Failure>>,
    /// Whether its program is loaded, and goes on without the session.
    is_detached: Cell<bool>,
}

impl Ends {
    fn size(&self) -> [u16; 4] {
        let [rows, columns] = self.window.get();
        [rows, columns, 0, 0]
    }

    /// Opens the standard streams, and returns the process's ends.
    fn open(&self, is_terminal: bool) -> Answer<[Rc<Open>; 3]> {
        self.are_open.set(true);
        if !is_terminal {
            let [input, output, error] = [0; 3].map(pipe::new);
            self.streams.replace([input.1, output.0, error.0].map(Some));
            return Ok([input.0, output.1, error.1]);
        }
        let master = Master::new()?;
        let (terminal, device) = master.unlock()?;
        terminal.resize(self.size());
        let own = open_dentry(device, O_RDWR)?;
        let master = Open::new(master, O_RDWR);
        self.streams.replace([Some(master.clone()), Some(master), None]);
        self.terminal.replace(Some(terminal));
        Ok([own.clone(), own.clone(), own])
    }

    /// Starts the process that these fields ask for.
    fn spawn(self: Rc<Self>, fields: Fields) -> Result<Rc<Process>, Failure> {
        let failed = |error| Failure::to_start(error, "cannot start a process".into());
        if fields.0.len() > SETUP_MAX {
            return Err(failed(E2BIG));
        }
        let (name, is_new) = (fields.first(field::CONTAINER), fields.first(field::NEW_CONTAINER).is_some());
        let container = match fields.order() {
            Some(_) => machine(),
            None if is_new => Container::temporary(&pod::definition(name)?).map_err(failed)?,
            None => pod::running(name)?,
        };
        let (own, is_first) = (container.clone(), is_new && fields.order().is_none());
        let begin = move |set_up: Result<(), Failure>| match set_up.and_then(|()| self.begin(&own, &fields)) {
            Ok(registers) => registers.ok_or(0),
            Err(failure) => Err(self.fail(failure)),
        };
        if is_first { launch::spawn_first(&container, begin) } else { launch::spawn(&container, move || begin(Ok(()))) }
            .map_err(failed)
    }

    /// Does what the fields ask for, in the new process. `None`: that was no program, and it is done.
    fn begin(&self, container: &Container, fields: &Fields) -> Result<Option<Registers>, Failure> {
        let has = |letter| fields.first(letter).is_some();
        let pipes = || self.open(false).map_err(|error| Failure::to_start(error, "cannot open pipes".into()));
        if let Some(path) = fields.first(field::READ) {
            copy::read(path, has(field::FOLLOW), has(field::EXTENDED), &pipes()?[1])?;
        } else if let Some(path) = fields.first(field::WRITE) {
            let [input, _, errors] = pipes()?;
            copy::write(path, &input, &errors)?;
        } else if fields.order() == Some(lockstep_abi::edit::ORDER.as_bytes()) {
            let [input, output, _] = pipes()?;
            super::edit::serve(fields.first(field::CONTAINER), &input, &output)?;
        } else if let Some(order) = fields.order() {
            let answer =
                pod::obey(order, fields.first(field::CONTAINER), &Vec::from_iter(fields.all(field::ARGUMENT)))?;
            let written = copy::write_all(&pipes()?[1], answer.as_bytes());
            written.map_err(|error| Failure::to_start(error, "cannot answer".into()))?;
        } else {
            let [arguments, variables] =
                [field::ARGUMENT, field::VARIABLE].map(|letter| fields.all(letter).map(<[u8]>::to_vec).collect());
            let [user, directory] =
                [field::USER, field::DIRECTORY].map(|letter| fields.first(letter).map(<[u8]>::to_vec));
            let command = Command { arguments, variables, user, directory };
            if has(field::ORDER) {
                let registers =
                    command.load(container, || launch::null().map(|null| [null.clone(), null.clone(), null]))?;
                self.is_detached.set(true);
                return Ok(Some(registers));
            }
            return command.load(container, || self.open(has(field::TERMINAL))).map(Some);
        }
        Ok(None)
    }

    /// Returns the exit status.
    fn fail(&self, failure: Failure) -> u8 {
        let status = failure.status;
        self.failure.set(Some(failure));
        status
    }
}

/// Numbered messages of one direction that are not acknowledged yet.
#[derive(Default)]
struct Window {
    messages: VecDeque<(Kind, Vec<u8>)>,
    /// The number of the first.
    first: u64,
    /// Their size, with headers.
    bytes: usize,
}

impl Window {
    fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    fn has_room(&self) -> bool {
        self.bytes < WINDOW
    }

    /// The number of the next.
    fn end(&self) -> u64 {
        self.first + self.messages.len() as u64
    }

    fn push(&mut self, kind: Kind, payload: Vec<u8>) {
        self.bytes += Header::BYTES + payload.len();
        self.messages.push_back((kind, payload));
    }

    fn pop(&mut self) -> Option<(Kind, Vec<u8>)> {
        let message = self.messages.pop_front()?;
        (self.first, self.bytes) = (self.first + 1, self.bytes - Header::BYTES - message.1.len());
        Some(message)
    }
}

#[derive(Default)]
struct Session {
    id: u64,
    /// The client's messages that are not passed on yet.
    received: Window,
    /// Bytes of the first of them that are.
    written: usize,
    /// The acknowledgement that the client was sent last; `None`: it needs one anyway.
    acknowledged: Option<u64>,
    sent: Window,
    silent_ns: u64,
    patience_ns: u64,
    setup: Fields,
    ends: Rc<Ends>,
    process: Option<Rc<Process>>,
    /// The exit status, and for how long it has been known.
    status: Option<(u8, u64)>,
    /// Bytes of output that were taken after [`LINGER_NS`].
    late_bytes: usize,
    /// Whether its last message was sent.
    has_exited: bool,
}

impl Session {
    fn wait(&mut self, passed_ns: u64) {
        self.silent_ns += passed_ns;
        self.status.iter_mut().for_each(|(_, since_ns)| *since_ns += passed_ns);
    }

    fn receive(&mut self, header: Header, payload: Vec<u8>) {
        self.silent_ns = 0;
        while self.sent.first < header.acknowledged && self.sent.pop().is_some() {}
        match header.kind {
            Kind::Open | Kind::Resume | Kind::Alive => {
                let Settings { window, patience_s } = Settings::parse(&payload).unwrap_or_default();
                self.patience_ns = u64::from(patience_s) * SECOND_NS;
                // A program may have set another size meanwhile.
                if self.ends.window.replace(window) != window {
                    self.ends.terminal.borrow().iter().for_each(|terminal| terminal.resize(self.ends.size()));
                }
                if header.kind != Kind::Alive {
                    self.acknowledged = None;
                    (self.sent.first..self.sent.end()).for_each(|number| self.transmit(number));
                }
            }
            Kind::Setup | Kind::Start | Kind::Input | Kind::End => {
                if header.number == self.received.end() && self.received.has_room() {
                    self.received.push(header.kind, payload);
                }
            }
            Kind::HangUp | Kind::Ack | Kind::Unknown | Kind::Busy => {}
            Kind::Output | Kind::Error | Kind::Failed | Kind::Exit => {}
        }
    }

    fn header(&mut self, kind: Kind, number: u64, length: usize) -> Header {
        Header { session: self.id, number, acknowledged: *self.acknowledged.insert(self.received.first), kind, length }
    }

    fn transmit(&mut self, number: u64) {
        let index = (number - self.sent.first) as usize;
        let header = self.header(self.sent.messages[index].0, number, self.sent.messages[index].1.len());
        line::send_message(header, &self.sent.messages[index].1);
    }

    fn send(&mut self, kind: Kind, payload: Vec<u8>) {
        self.sent.push(kind, payload);
        self.transmit(self.sent.end() - 1);
    }

    fn pump(&mut self, buffer: &mut [u8]) {
        while self.pass_on() {}
        if self.ends.is_detached.take() {
            (self.process, self.status) = (None, Some((0, 0)));
        }
        self.status = self.status.or_else(|| Some((launch::exit_status(self.process.as_ref()?.status.get()?), 0)));
        let is_drained = self.take_output(buffer);
        if let Some((status, _)) = self.status.filter(|_| is_drained && !self.has_exited && self.sent.has_room()) {
            let Some(Failure { error, text, .. }) = self.ends.failure.take() else {
                self.has_exited = true;
                return self.send(Kind::Exit, alloc::vec![status]);
            };
            let text = &text.as_bytes()[..text.len().min(PAYLOAD_MAX - 4)];
            self.send(Kind::Failed, [&error.map_or(0, |error| error.0).to_le_bytes(), text].concat());
        }
        if self.acknowledged != Some(self.received.first) {
            line::send_message(self.header(Kind::Ack, 0, 0), &[]);
        }
    }

    /// Acts on the client's next message. False: there is none, or it must wait.
    fn pass_on(&mut self) -> bool {
        let Some((kind, payload)) = self.received.messages.front() else { return false };
        let has_started = self.process.is_some() || self.status.is_some();
        match kind {
            Kind::Setup if !has_started && self.setup.0.len() <= SETUP_MAX => self.setup.0.extend(payload),
            Kind::Start if !has_started && pod::is_loading(self.setup.first(field::CONTAINER)) => return false,
            Kind::Start if !has_started => self.start(),
            Kind::Input | Kind::End if !self.ends.are_open.get() && self.status.is_none() => return false,
            Kind::Input => {
                let input = self.ends.streams.borrow()[0].clone();
                match input.map(|input| input.file.write(0, &payload[self.written..])) {
                    Some(Err(EAGAIN | ENOMEM)) => return false,
                    Some(Ok(length)) if self.written + length < payload.len() => {
                        self.written += length;
                        return true;
                    }
                    // Input that nobody will read is dropped.
                    Some(_) | None => self.written = 0,
                }
            }
            Kind::End => self.ends.streams.borrow_mut()[0] = None,
            _ => {}
        }
        self.received.pop().is_some()
    }

    fn start(&mut self) {
        match self.ends.clone().spawn(core::mem::take(&mut self.setup)) {
            Ok(process) => self.process = Some(process),
            Err(failure) => self.status = Some((self.ends.fail(failure), 0)),
        }
    }

    /// Sends what the outputs have, as far as the client takes it. Returns whether no more of them is to be sent.
    fn take_output(&mut self, buffer: &mut [u8]) -> bool {
        let is_late = self.status.is_some_and(|(_, since_ns)| since_ns > LINGER_NS);
        let mut has_more = true;
        // The two take turns, so that neither starves.
        while core::mem::take(&mut has_more) {
            for (index, kind) in [(1, Kind::Output), (2, Kind::Error)] {
                let output = self.ends.streams.borrow()[index].clone();
                let Some(output) = output.filter(|_| self.sent.has_room()) else { continue };
                match output.file.read(0, buffer) {
                    Ok(length @ 1..) if self.late_bytes < LAST_BYTES => {
                        self.late_bytes += if is_late { length } else { 0 };
                        self.send(kind, buffer[..length].to_vec());
                        has_more = true;
                    }
                    Err(EAGAIN) if !is_late => {}
                    // A process may close its terminal and open it again.
                    Err(_) if self.status.is_none() => {}
                    Ok(_) | Err(_) => self.ends.streams.borrow_mut()[index] = None,
                }
            }
        }
        self.ends.streams.borrow()[1..].iter().all(Option::is_none)
    }

    /// The client is gone. The streams are closed when the session is dropped.
    fn hang_up(&mut self) {
        if let Some(process) = self.process.take().filter(|process| process.status.get().is_none()) {
            signal::send_to_group(process.id, SIGHUP);
            signal::send_to_group(process.id, SIGCONT);
        }
    }
}
