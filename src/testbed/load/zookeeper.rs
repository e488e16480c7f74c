//! Clients that put a ZooKeeper ensemble under load. Each uses a raw connection and keeps a fixed number of requests in
//! flight.
//!
//! They do as little work as possible, so that the ensemble is measured and not its clients. They check that each reply
//! has the number of its request and reports no error.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use lockstep_ensemble::tree::acl;
use lockstep_ensemble::wire::jute::{Reader, Write};
use lockstep_ensemble::wire::request::op;
use lockstep_ensemble::wire::stat::write_acl;
use lockstep_os::task;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// Set a node's data.
    Set,
    /// Get a node's data.
    Get,
}

/// The parameters of a load.
#[derive(Clone, Debug)]
pub struct Load {
    /// `HOST:PORT` of the members; connections are spread over them.
    pub members: Vec<String>,
    /// Number of connections. Each uses its own node.
    pub connections: usize,
    /// Number of requests in flight on each connection.
    pub window: usize,
    /// Bytes of data in each node.
    pub bytes: usize,
}

/// Why a load failed.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A connection failed.
    #[error("a connection failed")]
    Io(#[from] std::io::Error),
    /// A reply cannot be decoded.
    #[error("a reply cannot be read")]
    Reply(#[from] lockstep_ensemble::wire::jute::JuteError),
    /// A reply has the number of another request, or reports an error.
    #[error("request {asked}: reply to {answered}, code {code}")]
    Wrong {
        /// The request.
        asked: i32,
        /// The request that the reply is for.
        answered: i32,
        /// The server's error code.
        code: i32,
    },
    /// The member refused to open a session.
    #[error("no session was given")]
    Session,
    /// A client's task panicked.
    #[error("a client has panicked")]
    Client(#[from] tokio::task::JoinError),
}

/// The result of a load.
#[derive(Clone, Debug, Default)]
pub struct Answers {
    /// Number of replies within the measured time.
    pub count: u64,
    /// How long each took.
    pub latencies: Vec<Duration>,
    /// The measured time.
    pub time: Duration,
}

impl Answers {
    /// Replies per second.
    pub fn per_s(&self) -> f64 {
        self.count as f64 / self.time.as_secs_f64()
    }
}

impl Load {
    /// Creates the nodes, then sends requests. Measures for `time`, after a warm-up of a fifth of that.
    pub async fn run(&self, ask: Ask, time: Duration) -> Result<Answers, LoadError> {
        tokio::select! {
            answers = self.measure(ask, time) => answers,
            error = self.remind() => Err(error),
        }
    }

    /// Requests a session now and then. Before version 3.8.1, a member of an ensemble of ZooKeepers sometimes delays an
    /// answer until another request arrives (ZOOKEEPER-4537). That may never happen when only one client is left.
    async fn remind(&self) -> LoadError {
        loop {
            sleep(REMIND_EVERY).await;
            if let Err(error) = Client::request_session(&self.members[0]).await {
                return error;
            }
        }
    }

    async fn measure(&self, ask: Ask, time: Duration) -> Result<Answers, LoadError> {
        let mut clients = JoinSet::new();
        for index in 0..self.connections {
            let (member, load) = (self.members[index % self.members.len()].clone(), self.clone());
            clients.spawn(task::any(async move {
                let mut client = Client::connect(&member).await?;
                client.make_node(index, load.bytes).await?;
                Ok::<_, LoadError>((index, client))
            }));
        }
        let mut ready = Vec::new();
        while let Some(client) = clients.join_next().await {
            ready.push(client??);
        }
        let from = Instant::now() + time / 5;
        let until = from + time;
        let mut asking = JoinSet::new();
        for (index, client) in ready {
            let (window, bytes) = (self.window, self.bytes);
            asking.spawn(task::any(async move { client.ask(ask, index, window, bytes, from, until).await }));
        }
        let mut answers = Answers { time, ..Answers::default() };
        while let Some(client) = asking.join_next().await {
            let latencies = client??;
            answers.count += latencies.len() as u64;
            answers.latencies.extend(latencies);
        }
        Ok(answers)
    }
}

struct Client {
    stream: TcpStream,
    buffer: BytesMut,
    out: BytesMut,
    xid: i32,
}

/// A session's timeout, in milliseconds.
const SESSION_MS: i32 = 10_000;

/// The interval of the requests that wake a member.
const REMIND_EVERY: Duration = Duration::from_millis(500);

impl Client {
    /// Connects to a member and requests a session, but does not wait for the answer.
    async fn request_session(member: &str) -> Result<Self, LoadError> {
        let stream = TcpStream::connect(member).await?;
        stream.set_nodelay(true)?;
        let mut client = Client { stream, buffer: BytesMut::new(), out: BytesMut::new(), xid: 0 };
        client.frame(|out| {
            out.int(0);
            out.long(0);
            out.int(SESSION_MS);
            out.long(0);
            out.buffer(&[0; 16]);
            out.bool(false);
        });
        client.stream.write_all(&client.out).await?;
        client.out.clear();
        Ok(client)
    }

    async fn connect(member: &str) -> Result<Self, LoadError> {
        let mut client = Self::request_session(member).await?;
        let answer = client.read_frame().await?;
        let mut reader = Reader::new(&answer);
        reader.int()?;
        reader.int()?;
        if reader.long()? == 0 { Err(LoadError::Session) } else { Ok(client) }
    }

    fn frame(&mut self, write: impl FnOnce(&mut BytesMut)) {
        let at = self.out.len();
        self.out.int(0);
        write(&mut self.out);
        let length = (self.out.len() - at - 4) as u32;
        self.out[at..at + 4].copy_from_slice(&length.to_be_bytes());
    }

    fn request(&mut self, kind: i32, write: impl FnOnce(&mut BytesMut)) -> i32 {
        self.xid = self.xid.wrapping_add(1).max(1);
        let xid = self.xid;
        self.frame(|out| {
            out.int(xid);
            out.int(kind);
            write(out);
        });
        xid
    }

    fn next_frame(&mut self) -> Option<BytesMut> {
        let length = u32::from_be_bytes(*self.buffer.first_chunk()?) as usize;
        if self.buffer.len() < 4 + length {
            return None;
        }
        self.buffer.advance(4);
        Some(self.buffer.split_to(length))
    }

    async fn read_frame(&mut self) -> Result<BytesMut, LoadError> {
        loop {
            if let Some(frame) = self.next_frame() {
                return Ok(frame);
            }
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into());
            }
        }
    }

    async fn make_node(&mut self, index: usize, bytes: usize) -> Result<(), LoadError> {
        let xid = self.request(op::CREATE, |out| {
            out.string(&path(index));
            out.buffer(&vec![b'x'; bytes]);
            write_acl(&acl::OPEN, out);
            out.int(0);
        });
        self.stream.write_all(&self.out).await?;
        self.out.clear();
        let reply = self.read_frame().await?;
        const NODE_EXISTS: i32 = -110;
        match check(&reply, xid) {
            // The node exists since an earlier load.
            Err(LoadError::Wrong { code: NODE_EXISTS, .. }) => Ok(()),
            other => other,
        }
    }

    async fn ask(
        mut self,
        ask: Ask,
        index: usize,
        window: usize,
        bytes: usize,
        from: Instant,
        until: Instant,
    ) -> Result<Vec<Duration>, LoadError> {
        let (path, data) = (path(index), vec![b'y'; bytes]);
        let mut under_way: VecDeque<(i32, Instant)> = VecDeque::new();
        let mut latencies = Vec::new();
        loop {
            let now = Instant::now();
            while now < until && under_way.len() < window {
                let xid = match ask {
                    Ask::Get => self.request(op::GET_DATA, |out| {
                        out.string(&path);
                        out.bool(false);
                    }),
                    Ask::Set => self.request(op::SET_DATA, |out| {
                        out.string(&path);
                        out.buffer(&data);
                        out.int(-1);
                    }),
                };
                under_way.push_back((xid, now));
            }
            if !self.out.is_empty() {
                self.stream.write_all(&self.out).await?;
                self.out.clear();
            }
            if under_way.is_empty() {
                return Ok(latencies);
            }
            let mut reply = Some(self.read_frame().await?);
            let now = Instant::now();
            while let Some(frame) = reply {
                let Some((xid, asked)) = under_way.pop_front() else { break };
                check(&frame, xid)?;
                if (from..until).contains(&now) {
                    latencies.push(now - asked);
                }
                reply = self.next_frame();
            }
        }
    }
}

fn path(index: usize) -> String {
    format!("/lockstep-load-{index}")
}

/// Checks that `reply` is the reply to request `asked` and reports no error.
fn check(reply: &[u8], asked: i32) -> Result<(), LoadError> {
    let mut reader = Reader::new(reply);
    let (answered, _, code) = (reader.int()?, reader.long()?, reader.int()?);
    if (answered, code) == (asked, 0) { Ok(()) } else { Err(LoadError::Wrong { asked, answered, code }) }
}
