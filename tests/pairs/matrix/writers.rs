//! Clients of a redis-server that syncs its append-only file before each answer. The file is never rewritten, so it
//! must have every acknowledged value, whenever that was written.

use std::io::Result;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::JoinHandle;
use std::time::Duration;

use lockstep_testbed::load::redis::{Connection, Reply};
use lockstep_testbed::process::run;
use lockstep_testbed::site::{SERVER, Site};
use support::{Random, eventually, within};

/// The server. `lockstep protect` gets its words separated by spaces, so none of them can be empty.
pub const PROGRAM: &str = "redis-server --protected-mode no --save 86400 1 --dir /data --appendonly yes \
                           --appendfsync always --auto-aof-rewrite-percentage 0";
/// The append-only file on the disk.
const FILE: &str = "appendonlydir/appendonly.aof.1.incr.aof";

const WRITERS: usize = 2;
/// Each writer uses its keys in turn.
const KEYS: u64 = 32;
/// The longest value, in bytes. Many of them cover more than one block.
const MAX_BYTES: u64 = 8 << 10;

/// The pause after each write. It bounds the size of the file.
#[derive(Clone, Copy)]
pub enum Pace {
    /// A fault is likely to meet a write in flight.
    Fast = 25,
    Slow = 250,
}

fn key(writer: usize, number: u64) -> String {
    format!("{writer}:{}", number % KEYS)
}

/// The value of a writer's write with this number.
fn value(writer: usize, number: u64) -> String {
    let mut random = Random::new(number * WRITERS as u64 + writer as u64);
    (0..=random.below(MAX_BYTES / 16)).map(|_| format!("{:016x}", random.below(u64::MAX))).collect()
}

/// The request of a write, as the server appends it to its file.
fn request(writer: usize, number: u64) -> String {
    let words = ["SET".into(), key(writer, number), value(writer, number)];
    format!("*3\r\n{}", words.map(|word| format!("${}\r\n{word}\r\n", word.len())).concat())
}

fn read_back(connection: &mut Connection, writer: usize, number: u64) -> Result<()> {
    connection.expect(&["GET", &key(writer, number)], &Reply::Bulk(Some(value(writer, number).into())))
}

/// Connects as soon as the server has loaded its file.
#[track_caller]
fn connect(site: &Site) -> Connection {
    eventually("redis-server answers", || {
        let mut connection = within(Some(&site.client()), || Connection::open(SERVER)).ok()?;
        connection.expect(&["PING"], &Reply::Simple("PONG".into())).ok()?;
        Some(connection)
    })
}

#[derive(Default)]
struct Shared {
    /// The number of each writer's acknowledged writes.
    written: [AtomicU64; WRITERS],
    pause_ms: AtomicU64,
    ends: AtomicBool,
}

fn write(writer: usize, mut connection: Connection, shared: &Shared) -> Result<()> {
    for number in (0..).take_while(|_| !shared.ends.load(Relaxed)) {
        connection.expect(&["SET", &key(writer, number), &value(writer, number)], &Reply::Simple("OK".into()))?;
        shared.written[writer].store(number + 1, Relaxed);
        read_back(&mut connection, writer, number.saturating_sub(KEYS - 1))?;
        std::thread::sleep(Duration::from_millis(shared.pause_ms.load(Relaxed)));
    }
    Ok(())
}

/// The running clients. Each has one connection, which must never break.
pub struct Writers {
    threads: Vec<JoinHandle<Result<()>>>,
    shared: Arc<Shared>,
}

/// The number of each writer's acknowledged writes.
#[derive(Debug)]
pub struct Written([u64; WRITERS]);

impl Writers {
    #[track_caller]
    pub fn begin(site: &Site) -> Writers {
        let shared = Arc::new(Shared { pause_ms: (Pace::Slow as u64).into(), ..Shared::default() });
        let start = |writer| {
            let (connection, shared) = (connect(site), shared.clone());
            std::thread::spawn(move || write(writer, connection, &shared))
        };
        Writers { threads: (0..WRITERS).map(start).collect(), shared }
    }

    pub fn set_pace(&self, pace: Pace) {
        self.shared.pause_ms.store(pace as u64, Relaxed);
    }

    pub fn written(&self) -> Written {
        Written(self.shared.written.each_ref().map(|count| count.load(Relaxed)))
    }

    /// Waits until each writer has begun and completed another write.
    #[track_caller]
    pub fn go_on(&mut self) {
        let Written(before) = self.written();
        eventually("the writers are served", || {
            if let Some(ended) = self.threads.iter().position(JoinHandle::is_finished) {
                panic!("writer {ended} has ended: {:?}", self.threads.remove(ended).join());
            }
            self.written().0.iter().zip(before).all(|(now, before)| *now >= before + 2).then_some(())
        });
    }

    #[track_caller]
    pub fn finish(mut self) -> Written {
        self.shared.ends.store(true, Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("a writer does not panic").expect("no connection breaks");
        }
        self.written()
    }
}

impl Written {
    /// Checks that the file in a disk's image consists of the acknowledged writes, each once and in its writer's order.
    /// Returns its length in bytes.
    #[track_caller]
    pub fn are_in(&self, image: &Path) -> usize {
        let (commands, dump) = (image.with_extension("commands"), image.with_extension("aof"));
        std::fs::write(&commands, format!("dump {FILE} {}\n", dump.display())).expect("a new file");
        run(&format!("/usr/sbin/debugfs -f {} {}", commands.display(), image.display())).unwrap();
        let file = std::fs::read(dump).expect("the disk has the file");
        let mut rest = file.strip_prefix(b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n").expect("the file's first command");
        let (mut found, mut next) = ([0; WRITERS], std::array::from_fn::<_, WRITERS, _>(|writer| request(writer, 0)));
        while !rest.is_empty() {
            let Some(writer) = next.iter().position(|request| rest.starts_with(request.as_bytes())) else {
                panic!("the file is damaged in the write at byte {}, after {found:?}", file.len() - rest.len());
            };
            rest = &rest[next[writer].len()..];
            found[writer] += 1;
            next[writer] = request(writer, found[writer]);
        }
        assert_eq!(found, self.0, "the writes on the disk, and those that were acknowledged");
        file.len()
    }

    /// Checks that the server has the newest value of each key.
    #[track_caller]
    pub fn are_served(&self, site: &Site) {
        let mut connection = connect(site);
        for (writer, count) in self.0.into_iter().enumerate() {
            (count.saturating_sub(KEYS)..count).for_each(|number| read_back(&mut connection, writer, number).unwrap());
        }
    }
}
