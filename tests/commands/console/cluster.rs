//! Two hosts in one process, with real console buffers and servers, and a scripted guest with a log. A host can be
//! killed, which closes its sockets, or stopped, which keeps its connections open as SIGSTOP does.

use std::collections::VecDeque;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;

use lockstep_hypervisor::console::buffer::ConsoleBuffer;
use lockstep_hypervisor::console::server::serve;
use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::handler::{ControlError, ControlHandler, Pending, Requester};
use lockstep_hypervisor::status::{Role, Status};
use lockstep_machine::machine::interface::{ConsoleInput, EndReason};
use lockstep_os::task::Runtime;
use lockstep_replication::output_gate::{Gated, Protection};
use lockstep_testbed::ensemble::Port;
use lockstep_transport::{Listener, Service};
use nix::sys::socket::{Shutdown, shutdown};
use support::Random;
use tokio::net::TcpSocket;
use tokio::sync::oneshot;

/// An entry in the scripted guest's log.
pub enum Item {
    Input(ConsoleInput),
    Output(usize),
    End(EndReason),
}

impl Item {
    /// The input bytes, if it is an input.
    pub fn typed(&self) -> Vec<u8> {
        match self {
            Item::Input(input) => input.bytes.clone(),
            Item::Output(_) | Item::End(_) => Vec::new(),
        }
    }
}

/// The log, and how many entries the backup has acknowledged.
#[derive(Default)]
pub struct Log {
    pub items: Vec<Item>,
    pub acknowledged: usize,
}

impl Log {
    /// Drops the end of the log when the live host dies. All acknowledged entries survive, and perhaps a few more.
    pub fn cut(&mut self, random: &mut Random) {
        let survives = self.acknowledged + random.index(20);
        self.items.truncate(survives);
    }
}

/// A guest whose output depends only on its input. It echoes the input and prints a checksum every 16 bytes. It ends at
/// `EOT`.
#[derive(Default)]
pub struct Guest {
    count: u64,
    sum: u64,
    /// Its next actions.
    to_do: VecDeque<Act>,
}

enum Act {
    Write(Vec<u8>),
    End,
}

impl Guest {
    pub const EOT: u8 = 4;
    pub const CODE: u8 = 7;

    fn feed(&mut self, byte: u8) {
        if byte == Self::EOT {
            return self.to_do.push_back(Act::End);
        }
        self.count += 1;
        self.sum = self.sum.wrapping_mul(31).wrapping_add(byte.into());
        let mut out = vec![byte];
        if self.count.is_multiple_of(16) {
            out.extend_from_slice(format!("<{}:{:x}>\n", self.count, self.sum).as_bytes());
        }
        self.to_do.push_back(Act::Write(out));
    }

    /// The guest's complete output if it gets the input `bytes`.
    pub fn transcript(bytes: &[u8]) -> Vec<u8> {
        let mut guest = Guest::default();
        bytes.iter().for_each(|&byte| guest.feed(byte));
        let written = guest.to_do.into_iter().map(|act| match act {
            Act::Write(out) => out,
            Act::End => Vec::new(),
        });
        written.flatten().collect()
    }
}

/// Runs a live guest in its own thread until it is stopped or ends.
pub struct Vcpu {
    stop: Arc<AtomicBool>,
    wake: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Vcpu {
    /// Goes live on `host`: replays the log, then runs. `seed` determines the delays of acknowledgements.
    pub fn go_live(host: &Host, log: &Arc<Mutex<Log>>, generation: u64, seed: u64) -> Vcpu {
        let mut guest = replay(&host.console, &log.lock().unwrap());
        let entries = log.lock().unwrap().items.len();
        log.lock().unwrap().acknowledged = entries;
        let (wake, awake) = mpsc::channel();
        let waker = Mutex::new(wake.clone());
        host.console.set_input_waker(Box::new(move || waker.lock().unwrap().send(()).unwrap_or_default()));
        host.console.go_live(generation, Protection::HeldFrom(entries as u64));
        let stop = Arc::new(AtomicBool::new(false));
        let (console, log, stopped) = (host.console.clone(), log.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            let mut random = Random::new(seed);
            while !stopped.load(Ordering::Acquire) {
                match guest.to_do.pop_front() {
                    Some(Act::Write(out)) => {
                        console.output(append(&log, Item::Output(out.len())), &out);
                        if random.index(4) == 0 {
                            acknowledge(&console, &log, random.index(12));
                        }
                        continue;
                    }
                    Some(Act::End) => {
                        let end = EndReason::Exit(Guest::CODE);
                        console.ended(append(&log, Item::End(end.clone())), &end);
                        return acknowledge(&console, &log, usize::MAX);
                    }
                    None => {}
                }
                match console.take_input(1 + random.index(64)) {
                    Some(input) => {
                        console.input_logged(&input, append(&log, Item::Input(input.clone())));
                        input.bytes.iter().for_each(|&byte| guest.feed(byte));
                    }
                    None => {
                        // The guest is idle, so the backup acknowledges everything.
                        acknowledge(&console, &log, usize::MAX);
                        if awake.recv().is_err() {
                            return;
                        }
                    }
                }
            }
        });
        Vcpu { stop, wake, thread: Some(thread) }
    }

