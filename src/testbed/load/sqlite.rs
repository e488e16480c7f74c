//! A small service on this host's SQLite (`sqlite_server.c`), and its clients.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context;

use crate::TIMEOUT;
use crate::process::{Process, lockstep};

/// Where the image has the server.
pub const PROGRAM: &str = "/var/lib/sqlite-server";

/// Compiles the server, and makes a root image of it and a shell in `directory`. Returns the program and the image.
pub fn build(directory: &Path) -> anyhow::Result<(PathBuf, PathBuf)> {
    let [root, source, program, image] =
        ["sqlite", "sqlite.c", "sqlite-server", "sqlite.img"].map(|name| directory.join(name));
    let run = |name, command| Process::start(name, command, None)?.succeeds();
    fs::write(&source, include_str!("sqlite_server.c"))?;
    let mut gcc = Command::new("gcc");
    gcc.args(["-O2", "-o"]).args([&program, &source]).arg("-l:libsqlite3.so.0");
    run("gcc", gcc).context("SQLite is measured: install gcc and libsqlite3-0")?;
    let mut ldd = Command::new("ldd");
    ldd.arg(&program).arg("/bin/sh");
    let libraries = run("ldd", ldd)?;
    // The lines that name the programs end with a colon.
    let libraries = libraries.split_whitespace().filter(|word| word.starts_with('/') && !word.ends_with(':'));
    for (from, to) in libraries.chain(["/bin/sh"]).map(|path| (Path::new(path), path)).chain([(&*program, PROGRAM)]) {
        let to = root.join(&to[1..]);
        to.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::copy(from, to)?;
    }
    ["data", "tmp"].into_iter().try_for_each(|name| fs::create_dir(root.join(name)))?;
    let mut make = lockstep(["image", "make"]);
    make.args([&image, &root]);
    run("image", make)?;
    Ok((program, image))
}

/// A connection, whose rows have the number of its session.
pub struct Session {
    stream: TcpStream,
    number: i32,
    rows: i32,
}

impl Session {
    /// Connects, and checks the database and the rows that the session has so far.
    pub fn open(server: SocketAddr, number: usize) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut session = Session { stream, number: number as i32, rows: 0 };
        session.commit(0).map(|()| session)
    }

    /// The rows of which the server has said that they are committed.
    pub fn rows(&self) -> u64 {
        self.rows as u64
    }

    /// Another handle of its socket.
    pub fn socket(&self) -> io::Result<TcpStream> {
        self.stream.try_clone()
    }

    /// Has so many rows committed, one at a time, with one request. [`InvalidData`](io::ErrorKind::InvalidData): the
    /// database is damaged.
    pub fn commit(&mut self, rows: u16) -> io::Result<()> {
        self.stream.write_all([self.number, self.rows, rows.into()].map(i32::to_le_bytes).as_flattened())?;
        let mut answer = [0; 4];
        self.stream.read_exact(&mut answer)?;
        let rows = Some(i32::from_le_bytes(answer)).filter(|rows| *rows >= 0);
        self.rows =
            rows.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the database is damaged or has a gap"))?;
        Ok(())
    }
}

/// Lets clients make requests of so many commits each for `time`, and at least one. Returns the number of commits, and
/// their rate per second.
pub fn measure(server: SocketAddr, clients: usize, commits: u16, time: Duration) -> io::Result<(f64, f64)> {
    let sessions = (0..clients).map(|number| Session::open(server, number)).collect::<io::Result<Vec<_>>>()?;
    let begun = Instant::now();
    let work = |mut session: Session| {
        let before = session.rows();
        while session.rows() == before || begun.elapsed() < time {
            session.commit(commits)?;
        }
        Ok(session.rows() - before)
    };
    let count = std::thread::scope(|scope| {
        let threads: Vec<_> = sessions.into_iter().map(|session| scope.spawn(move || work(session))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a client does not panic")).sum::<io::Result<u64>>()
    })? as f64;
    Ok((count, count / begun.elapsed().as_secs_f64()))
}
