//! Sessions of PostgreSQL that transfer money between accounts. Each committed transaction must exist exactly once, and
//! the balances must match the transactions.
#![allow(dead_code, reason = "every test program uses the part it needs")]

use std::fs::File;
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lockstep_testbed::process::{Process, run};
use nix::unistd::User;

use super::postgres::{Server, Session};
use crate::linux::{postgres_image, postgres_program};
use crate::pair::Setup;
use crate::{Random, TIMEOUT, eventually};

/// The number of sessions that transfer money, each with its own connection.
pub const TELLERS: usize = 8;
/// There are few accounts, so that the sessions wait for each other's locks.
const ACCOUNTS: u64 = 12;

/// Makes a disk with an empty database that accepts connections from the network. Returns its `--disk` option.
pub fn database(directory: &Path) -> String {
    /// Its name is removed at once, so that no file remains after the tests.
    static EMPTY: OnceLock<File> = OnceLock::new();
    let empty = EMPTY.get_or_init(empty_database).as_raw_fd();
    let disk = directory.join("disk.img").display().to_string();
    run(&format!("cp --sparse=always /proc/{}/fd/{empty} {disk}", std::process::id())).unwrap();
    disk
}

/// `initdb` runs on this host, where it is much faster. `tests/guests/programs.rs` runs it in a guest.
fn empty_database() -> File {
    let directory = tempfile::tempdir().expect("a directory that all users reach");
    let (disk, files) = (directory.path().join("disk.img"), directory.path().join("files"));
    let owner = User::from_name("postgres").ok().flatten().expect("Debian's package has made the user");
    let (user, group) = (owner.uid.as_raw(), owner.gid.as_raw());
    std::fs::create_dir(&files).and_then(|()| chown(&files, Some(user), Some(group))).expect("a directory of its own");
    let script = "$0 -D pg --data-checksums --no-sync -A trust && echo host all all all trust >> pg/pg_hba.conf";
    let mut initdb = Command::new("/bin/sh");
    initdb.args(["-c", script, &postgres_program("initdb")]).env_clear().current_dir(&files).uid(user).gid(group);
    Process::start("initdb", initdb, None).and_then(Process::succeeds).unwrap();
    let image = File::create(&disk).expect("a new file");
    image.set_len(512 << 20).expect("a sparse image");
    let (disk, files) = (disk.display(), files.display());
    run(&format!("/usr/sbin/mke2fs -q -t ext4 -E root_owner={user}:{group} -d {files} {disk}")).unwrap();
    image
}

/// A guest that serves this database.
pub fn server() -> Setup {
    let postgres = postgres_program("postgres");
    let program = [postgres.as_str(), "-D", "/data/pg", "-k", "/tmp", "-h", "0.0.0.0"].map(str::to_owned);
    Setup {
        primary_options: vec!["--user".into(), "postgres".into()],
        net: true,
        relay: false,
        ..Setup::program(postgres_image(), program.to_vec())
    }
}

/// Opens a session as soon as the server answers.
#[track_caller]
fn session(server: &impl Server) -> Session {
    eventually("PostgreSQL answers", || server.connect().ok())
}

/// The state of one session's work.
#[derive(Default)]
struct Work {
    /// The number of transactions for which it got the commit confirmation.
    committed: AtomicU64,
    /// Tells it to end after the next transaction.
    ends: AtomicBool,
    /// Tells it to begin no transaction for now.
    rests: AtomicBool,
    /// The time between two transactions.
    pause: Duration,
}

/// Transfers money until it is told to end. Returns the end time of each transaction.
fn transfer(teller: usize, mut session: Session, work: &Work, mut random: Random) -> std::io::Result<Vec<Instant>> {
    let mut ended = Vec::new();
    while !work.ends.load(Ordering::Relaxed) {
        while work.rests.load(Ordering::Relaxed) {
            std::thread::park();
        }
        // Always lock the lower account first, to avoid a deadlock.
        let low = random.below(ACCOUNTS - 1);
        let high = low + 1 + random.below(ACCOUNTS - 1 - low);
        let amount = random.below(2001) as i64 - 1000;
        session.ask("BEGIN")?;
        session.ask(&format!("UPDATE account SET balance = balance - {amount} WHERE id = {low}"))?;
        session.ask(&format!("UPDATE account SET balance = balance + {amount} WHERE id = {high}"))?;
        let number = work.committed.load(Ordering::Relaxed);
        session.ask(&format!("INSERT INTO transfer VALUES ({teller}, {number}, {low}, {high}, {amount})"))?;
        session.ask("COMMIT")?;
        ended.push(Instant::now());
        work.committed.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(work.pause);
    }
    Ok(ended)
}

/// The running sessions.
pub struct Tellers {
    threads: Vec<JoinHandle<std::io::Result<Vec<Instant>>>>,
    work: Vec<Arc<Work>>,
    sockets: Vec<TcpStream>,
}

impl Tellers {
    /// Creates the accounts, and a session for each thread.
    #[track_caller]
    pub fn begin(server: &impl Server, random: &mut Random) -> Tellers {
        Tellers::begin_slowly(server, random, Duration::ZERO)
    }

