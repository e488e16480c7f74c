//! Measures what many connections cost: how many MQTT clients of mosquitto survive a kill, and whether idle clients of
//! redis-server slow an active one.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

use anyhow::{Context, ensure};
use lockstep_replication::Method;
use lockstep_testbed::TIMEOUT;
use lockstep_testbed::pair::Vm;
use lockstep_testbed::site::{GUEST, SERVER, Site, Visit};
use lockstep_testbed::statistics::median;
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use nix::sys::socket::{setsockopt, sockopt};

use super::redis::{READY, REDIS};
use super::{Machine, loads};
use crate::Bench;
use crate::report::{Row, Target};

pub const MQTT: &str = "net-clients";
pub const IDLE: &str = "net-idle";

/// The connections of one thread, to one port. More would exceed common limits of open files, or the client's ports.
const GROUP: usize = 10_000;
/// Clients that wait for an answer at a time. mosquitto's backlog is 100.
const BATCH: usize = 50;
const FIRST_PORT: u16 = 1883;

/// Connections, and what each sends and expects.
struct Group(Vec<TcpStream>);

impl Group {
    /// Opens [`GROUP`] connections. Each sends its `greeting`, and gets the `answer`.
    fn connect(port: u16, greeting: impl Fn(usize) -> Vec<u8>, answer: &[u8]) -> anyhow::Result<Self> {
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
        let mut all = Vec::new();
        while all.len() < GROUP {
            let first = all.len();
            for number in first..first + BATCH {
                let mut client = TcpStream::connect((GUEST, port)).with_context(|| format!("client {number}"))?;
                client.set_read_timeout(Some(TIMEOUT))?;
                // Its port is free again as soon as it is closed.
                setsockopt(&client, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
                client.write_all(&greeting(number))?;
                all.push(client);
            }
            all[first..].iter().try_for_each(|client| expect(client, answer))?;
        }
        Ok(Group(all))
    }

    /// Each connection sends the `question`, and gets the `answer`.
    fn ask(&self, question: &[u8], answer: &[u8]) -> anyhow::Result<()> {
        self.0.chunks(BATCH).try_for_each(|batch| {
            batch.iter().try_for_each(|mut client| client.write_all(question))?;
            batch.iter().try_for_each(|client| expect(client, answer))
        })
    }
}

fn expect(mut client: &TcpStream, wanted: &[u8]) -> anyhow::Result<()> {
    let mut answer = vec![0; wanted.len()];
    client.read_exact(&mut answer).context("a client gets no answer")?;
    ensure!(answer == wanted, "a client gets {answer:?} instead of {wanted:?}");
    Ok(())
}

/// Connects a group of MQTT clients, and pings with each whenever it is `asked`. Reports each step as `done`.
fn mqtt_clients(port: u16, asked: &Receiver<()>, done: &Sender<anyhow::Result<()>>) -> anyhow::Result<()> {
    // The limit of open files counts for each table of descriptors.
    unshare(CloneFlags::CLONE_FILES)?;
    // CONNECT of MQTT 3.1.1, with a clean session, an hour to stay alive, and a name of ten characters.
    let connect =
        |number| [b"\x10\x16\0\x04MQTT\x04\x02\x0e\x10\0\x0a", format!("{port:05}{number:05}").as_bytes()].concat();
    let group = Group::connect(port, connect, b"\x20\x02\0\0")?;
    while done.send(Ok(())).is_ok() && asked.recv().is_ok() {
        group.ask(b"\xc0\0", b"\xd0\0")?;
    }
    Ok(())
}

pub(crate) fn mqtt(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    let ports = FIRST_PORT..FIRST_PORT + bench.size(2, 10);
    let mut vm = Vm::on(&site, "--memory 1024 --timeout 5000 --add /usr/sbin/mosquitto -- /bin/sh -c")?;
    let listeners: String = ports.clone().map(|port| format!("listener {port} {GUEST}\\n")).collect();
    let settings = format!("user root\\nallow_anonymous true\\nconnection_messages false\\n{listeners}");
    vm.boots.push(format!("ulimit -n 200000; printf '{settings}' >/tmp/c; exec /usr/sbin/mosquitto -c /tmp/c 2>&1"));
    let machine = Machine::start(bench, vm, Some(Method::Replay), " running")?;
    let (connecting_s, answering_s) = std::thread::scope(|scope| {
        let (done, results) = channel();
        let finished = || results.recv().context("the clients have ended")?;
        let (began, mut groups) = (Instant::now(), Vec::new());
        for port in ports.clone() {
            bench.say(format!("{MQTT}: {} clients", groups.len() * GROUP));
            let ((ask, asked), done) = (channel(), done.clone());
            scope.spawn(move || mqtt_clients(port, &asked, &done).map_err(|error| done.send(Err(error)).is_ok()));
            finished().with_context(|| format!("after {} clients", groups.len() * GROUP))?;
            groups.push(ask);
        }
        let connecting_s = began.elapsed().as_secs_f64();
        machine.check(bench)?;
        machine.primary().signal(Signal::SIGKILL);
        let killed = Instant::now();
        for ask in &groups {
            ask.send(())?;
            finished().context("after the kill")?;
        }
        anyhow::Ok((connecting_s, killed.elapsed().as_secs_f64()))
    })?;
    let row = Row::new(MQTT, "MQTT clients in 1 GiB, all of which survive a kill", (ports.len() * GROUP) as f64, "");
    let note = format!("connected in {connecting_s:.1} s; all had an answer {answering_s:.1} s after the kill");
    Ok(vec![row.target(Target::AtLeast(20_000.0)).note(note)])
}

pub fn idle(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    let vm = Vm::on(&site, &format!("{REDIS} --maxclients {}", 2 * GROUP))?;
    let _machine = Machine::start(bench, vm, None, READY)?;
    let (mut without, mut with) = (Vec::new(), Vec::new());
    let round_trip = || {
        loads::settle(bench);
        loads::round_trips(2000).map(|samples| median(&samples))
    };
    for _ in 0..bench.size(1, 5) {
        without.push(round_trip()?);
        let group = Group::connect(SERVER.port(), |_| b"PING\r\n".to_vec(), b"+PONG\r\n")?;
        with.push(round_trip()?);
        group.ask(b"QUIT\r\n", b"+OK\r\n")?;
    }
    let (without, with) = (median(&without), median(&with));
    let row = Row::new(IDLE, "round trip with 10,000 idle connections / with none", with / without, "");
    Ok(vec![row.target(Target::AtMost(1.5)).note(format!("redis-server: {with:.0} and {without:.0} µs"))])
}
