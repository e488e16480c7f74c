//! The same for SQLite, whose guest is always many flushes ahead of its volume.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::JoinHandle;
use std::time::Duration;

use lockstep_testbed::load::sqlite;
use lockstep_testbed::load::sqlite::Session;
use support::computers::Computers;
use support::readme::HOSTS;
use support::{Random, eventually, scratch};
use tempfile::TempDir;

use super::{are_kept, boot_anew, plan, recover};

const SESSIONS: usize = 4;
const PORT: u16 = 7000;

/// Makes the cluster, and protects the VM `db` with more `options`. The hosts boot from the image in the directory.
fn cluster(options: &str) -> (TempDir, Computers) {
    let files = tempfile::tempdir_in(scratch()).expect("a temporary directory");
    let image = sqlite::build(files.path()).unwrap().1.display().to_string();
    let computers = Computers::cluster(&[&HOSTS[..], &["you"]].concat(), HOSTS.len());
    // By default, SQLite does not flush the deletion of its journal, and a power failure may undo the last commit.
    let server = format!("{} /data/db {PORT} 'pragma synchronous = extra'", sqlite::PROGRAM);
    computers.run(
        "a",
        &format!("lockstep protect db -m 300 -p {PORT}:{PORT} -v data:/data --root {image} {options} -- {server}"),
    );
    computers.run("you", &format!("setsid --fork lockstep forward db {PORT} </dev/null >/mnt/forward.log 2>&1"));
    (files, computers)
}

/// Opens all sessions as soon as the server answers. It checks its database for each.
fn open(computers: &Computers) -> Vec<Session> {
    let open = |number| match computers.within("you", || Session::open((Ipv4Addr::LOCALHOST, PORT).into(), number)) {
        Err(error) if error.kind() == ErrorKind::InvalidData => panic!("{error}"),
        opened => opened.ok(),
    };
    (0..SESSIONS).map(|number| eventually("SQLite answers", || open(number))).collect()
}

fn rows(sessions: &[Session]) -> Vec<u64> {
    sessions.iter().map(Session::rows).collect()
}

/// A session that commits until its connection ends.
struct Client {
    told: Arc<AtomicU64>,
    socket: TcpStream,
    thread: JoinHandle<()>,
}

struct Clients(Vec<Client>);

impl Clients {
    fn start(sessions: Vec<Session>) -> Self {
        let start = |mut session: Session| {
            let (told, socket) = (Arc::new(AtomicU64::new(session.rows())), session.socket().expect("a descriptor"));
            let rows = told.clone();
            let thread = std::thread::spawn(move || {
                while session.commit(1).is_ok() {
                    rows.store(session.rows(), SeqCst);
                }
            });
            Client { told, socket, thread }
        };
        Clients(sessions.into_iter().map(start).collect())
    }

    fn go_on(&self) {
        for Client { told, thread, .. } in &self.0 {
            let before = told.load(SeqCst);
            eventually("a session goes on", || {
                assert!(!thread.is_finished(), "a session has broken");
                (told.load(SeqCst) >= before + 2).then_some(())
            });
        }
    }

    fn cut_power(&self, computers: &Computers, random: &mut Random) {
        self.go_on();
        std::thread::sleep(Duration::from_millis(random.below(2000)));
        computers.crash_together(&HOSTS);
    }

    /// Closes the connections. Returns the confirmed commits of each.
    fn give_up(self) -> Vec<u64> {
        let end = |Client { told, socket, thread }| {
            // An error means that the other side has already closed the connection.
            let _ = socket.shutdown(Shutdown::Both);
            thread.join().expect("a client does not panic");
            told.load(SeqCst)
        };
        self.0.into_iter().map(end).collect()
    }
}

#[test]
fn with_a_log_the_sessions_go_on() {
    let (rounds, mut random) = plan();
    let (_files, computers) = &cluster("");
    let clients = Clients::start(open(computers));
    for round in 1..=rounds {
        clients.cut_power(computers, &mut random);
        recover(computers, round, true, || clients.go_on());
    }
    let told = clients.give_up();
    // After a boot, nothing comes from the guest's memory.
    boot_anew(computers);
    are_kept(rounds, &told, &rows(&open(computers)));
    println!("{rounds} power failures of SQLite with a log: {} commits, none lost", told.iter().sum::<u64>());
}

#[test]
fn without_a_log_it_boots_with_every_commit() {
    let (rounds, mut random) = plan();
    let (_files, computers) = &cluster("--log-quorum none --restart always");
    let mut sessions = open(computers);
    for round in 1..=rounds {
        let clients = Clients::start(sessions);
        clients.cut_power(computers, &mut random);
        let told = clients.give_up();
        sessions = recover(computers, round, false, || open(computers));
        are_kept(round, &told, &rows(&sessions));
        if round % 4 == 0 {
            boot_anew(computers);
            sessions = open(computers);
        }
    }
    let commits: u64 = rows(&sessions).iter().sum();
    println!("{rounds} power failures of SQLite without a log: {commits} commits, none lost");
}
