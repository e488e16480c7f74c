//! Tests the project of `docs/guide/compose.md`: WordPress on Apache, with MariaDB and Redis, in the README's cluster.
//! Its images are made of Debian's packages and the files beside this one.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Mutex;
use std::sync::mpsc::{self, TryRecvError};

use serde_json::json;
use support::computers::Computers;
use support::readme::HOSTS;
use support::registry::{Image, Layer, Registry, digest};
use support::{PATIENCE, eventually, scratch};

use crate::compose::has_healed;

const GUIDE: &str = include_str!("../../../docs/guide/compose.md");

fn push_images(registry: &Registry) {
    let layers = scratch().join(digest(include_bytes!("layers")).replace("sha256:", "wordpress-"));
    if !layers.exists() {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/commands/wordpress/layers");
        assert!(Command::new(script).arg(&layers).status().unwrap().success());
    }
    let image = |service: &str, command: &[&str], own: Layer| {
        let config = json!({ "Cmd": command, "Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin"] });
        Image::busybox(config).with(fs::read(layers.join(format!("{service}.tar.gz"))).unwrap()).with(own.gzip())
    };
    let web = Layer::default()
        .file("usr/local/bin/start", include_str!("web.sh"))
        .file("usr/share/wordpress/wp-config.php", include_str!("wp-config.php"))
        .file("usr/share/plugins/plugin.php", include_str!("plugin.php"));
    let db = Layer::default()
        .file("usr/local/bin/start", include_str!("db.sh"))
        .file("usr/local/bin/healthcheck.sh", "#!/bin/sh\nexec mariadb-admin ping\n");
    let cache = Layer::default().directory("data", 0o755, 0);
    registry.push("wordpress:6", &image("web", &["start"], web));
    registry.push("mariadb:11", &image("db", &["start"], db));
    registry.push("redis:7", &image("cache", &["redis-server", "--dir", "/data", "--protected-mode", "no"], cache));
}

/// A visitor of the blog, on one connection. No request is repeated.
struct Visitor {
    connection: BufReader<TcpStream>,
    /// See `plugin.php`.
    connections: Option<String>,
    requests: u64,
}

impl Visitor {
    fn new(computers: &Computers) -> Option<Self> {
        let connection = computers.within("you", || TcpStream::connect("127.0.0.1:8080")).ok()?;
        connection.set_read_timeout(Some(PATIENCE)).unwrap();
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
    fn asks(&mut self, path: &str, form: &str, status: u16) -> String {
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
        let connections = header("X-Connections: ").expect("the plugin has run");
        assert_eq!(self.connections.get_or_insert_with(|| connections.into()), connections, "a connection is new");
        self.requests += 1;
        body
    }

    /// Leaves a comment, and finds it in the feed.
    fn comments(&mut self, name: &str) -> String {
        let text = format!("{name}-{}", self.requests);
        let form = format!("comment_post_ID=1&author={name}&email={name}%40example.org&comment={text}");
        self.asks("/wp-comments-post.php", &form, 302);
        assert!(self.asks("/?feed=comments-rss2", "", 200).contains(&format!("[{text}]")), "{text} is missing");
        text
    }
}

/// `up` does not wait until a service without a health check listens.
fn listens(computers: &Computers) -> Option<()> {
    let mut connection = Visitor::new(computers)?.connection;
    connection.get_mut().write_all(b"OPTIONS * HTTP/1.0\r\n\r\n").ok()?;
    connection.fill_buf().is_ok_and(|answer| answer.starts_with(b"HTTP/")).then_some(())
}

#[test]
#[ignore = "downloads Debian's packages: scripts/campaign wordpress"]
fn no_request_fails_while_each_host_is_lost_in_turn() {
    let registry = Registry::start();
    push_images(&registry);
    let mut computers = Computers::cluster(&["a", "b", "c", "you"], 3);
    computers.reach_registry("you", &registry);
    let project = GUIDE.split("```yaml\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    computers.start_typing("you", "cat >compose.yaml; echo PASSWORD=secret >.env", project, true).ends().unwrap();
    computers.run("you", "lockstep compose up -d");
    computers.run("you", "setsid --fork lockstep forward blog-web 8080:80 </dev/null >/mnt/forward.log 2>&1");
    eventually("Apache listens", || listens(&computers));
    let mut visitors = ["ann", "bob"].map(|name| (name, Visitor::new(&computers).unwrap()));
    let form = "weblog_title=Lockstep&user_name=admin&admin_password=p&admin_password2=p&admin_email=a%40example.org";
    assert!(visitors[0].1.asks("/wp-admin/install.php?step=2", form, 200).contains("Success!"));
    println!("WordPress is installed");

    let comments = Mutex::new(Vec::new());
    for host in HOSTS {
        eventually("all is protected", || has_healed(&computers).then_some(()));
        println!("{}", computers.run("you", "lockstep vms"));
        std::thread::scope(|scope| {
            let (has_begun, begun) = mpsc::channel();
            let _until_crashed = visitors.each_mut().map(|(name, visitor)| {
                let ((until_crashed, crashed), has_begun, comments) =
                    (mpsc::channel::<()>(), has_begun.clone(), &comments);
                scope.spawn(move || {
                    let mut comment = || {
                        let text = visitor.comments(name);
                        comments.lock().unwrap().push(text);
                    };
                    comment();
                    has_begun.send(()).unwrap();
                    drop(has_begun);
                    while crashed.try_recv() == Err(TryRecvError::Empty) {
                        comment();
                    }
                    comment();
                });
                until_crashed
            });
            drop(has_begun);
            assert_eq!(begun.iter().count(), 2);
            computers.crash(host);
        });
        println!("{host} was lost; {} comments so far", comments.lock().unwrap().len());
        computers.run(host, "true");
    }

    let mut comments = comments.into_inner().unwrap();
    assert!(visitors[1].1.asks("/?p=1", "", 200).contains(comments.last().unwrap()));
    let query = |sql: &str| computers.run("you", &format!("lockstep compose exec -T db mariadb -N blog -e \"{sql}\""));
    let stored = query("SELECT comment_content FROM wp_comments WHERE comment_ID > 1");
    let mut stored: Vec<&str> = stored.lines().collect();
    comments.sort_unstable();
    stored.sort_unstable();
    assert_eq!(stored, comments);
    let aborted = query("SHOW GLOBAL STATUS WHERE Variable_name IN ('Aborted_clients', 'Aborted_connects')");
    assert_eq!(aborted, "Aborted_clients\t0\nAborted_connects\t0\n");
    let requests: u64 = visitors.iter().map(|(_, visitor)| visitor.requests).sum();
    let counted = computers.run("you", r"lockstep compose exec -T cache sh -c 'echo GET requests | nc 127.0.0.1 6379'");
    assert_eq!(counted.lines().last(), Some(&*requests.to_string()));
    println!("{requests} requests through three lost hosts: none failed, and no connection broke");
}
