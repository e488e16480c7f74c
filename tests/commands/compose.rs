//! Tests `lockstep compose`, networks and Docker's commands in the README's cluster.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use serde_json::{Value, json};
use support::computers::{Computers, Layout};
use support::readme::{HOSTS, is_whole, status};
use support::registry::{Image, Layer, Registry};
use support::{TIMEOUT, eventually};

/// The time between two requests while a host dies.
const PAUSE: Duration = Duration::from_millis(20);

/// Each client of `front` has a connection of its own to `cache`, which publishes no port.
const COUNTER: &str = r#"
name: counter
services:
  front:
    image: redis:7
    command: nc -ll -p 7000 -e /relay
    mem_limit: 272m
    ports: ["7000:7000"]
    stop_grace_period: 0s
    depends_on: {cache: {condition: service_healthy}}
  cache:
    image: redis:7
    command: redis-server --dir /data --appendonly yes --protected-mode no --hz 1
    mem_limit: 272m
    volumes: ["data:/data"]
    healthcheck: {test: "nc 127.0.0.1 6379 -e true", interval: 5s, start_period: 1m, start_interval: 500ms}
volumes:
  data: {x-lockstep: {size: 32M}}
"#;

/// Joins its standard input to `cache`, and gives up long before a failover is over.
const RELAY: &str = r#"
#include <netdb.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <unistd.h>
int main(void) {
    struct addrinfo *cache, wanted = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM};
    struct pollfd ends[] = {{0, POLLIN}, {socket(AF_INET, SOCK_STREAM, 0), POLLIN}};
    if (setsockopt(ends[1].fd, SOL_TCP, TCP_USER_TIMEOUT, &(int){100}, sizeof(int))) return 1;
    if (getaddrinfo("cache", "6379", &wanted, &cache) || connect(ends[1].fd, cache->ai_addr, cache->ai_addrlen)) return 1;
    for (char bytes[512]; poll(ends, 2, -1) > 0;) {
        int from = !ends[0].revents, count = read(ends[from].fd, bytes, sizeof bytes);
        if (count <= 0 || write(ends[!from].fd, bytes, count) != count) return 0;
    }
}"#;

/// The program of this source in C.
pub fn compiled(source: &str) -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("main.c"), source).unwrap();
    let built = std::process::Command::new("gcc").args(["-o", "main", "main.c"]).current_dir(&directory).status();
    assert!(built.unwrap().success());
    std::fs::read(directory.path().join("main")).unwrap()
}

pub fn vms(computers: &Computers) -> Option<Vec<Value>> {
    let output = computers.start("you", "lockstep vms --json 2>/dev/null").ends().ok()?;
    Some(output.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect())
}

pub fn has_healed(computers: &Computers) -> bool {
    let is_protected = |vm: &Value| vm["condition"] == "protected" && vm["degraded"] != true;
    is_whole(&status(computers)) && vms(computers).is_some_and(|vms| vms.iter().all(is_protected))
}

/// A client that counts on one connection.
struct Client(BufReader<TcpStream>);

impl Client {
    fn connect(computers: &Computers) -> Self {
        // `up` does not wait until a service without a health check listens.
        eventually("the application answers", || {
            let mut connection = computers.within("you", || TcpStream::connect("127.0.0.1:7000")).ok()?;
            connection.set_read_timeout(Some(TIMEOUT)).unwrap();
            connection.write_all(b"PING\r\n").ok()?;
            let (mut connection, mut answer) = (BufReader::new(connection), String::new());
            connection.read_line(&mut answer).ok()?;
            (answer == "+PONG\r\n").then_some(Client(connection))
        })
    }

    /// Adds 1, and checks that the result is one more than `count`.
    fn adds_to(&mut self, count: &mut u64) {
        let mut answer = String::new();
        self.0.get_mut().write_all(b"INCR n\r\n").unwrap();
        self.0.read_line(&mut answer).unwrap();
        *count += 1;
        assert_eq!(answer, format!(":{count}\r\n"));
    }

    /// Sends nothing, and waits until the connection ends.
    fn sees_the_end(mut self) {
        assert_eq!(self.0.read_line(&mut String::new()).unwrap(), 0);
    }
}

#[test]
fn a_connection_between_services_survives_the_loss_of_each_host() {
    let registry = Registry::start();
    let redis = Layer::default().programs(&["/usr/bin/redis-server"]).file("relay", compiled(RELAY)).gzip();
    registry.push("redis:7", &Image::busybox(json!({ "Env": ["PATH=/usr/bin:/bin"] })).with(redis));
    let mut computers = Computers::cluster_in(Layout::Lan, &["a", "b", "c", "you"], 3);
    computers.reach_registry("you", &registry);
    computers.start_typing("you", "cat >compose.yaml", COUNTER, true).ends().unwrap();
    computers.run("you", "lockstep compose up -d");
    computers.run("you", "setsid --fork lockstep forward counter-front 7000 </dev/null >/mnt/forward.log 2>&1");
    computers.refuses("you", "lockstep network remove counter_default", "in use by `counter-cache`, `counter-front`");
    let (mut client, mut count) = (Client::connect(&computers), 0);
    assert!(computers.run("you", "lockstep logs -t --since 1d counter-cache").contains("Z 1:M "));

    for host in HOSTS {
        eventually("all is protected", || has_healed(&computers).then_some(()));
        if host == HOSTS[0] {
            // One host runs both ends.
            for vm in ["counter-front", "counter-cache"] {
                computers.run("you", &format!("lockstep place {vm} --primary {host}"));
            }
        }
        client.adds_to(&mut count);
        std::thread::scope(|scope| {
            let (_until_crashed, crashed) = mpsc::channel::<()>();
            let (client, count) = (&mut client, &mut count);
            scope.spawn(move || {
                while crashed.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                    client.adds_to(count);
                }
            });
            computers.crash(host);
        });
        client.adds_to(&mut count);
        computers.run(host, "true");
    }

    eventually("all is protected", || has_healed(&computers).then_some(()));
    assert_eq!(computers.run("you", "lockstep compose up -d").matches("nothing changes").count(), 2);
    client.adds_to(&mut count);
    let events = computers.run("you", "lockstep compose events --since 1d --until 0s cache");
    assert!(events.contains(" took-over counter-cache (service=cache, ") && !events.contains(" die "), "{events}");
    // The times of these lines may have been lost with the hosts' power.
    let logs = computers.run("you", "lockstep logs -t --since 1d counter-cache");
    println!("{logs}");
    assert!(logs.contains("Ready to accept connections"));
    assert_eq!(computers.run("you", "lockstep compose run --no-deps front echo once 2>/dev/null"), "once\n");
    computers.refuses("you", "lockstep rm counter-cache", "stop it first, or add --force");
    computers.run("you", "lockstep kill counter-cache");
    client.sees_the_end();
    computers.run("you", "lockstep start counter-cache");
    Client::connect(&computers).adds_to(&mut count);
    computers.run("you", "lockstep restart counter-cache; lockstep kill counter-front; lockstep start counter-front");
    Client::connect(&computers).adds_to(&mut count);
    computers.run("you", "lockstep rm --force counter-front");
    computers.refuses("you", "lockstep history counter-front", "have no log");
    computers.run("you", "lockstep compose down --volumes");
    assert_eq!(vms(&computers), Some(Vec::new()));
    assert_eq!(computers.run("you", "lockstep network list --json; lockstep volume list --json 2>/dev/null"), "");
}