    /// The same, with a pause after each transaction.
    #[track_caller]
    pub fn begin_slowly(server: &impl Server, random: &mut Random, pause: Duration) -> Tellers {
        let mut first = session(server);
        for statement in [
            "CREATE TABLE account (id int PRIMARY KEY, balance bigint)",
            &format!("INSERT INTO account SELECT id, 0 FROM generate_series(0, {}) id", ACCOUNTS - 1),
            "CREATE TABLE transfer (teller int, number int, low int, high int, amount bigint, \
             PRIMARY KEY (teller, number))",
        ] {
            first.ask(statement).expect("the tables are made");
        }
        Tellers::resume(server, random, pause, &[0; TELLERS])
    }

    /// Opens new sessions, which continue after the transactions that an [`audit`] has counted.
    #[track_caller]
    pub fn resume(server: &impl Server, random: &mut Random, pause: Duration, committed: &[u64]) -> Tellers {
        let mut tellers = Tellers { threads: Vec::new(), work: Vec::new(), sockets: Vec::new() };
        for (teller, &committed) in committed.iter().enumerate() {
            let work = Arc::new(Work { committed: committed.into(), pause, ..Work::default() });
            let session = session(server);
            tellers.sockets.push(session.socket().expect("a descriptor for a socket"));
            tellers.work.push(work.clone());
            let random = Random::new(random.below(u64::MAX));
            tellers.threads.push(std::thread::spawn(move || transfer(teller, session, &work, random)));
        }
        tellers
    }

    /// The number of each session's confirmed transactions.
    pub fn committed(&self) -> Vec<u64> {
        self.work.iter().map(|work| work.committed.load(Ordering::Relaxed)).collect()
    }

    /// Whether a session has had an error.
    pub fn have_failed(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }

    /// Waits until each session has committed `more` transactions, or until one has ended.
    #[track_caller]
    pub fn go_on(&self, more: u64) {
        let (begun, before) = (Instant::now(), self.committed());
        while self.committed().iter().zip(&before).any(|(now, before)| now - before < more) {
            if self.have_failed() {
                break;
            }
            assert!(begun.elapsed() < TIMEOUT, "not every session goes on: {before:?}, now {:?}", self.committed());
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Runs `act` while the sessions are idle, so that it need not share the processors with them.
    pub fn rest(&self, act: impl FnOnce()) {
        let tell = |rests| self.work.iter().for_each(|work| work.rests.store(rests, Ordering::Relaxed));
        tell(true);
        act();
        tell(false);
        self.threads.iter().for_each(|teller| teller.thread().unpark());
    }

    /// Ends all sessions. None may have had an error. Returns the end times of each session's transactions.
    #[track_caller]
    pub fn finish(self) -> Vec<Vec<Instant>> {
        self.work.iter().for_each(|work| work.ends.store(true, Ordering::Relaxed));
        let ended = self.threads.into_iter().map(|thread| thread.join().expect("a teller does not panic"));
        ended.map(|ended| ended.expect("no session breaks")).collect()
    }

    /// The same, but returns the number of each session's transactions.
    #[track_caller]
    pub fn end(self) -> Vec<u64> {
        let work = self.work.clone();
        self.finish();
        work.iter().map(|work| work.committed.load(Ordering::Relaxed)).collect()
    }

    /// Closes all connections to a lost server. Returns the number of confirmed transactions of each session.
    pub fn give_up(mut self) -> Vec<u64> {
        for socket in &self.sockets {
            // An error means that the other side has already closed the connection.
            let _ = socket.shutdown(Shutdown::Both);
        }
        for thread in self.threads.drain(..) {
            thread.join().expect("a teller does not panic").expect_err("the connection is closed");
        }
        self.committed()
    }
}

/// Reads all data and checks it: each session's transactions have no gap in their numbers, and together they give the
/// balances. The indexes match their tables. Returns the number of each session's transactions.
#[track_caller]
pub fn audit(server: &impl Server) -> Vec<u64> {
    let mut auditor = session(server);
    let mut ask = |statement: &str| auditor.ask(statement).expect("the auditor gets an answer");
    let wrong = ask("SELECT * FROM account WHERE balance <> \
         (SELECT coalesce(sum(CASE id WHEN high THEN amount ELSE -amount END), 0) FROM transfer WHERE id IN (low, \
         high))");
    assert!(wrong.is_empty(), "balances that no transactions made: {wrong:?}");
    assert_eq!(ask("SELECT sum(balance) FROM account"), [["0"]], "money was made or lost");
    ask("CREATE EXTENSION IF NOT EXISTS amcheck");
    // An error is a damaged index.
    ask("SELECT bt_index_check(index.oid, true) FROM pg_class index JOIN pg_am ON pg_am.oid = relam \
         WHERE amname = 'btree' AND relkind = 'i'");
    let tellers = ask(&format!(
        "SELECT count(number), coalesce(max(number) + 1, 0) FROM generate_series(1, {TELLERS}) id \
         LEFT JOIN transfer ON teller + 1 = id GROUP BY id ORDER BY id"
    ));
    let count = |row: &Vec<String>| {
        assert_eq!(row[0], row[1], "a teller's transactions have gaps: {tellers:?}");
        row[0].parse::<u64>().expect("a number")
    };
    tellers.iter().map(count).collect()
}
