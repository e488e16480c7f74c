//! A minimal PostgreSQL client with one connection that it never reopens.

use std::io::{BufReader, Error, ErrorKind, Read, Result, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use lockstep_testbed::load::redis::connect;
use lockstep_testbed::site::{Namespace, SERVER, Site};

use crate::computers::Computers;

/// A row. SQL's null is an empty string.
pub type Row = Vec<String>;

/// The protocol version, 3.0.
const VERSION: [u8; 4] = [0, 3, 0, 0];

/// Where a PostgreSQL server runs.
pub trait Server {
    /// Opens a session from the clients' computer.
    fn connect(&self) -> Result<Session>;
}

impl Server for Site {
    fn connect(&self) -> Result<Session> {
        Session::open(&self.client())
    }
}

/// Through the `lockstep forward` of the computer `you`.
impl Server for Computers {
    fn connect(&self) -> Result<Session> {
        Session::start(self.within("you", || connect((Ipv4Addr::LOCALHOST, 5432).into()))?)
    }
}

/// A session of the user `postgres`, who needs no password.
pub struct Session {
    stream: BufReader<TcpStream>,
}

impl Session {
    /// Connects from a namespace to the site's guest.
    pub fn open(namespace: &Namespace) -> Result<Session> {
        let server = SocketAddr::new(SERVER.ip(), 5432);
        Session::start(namespace.within(|| connect(server)).map_err(Error::other)??)
    }

    fn start(stream: BufReader<TcpStream>) -> Result<Session> {
        let mut session = Session { stream };
        session.send(&[&VERSION[..], b"user\0postgres\0\0"].concat())?;
        session.answer()?;
        Ok(session)
    }

    /// Another handle for the connection, to close it from outside.
    pub fn socket(&self) -> Result<TcpStream> {
        self.stream.get_ref().try_clone()
    }

    /// Runs a statement and returns its rows. After an error, the session cannot be used any more.
    pub fn ask(&mut self, statement: &str) -> Result<Vec<Row>> {
        self.stream.get_mut().write_all(b"Q")?;
        self.send(&[statement.as_bytes(), b"\0"].concat())?;
        self.answer()
    }

    /// Sends the length and the rest of a message.
    fn send(&mut self, body: &[u8]) -> Result<()> {
        let length = (body.len() as u32 + 4).to_be_bytes();
        self.stream.get_mut().write_all(&[&length, body].concat())
    }

    /// Reads until the server is ready for the next statement.
    fn answer(&mut self) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        loop {
            let mut head = [0; 5];
            self.stream.read_exact(&mut head)?;
            let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]).saturating_sub(4);
            let mut body = vec![0; length as usize];
            self.stream.read_exact(&mut body)?;
            match head[0] {
                b'D' => rows.push(row(&body).ok_or(ErrorKind::InvalidData)?),
                b'E' => return Err(Error::other(String::from_utf8_lossy(&body).replace('\0', " "))),
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }
}

/// Parses a row: the number of columns, then the length and text of each.
fn row(body: &[u8]) -> Option<Row> {
    let (count, mut rest) = body.split_first_chunk()?;
    let mut row = Row::new();
    for _ in 0..u16::from_be_bytes(*count) {
        let (length, columns) = rest.split_first_chunk()?;
        let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0);
        let (column, others) = columns.split_at_checked(length)?;
        row.push(String::from_utf8_lossy(column).into_owned());
        rest = others;
    }
    Some(row)
}
