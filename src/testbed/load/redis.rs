//! A minimal Redis client with one connection. It never reconnects, because a client must not notice a failover: each
//! error is a failure of the VM.

use std::io::{BufRead, BufReader, Error, ErrorKind, Read, Result, Write};
use std::net::{SocketAddr, TcpStream};

use crate::TIMEOUT;

/// An answer of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// `+`
    Simple(String),
    /// `-`
    Error(String),
    /// `:`
    Integer(i64),
    /// `$`; `None`: nil.
    Bulk(Option<Vec<u8>>),
    /// `*`
    Array(Vec<Reply>),
}

/// The largest bulk string or array that is accepted.
const LIMIT: usize = 64 << 20;

/// A connection to a server.
pub struct Connection {
    stream: BufReader<TcpStream>,
}

/// Connects to a server of a guest from this thread's network.
pub fn connect(address: SocketAddr) -> Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_nodelay(true)?;
    // Whoever waits for clients has given up before.
    stream.set_read_timeout(Some(2 * TIMEOUT))?;
    Ok(BufReader::new(stream))
}

impl Connection {
    /// Connects from this thread's network.
    pub fn open(address: SocketAddr) -> Result<Connection> {
        Ok(Connection { stream: connect(address)? })
    }

    /// Another handle for the connection, to close it from outside.
    pub fn socket(&self) -> Result<TcpStream> {
        self.stream.get_ref().try_clone()
    }

    /// Sends a request and returns its answer.
    pub fn ask(&mut self, words: &[&str]) -> Result<Reply> {
        let mut request = format!("*{}\r\n", words.len());
        for word in words {
            request.push_str(&format!("${}\r\n{word}\r\n", word.len()));
        }
        self.stream.get_mut().write_all(request.as_bytes())?;
        self.receive().map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => Error::new(ErrorKind::TimedOut, "the server does not answer"),
            ErrorKind::UnexpectedEof => Error::new(ErrorKind::UnexpectedEof, "the server closed the connection"),
            _ => error,
        })
    }

    /// Sends a request that has only one right answer, and checks that.
    pub fn expect(&mut self, words: &[&str], right: &Reply) -> Result<()> {
        match self.ask(words)? {
            reply if reply == *right => Ok(()),
            reply => Err(nonsense(&format!("{reply:?} to {}", words[0]))),
        }
    }

    /// The number in a key; 0 if the key does not exist.
    pub fn number(&mut self, key: &str) -> Result<i64> {
        let reply = self.ask(&["GET", key])?;
        match &reply {
            Reply::Bulk(None) => Some(0),
            Reply::Bulk(Some(digits)) => std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok()),
            Reply::Simple(_) | Reply::Error(_) | Reply::Integer(_) | Reply::Array(_) => None,
        }
        .ok_or_else(|| nonsense(&format!("{reply:?} to GET")))
    }

    fn receive(&mut self) -> Result<Reply> {
        let line = self.line()?;
        let (kind, rest) = line.split_at_checked(1).ok_or_else(|| nonsense("an empty line"))?;
        let length = || rest.parse::<usize>().ok().filter(|&length| length <= LIMIT).ok_or_else(|| nonsense(&line));
        Ok(match kind {
            "+" => Reply::Simple(rest.into()),
            "-" => Reply::Error(rest.into()),
            ":" => Reply::Integer(rest.parse().map_err(|_| nonsense(&line))?),
            "$" if rest == "-1" => Reply::Bulk(None),
            "$" => {
                let mut bytes = vec![0; length()? + 2];
                self.stream.read_exact(&mut bytes)?;
                if !bytes.ends_with(b"\r\n") {
                    return Err(nonsense("a bulk string of another length"));
                }
                bytes.truncate(bytes.len() - 2);
                Reply::Bulk(Some(bytes))
            }
            "*" => Reply::Array((0..length()?).map(|_| self.receive()).collect::<Result<_>>()?),
            _ => return Err(nonsense(&line)),
        })
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.stream.by_ref().take(4096).read_line(&mut line)?;
        match line.strip_suffix("\r\n") {
            Some(whole) => Ok(whole.into()),
            None if line.is_empty() => Err(ErrorKind::UnexpectedEof.into()),
            None => Err(nonsense(&line)),
        }
    }
}

fn nonsense(what: &str) -> Error {
    Error::new(ErrorKind::InvalidData, format!("no answer of a Redis server: {what}"))
}