    /// Stops the guest at once.
    pub fn kill(mut self) {
        self.stop.store(true, Ordering::Release);
        let _ = self.wake.send(());
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the guest's thread does not panic");
        }
    }
}

fn append(log: &Mutex<Log>, item: Item) -> u64 {
    let mut log = log.lock().unwrap();
    log.items.push(item);
    log.items.len() as u64 - 1
}

fn acknowledge(console: &ConsoleBuffer, log: &Mutex<Log>, more: usize) {
    let mut log = log.lock().unwrap();
    log.acknowledged = log.acknowledged.saturating_add(more).min(log.items.len());
    console.release(log.acknowledged as u64);
}

/// Replays the log. It may end between an input and its outputs; these are then still pending.
fn replay(console: &ConsoleBuffer, log: &Log) -> Guest {
    let mut guest = Guest::default();
    for (entry, item) in log.items.iter().enumerate() {
        match item {
            Item::Input(input) => {
                console.replayed_input(input, entry as u64).expect("the log has no gaps");
                input.bytes.iter().for_each(|&byte| guest.feed(byte));
            }
            Item::Output(length) => {
                let Some(Act::Write(out)) = guest.to_do.pop_front() else { panic!("entry {entry} is no output here") };
                assert_eq!(out.len(), *length, "the replay is not the recording");
                console.replayed_output(entry as u64, &out);
            }
            Item::End(reason) => console.ended(entry as u64, reason),
        }
    }
    guest
}

enum Order {
    Freeze(mpsc::Receiver<()>),
}

/// A host: a console buffer and its server, with their own runtime.
pub struct Host {
    pub console: Arc<ConsoleBuffer>,
    pub place: Arc<Port>,
    kill: Option<oneshot::Sender<()>>,
    orders: tokio::sync::mpsc::UnboundedSender<Order>,
    thread: Option<JoinHandle<()>>,
}

impl Host {
    /// Starts a host as a backup, on a free port.
    pub fn start(name: &str) -> Host {
        Host::start_at(name, Arc::new(Port::reserve().unwrap()))
    }

    /// Starts a host as a backup, on the port `place`.
    pub fn start_at(name: &str, place: Arc<Port>) -> Host {
        let console = Arc::new(ConsoleBuffer::new("vm", name, 1 << 20));
        let (kill, killed) = oneshot::channel::<()>();
        let (orders, mut to_obey) = tokio::sync::mpsc::unbounded_channel();
        let (ready, bound) = mpsc::channel();
        let (served, name, address) = (console.clone(), name.to_owned(), place.address());
        let thread = std::thread::spawn(move || {
            let runtime = Runtime::single_threaded().unwrap();
            runtime.block_on(async {
                let socket = TcpSocket::new_v4().unwrap();
                socket.set_reuseaddr(true).unwrap();
                socket.bind(address.parse().unwrap()).expect("the port is ours");
                let socket = socket.listen(64).unwrap();
                let descriptor = socket.as_raw_fd();
                let listener = Listener::new(socket, Service::Control).unwrap();
                ready.send(()).unwrap();
                let control = Arc::new(Owner(name));
                // Shut the listener down explicitly: a process that is being forked by another test may still hold a
                // copy of it, and the port must become free.
                let dies = async {
                    let _ = killed.await;
                    shutdown(descriptor, Shutdown::Both).unwrap();
                };
                // Block the whole thread, so that all connections stop.
                let freezes = async {
                    while let Some(Order::Freeze(thaw)) = to_obey.recv().await {
                        let _ = thaw.recv();
                    }
                };
                tokio::select! {
                    () = dies => {}
                    () = serve(listener, served, control, std::future::pending()) => {}
                    () = freezes => {}
                }
            });
        });
        bound.recv().expect("the server starts");
        Host { console, place, kill: Some(kill), orders, thread: Some(thread) }
    }

    /// Stops the host's thread until the returned sender is used or dropped.
    pub fn freeze(&self) -> mpsc::Sender<()> {
        let (thaw, thawed) = mpsc::channel();
        assert!(self.orders.send(Order::Freeze(thawed)).is_ok(), "the host runs");
        thaw
    }
}

impl Host {
    /// The address of the console port.
    pub fn address(&self) -> String {
        self.place.address()
    }
}

/// Kills the host: all connections are closed.
impl Drop for Host {
    fn drop(&mut self) {
        drop(self.kill.take());
        if let Some(thread) = self.thread.take() {
            thread.join().expect("a server does not panic");
        }
    }
}

/// Handles control requests for a scripted machine.
pub struct Owner(pub String);

impl ControlHandler for Owner {
    fn status(&self) -> Status {
        Status { vm: "vm".into(), host: self.0.clone(), role: Role::Backup, entries: 5, ..Status::default() }
    }

    fn command(&self, _command: Command, _who: &Requester) -> Result<Pending, ControlError> {
        Err(ControlError::NotLive(None))
    }
}
