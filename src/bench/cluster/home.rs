//! Measures a home server's usual state: its services run, and nobody asks them anything.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use lockstep_testbed::cluster::{Cluster, HOSTS, OPERATOR};
use lockstep_testbed::site::guests_address;
use lockstep_testbed::statistics::median;
use lockstep_testbed::{TIMEOUT, eventually};

use super::servers::{Service, image_of, protect};
use super::usage::Usage;
use super::{threads, vm};
use crate::earlier_release::Both;
use crate::postgres::programs;
use crate::report::{Row, Target};
use crate::{Bench, pause};

pub const NAME: &str = "idle";

const SLEEPERS: u16 = 3;
const PROGRAMS: [&str; 5] =
    ["/usr/bin/setpriv", "/usr/bin/redis-server", "/usr/sbin/nginx", "/usr/sbin/mosquitto", "/usr/bin/python3"];
const NGINX: &str = "echo 'user root; daemon off; pid /tmp/pid; events {}
    http { access_log /data/access; server { listen 8080; return 200; } }' >/tmp/nginx.conf
    mkdir -p /var/lib/nginx; exec nginx -e /data/errors -c /tmp/nginx.conf";
const MOSQUITTO: &str = "printf 'user root\\nlistener 1883\\nallow_anonymous true\\n' >/tmp/mosquitto.conf
    printf 'persistence true\\npersistence_location /data/\\n' >>/tmp/mosquitto.conf; exec mosquitto -c /tmp/mosquitto.conf";
const HTTP_REQUEST: &[u8] = b"GET / HTTP/1.0\r\n\r\n";

/// The five services: their ports, their scripts, and a request that each one answers.
fn services() -> anyhow::Result<[(u16, String, &'static [u8]); 5]> {
    Ok([
        // `SSLRequest`
        (5432, Service::Postgres.script("/data/own", 5432)?, b"\0\0\0\x08\x04\xd2\x16\x2f"),
        (6379, Service::Redis.script("/data/own", 6379)?, b"PING\r\n"),
        (8080, NGINX.into(), HTTP_REQUEST),
        // `CONNECT`
        (1883, MOSQUITTO.into(), b"\x10\x0c\0\x04MQTT\x04\x02\0\0\0\0"),
        (8000, "cd /data; exec /usr/bin/python3 -m http.server 8000".into(), HTTP_REQUEST),
    ])
}

/// What all hosts use in a second.
#[derive(Clone, Copy)]
struct Rates {
    wakeups: f64,
    cpu_ms: f64,
    written_bytes: f64,
}

impl Rates {
    /// The rates' average over a minute or two, after the hosts had `settle` seconds to come to rest.
    fn of(bench: &Bench, cluster: &Cluster, what: &str, settle: u64) -> anyhow::Result<Self> {
        bench.say(format!("{NAME}: {what}"));
        bench.block_on(pause(Duration::from_secs(settle)));
        let wait = || {
            let began = Instant::now();
            bench.block_on(pause(Duration::from_secs(bench.size(60, 120))));
            Ok(began.elapsed().as_secs_f64())
        };
        let (usage, (threads, seconds)) = Usage::of(cluster, || threads::during(cluster, &HOSTS, wait))?;
        Ok(Rates {
            wakeups: threads.iter().map(|thread| thread.wakeups).sum::<u64>() as f64 / seconds,
            cpu_ms: usage.hosts_ms() / seconds,
            written_bytes: usage.written_bytes / seconds,
        })
    }

    /// What each of so many VMs adds to an `empty` cluster.
    fn above(self, empty: Rates, vms: u16) -> Self {
        let each = |rate: fn(Rates) -> f64| (rate(self) - rate(empty)) / f64::from(vms);
        Rates {
            wakeups: each(|it| it.wakeups),
            cpu_ms: each(|it| it.cpu_ms),
            written_bytes: each(|it| it.written_bytes),
        }
    }

    fn mb_an_hour_to_each_disk(self) -> f64 {
        self.written_bytes * 3600.0 / 1e6 / HOSTS.len() as f64
    }
}

struct Figures {
    empty: Rates,
    sleeper: Rates,
    services: Rates,
    /// The medians of the services' first answers after their rest, and of the next ones.
    answers_ms: [f64; 2],
}

/// The time from a new connection to the first byte of its answer.
fn answer_ms(cluster: &Cluster, port: u16, request: &[u8]) -> anyhow::Result<f64> {
    let ask = || {
        let began = Instant::now();
        let mut stream = TcpStream::connect((guests_address(0), port))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request)?;
        stream.read_exact(&mut [0]).map(|()| began.elapsed().as_secs_f64() * 1e3)
    };
    Ok(cluster.network(OPERATOR).within(ask)??)
}

