//! An application that shares its VM with PostgreSQL is updated under load, while hosts lose their power.
//!
//! `LOCKSTEP_ROUNDS` sets the number of updates, and `LOCKSTEP_SEED` the moments of the failures.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use support::computers::{Computers, Layout};
use support::readme::HOSTS;
use support::registry::{Image, Layer, Registry};
use support::{Random, TIMEOUT, count_from, eventually};

use crate::compose::has_healed;

const FILE: &str = r#"
name: shop
x-lockstep: {vm: all}
services:
  db:
    image: postgres:17
    environment: {POSTGRES_HOST_AUTH_METHOD: trust}
    mem_limit: 400m
    volumes: ["data:/var/lib/postgresql/data"]
    restart: unless-stopped
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], start_period: 5m, start_interval: 1s}
  app:
    image: app:${VERSION}
    entrypoint: /server
    mem_limit: 272m
    ports: ["8080:80"]
    restart: unless-stopped
    stop_signal: TERM
    stop_grace_period: 1m
    depends_on: {db: {condition: service_healthy}}
volumes:
  data:
"#;

/// Like any web server, it ends its requests before it stops.
const SERVER: &str = r#"#!/bin/sh
httpd -f -p 80 -h /www &
trap 'kill $!; while pidof httpd >/dev/null; do sleep 0.05; done; exit 0' TERM
wait
"#;

/// Commits the order whose number is the query, and answers with the application's version.
const ORDER: &str = r#"#!/bin/sh
psql -h db -U postgres -qc "insert into orders values ($QUERY_STRING)" && printf 'Content-Type: text/plain\r\n\r\n' && cat /version
"#;
const CLIENTS: usize = 3;
const PAUSE: Duration = Duration::from_millis(200);

/// Places an order on a new connection, and returns the version that has confirmed it.
fn order(number: u64) -> std::io::Result<u64> {
    let (mut connection, mut answer) = (TcpStream::connect("127.0.0.1:8080")?, String::new());
    connection.set_read_timeout(Some(2 * TIMEOUT))?;
    write!(connection, "GET /cgi-bin/order?{number} HTTP/1.0\r\n\r\n")?;
    connection.read_to_string(&mut answer)?;
    let version = answer.split_once("\r\n\r\n").and_then(|(_, body)| body.parse().ok());
    version.ok_or_else(|| std::io::Error::other(format!("the answer is {answer:?}")))
}

/// Ends the clients also if the test fails.
struct Ending<'a>(&'a AtomicBool);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

#[test]
fn updates_under_load_and_failures_refuse_nobody_and_spare_the_database() {
    let (rounds, seed) = (count_from("LOCKSTEP_ROUNDS", 20), count_from("LOCKSTEP_SEED", 1));
    println!("LOCKSTEP_SEED={seed}");
    let (registry, postgres, mut random) = (Registry::start(), Image::postgres(), Random::new(seed));
    registry.push("postgres:17", &postgres);
    let app = postgres.with(Layer::default().file("server", SERVER).file("www/cgi-bin/order", ORDER).gzip());
    for version in 0..=rounds {
        let own = Layer::default().file("version", version.to_string()).gzip();
        registry.push(&format!("app:{version}"), &app.clone().with(own));
    }
    let mut computers = Computers::cluster_in(Layout::Lan, &["a", "b", "c", "you"], 3);
    computers.reach_registry("you", &registry);
    let computers = &computers;
    computers.start_typing("you", "cat >compose.yaml", FILE, true).ends().unwrap();
    computers.run("you", "echo VERSION=0 >.env; lockstep compose up --wait");
    computers.run("you", "setsid --fork lockstep forward shop-all 8080:80 </dev/null >/mnt/forward.log 2>&1");
    let sql = |sql: &str| computers.run("you", &format!("lockstep compose exec -T db psql -U postgres -qAtc '{sql}'"));
    let started = sql("create table orders (number int primary key); select pg_postmaster_start_time()");
    eventually("the application answers", || computers.within("you", || order(0)).ok());

    let (next, has_ended) = (AtomicU64::new(1), AtomicBool::new(false));
    let client = || {
        let mut versions = Vec::new();
        while !has_ended.load(Relaxed) {
            let number = next.fetch_add(1, Relaxed);
            versions.push(order(number).unwrap_or_else(|error| panic!("order {number} has failed: {error}")));
            std::thread::sleep(PAUSE);
        }
        assert!(versions.is_sorted(), "an old version has answered after a new one: {versions:?}");
        versions
    };
    let seen: BTreeSet<u64> = std::thread::scope(|scope| {
        let (clients, ending) =
            (computers.within("you", || Vec::from_iter((0..CLIENTS).map(|_| scope.spawn(client)))), Ending(&has_ended));
        for version in 1..=rounds {
            eventually("all is protected", || has_healed(computers).then_some(()));
            computers.run("you", &format!("echo VERSION={version} >.env; lockstep compose pull app"));
            let (host, delay_ms) = (HOSTS[random.below(3) as usize], random.below(1500));
            let mut update = computers.start("you", "lockstep compose up -d");
            // Most failures are to hit the replacement itself, which begins with this line.
            if version % 4 != 0 {
                update.line_with("app: image: ");
            }
            std::thread::sleep(Duration::from_millis(delay_ms));
            computers.crash(host);
            println!("version {version}: {host} has failed after {delay_ms} ms\n{}", update.ends().unwrap());
            assert_eq!(computers.within("you", || order(next.fetch_add(1, Relaxed))).unwrap(), version);
            computers.run(host, "true");
        }
        drop(ending);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    assert!(seen.contains(&(rounds - 1)), "the clients have seen {seen:?}");
    let orders = next.load(Relaxed);
    assert_eq!(sql("select count(*), max(number) from orders"), format!("{orders}|{}\n", orders - 1));
    assert_eq!(sql("select pg_postmaster_start_time()"), started);
    println!("{rounds} updates, {orders} orders");
}
