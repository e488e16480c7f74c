//! The load on a web application at port 8080 of the computer `you`, while a host is lost.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;

use support::computers::Computers;
use support::{TIMEOUT, count_from, eventually};

use crate::compose::has_healed;

/// A visitor, on one connection. No request is repeated.
pub struct Visitor {
    connection: BufReader<TcpStream>,
    /// The header `X-Connections`, in which the application names the connections that it has used.
    connections: Option<String>,
    pub requests: u64,
}

impl Visitor {
    pub fn new(computers: &Computers) -> Option<Self> {
        let connection = computers.within("you", || TcpStream::connect("127.0.0.1:8080")).ok()?;
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        Some(Visitor { connection: BufReader::new(connection), connections: None, requests: 0 })
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.connection.read_line(&mut line).unwrap(), 0, "the connection has ended");
        line.trim_end().to_owned()
    }

    fn read(&mut self, bytes: u64, body: &mut Vec<u8>) {
        assert_eq!(self.connection.by_ref().take(bytes).read_to_end(body).unwrap() as u64, bytes);
    }

    /// Posts a form, or gets the page if that is empty. Returns the body of an answer with this status.
    pub fn asks(&mut self, path: &str, form: &str, status: u16) -> String {
        let (method, length) = (if form.is_empty() { "GET" } else { "POST" }, form.len());
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: localhost:8080\r\nContent-Type: application/x-www-form-urlencoded\r\n\
             Content-Length: {length}\r\n\r\n{form}"
        );
        self.connection.get_mut().write_all(request.as_bytes()).unwrap();
        let head: Vec<String> = std::iter::repeat_with(|| self.line()).take_while(|line| !line.is_empty()).collect();
        let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
        let mut body = Vec::new();
        match header("Content-Length: ") {
            Some(length) => self.read(length.parse().unwrap(), &mut body),
            None => loop {
                let chunk = u64::from_str_radix(&self.line(), 16).unwrap();
                self.read(chunk, &mut body);
                self.line();
                if chunk == 0 {
                    break;
                }
            },
        }
        let body = String::from_utf8(body).unwrap();
        assert!(head[0].starts_with(&format!("HTTP/1.1 {status} ")), "{path}: {head:#?}\n{body}");
        let connections = header("X-Connections: ").expect("the application names its connections");
        assert_eq!(self.connections.get_or_insert_with(|| connections.into()), connections, "a connection is new");
        self.requests += 1;
        body
    }
}

/// `up` does not wait until a service without a health check listens.
pub fn listens(computers: &Computers) -> Option<()> {
    let mut connection = Visitor::new(computers)?.connection;
    connection.get_mut().write_all(b"OPTIONS * HTTP/1.0\r\n\r\n").ok()?;
    connection.fill_buf().is_ok_and(|answer| answer.starts_with(b"HTTP/")).then_some(())
}

/// Cuts a host's power while each visitor, who has a name, repeats a `visit`. Returns what the visits have returned.
pub fn while_host_is_lost<V: Send>(
    computers: &Computers,
    host: &str,
    visitors: &mut [(&str, V); 2],
    visit: fn(&mut V, &str) -> String,
) -> Vec<String> {
    eventually("all is protected", || has_healed(computers).then_some(()));
    println!("{}", computers.run("you", "lockstep vms"));
    let results = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let (has_begun, begun) = mpsc::channel();
        let _until_crashed = visitors.each_mut().map(|(name, visitor)| {
            let ((until_crashed, crashed), has_begun, results) = (mpsc::channel::<()>(), has_begun.clone(), &results);
            scope.spawn(move || {
                let mut once = || {
                    let result = visit(visitor, name);
                    results.lock().unwrap().push(result);
                };
                once();
                has_begun.send(()).unwrap();
                drop(has_begun);
                while crashed.try_recv() == Err(TryRecvError::Empty) {
                    once();
                }
                once();
            });
            until_crashed
        });
        drop(has_begun);
        assert_eq!(begun.iter().count(), 2);
        computers.crash(host);
        // Campaigns keep up the load while the VMs get new backups.
        std::thread::sleep(Duration::from_secs(count_from("LOCKSTEP_SECONDS", 0)));
    });
    let results = results.into_inner().unwrap();
    println!("{host} was lost during {} visits", results.len());
    results
}