fn measure(bench: &Bench) -> anyhow::Result<Figures> {
    let (cluster, services) = (&Cluster::start()?, services()?);
    let programs = Vec::from_iter(PROGRAMS.map(Into::into).into_iter().chain([programs()?.join("initdb")]));
    let image = image_of(cluster, "services", &programs)?;
    let empty = Rates::of(bench, cluster, "no VM", 10)?;

    let ports = 9000..9000 + SLEEPERS;
    ports.clone().try_for_each(|port| protect(cluster, &image, port, "", "exec sleep infinity"))?;
    vm::protected(cluster, "vm-9000")?;
    let sleeper = Rates::of(bench, cluster, "VMs that sleep", bench.size(15, 80))?.above(empty, SLEEPERS);
    vm::protected(cluster, "vm-9000")?;
    for port in ports {
        cluster.lockstep(0, ["rm", "--force", &format!("vm-{port}")])?.succeeds()?;
    }

    for (port, script, request) in &services {
        protect(cluster, &image, *port, "", script)?;
        eventually(&format!("port {port} answers"), || answer_ms(cluster, *port, request).ok())?;
    }
    vm::protected(cluster, "vm-5432")?;
    // A new database is not idle in its first minutes, in which autovacuum visits its catalogues.
    let idle = Rates::of(bench, cluster, "five services", bench.size(20, 140))?;
    let answers = || {
        let times = services.iter().map(|(port, _, request)| answer_ms(cluster, *port, request));
        anyhow::Ok(median(&times.collect::<Result<Vec<_>, _>>()?))
    };
    let answers_ms = [answers()?, answers()?];
    vm::protected(cluster, "vm-5432")?;
    Ok(Figures { empty, sleeper, services: idle, answers_ms })
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let both = Both::measure(|| measure(bench))?;
    let wakeups = |what, rates: Rates| Row::new(NAME, what, rates.wakeups, "/s");
    let cpu = |what, rates: Rates| Row::new(NAME, what, rates.cpu_ms / 10.0, "% of a core");
    let bytes = |what, rates: Rates| Row::new(NAME, what, rates.mb_an_hour_to_each_disk(), "MB/h");
    let [fifth, half] = [0.2, 0.5].map(|most| Some(Target::AtMost(most)));
    let Figures { empty, answers_ms: [first_ms, next_ms], .. } = both.own;
    let rows = [
        vec![cpu("an empty cluster: processor time", empty).note(format!(
            "{:.0} wake-ups a second, {:.0} MB/h to each disk",
            empty.wakeups,
            empty.mb_an_hour_to_each_disk()
        ))],
        both.rows(None, |it| wakeups("a sleeping VM adds: wake-ups", it.sleeper).target(Target::AtMost(80.0))),
        both.rows(fifth, |it| bytes("  bytes to each disk", it.sleeper)),
        both.rows(half, |it| cpu("a cluster with five idle services: processor time", it.services)),
        both.rows(half, |it| bytes("  bytes to each disk", it.services)),
        both.rows(None, |it| wakeups("  wake-ups", it.services)),
        vec![
            Row::new(NAME, "  their first answer after that: median", first_ms, "ms")
                .note(format!("the next {next_ms:.1} ms")),
        ],
    ];
    Ok(rows.concat())
}
