//! Compares a failover of PostgreSQL under lockstep with one under Patroni, on the same hosts and with the same clients.

use anyhow::Context;
use lockstep_testbed::cluster::{Cluster, HOSTS, OPERATOR};
use lockstep_testbed::eventually;
use lockstep_testbed::process::{Process, run as run_words};
use lockstep_testbed::site::{NAMES, guests_address};
use lockstep_testbed::statistics::median;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::servers::{AS_POSTGRES, Server, Service};
use super::vm;
use crate::Bench;
use crate::postgres::programs;
use crate::python::PYTHON;
use crate::report::Row;

pub const NAME: &str = "cluster-patroni";

const CLIENTS: &str = include_str!("patroni.py");
/// Without these, a client would wait for a silent host for minutes.
const TIMEOUTS: &str = "connect_timeout=2 tcp_user_timeout=10000 keepalives_idle=2 keepalives_interval=2";
const PORT: u16 = 5432;

#[derive(Clone, Copy)]
enum System {
    Lockstep,
    Patroni,
    /// With the shortest lease that its releases accept, and a synchronous standby.
    TunedPatroni,
}

/// What happens to the host that serves the clients.
#[derive(Clone, Copy)]
enum Fault {
    PowerLoss,
    /// It reaches its clients, but no other host.
    Isolation,
}

/// What the clients have seen.
#[derive(serde::Deserialize)]
struct Seen {
    /// Commits a second, before the fault.
    rate: f64,
    /// The longest time that a client has waited for an answer.
    outage_s: f64,
    /// Acknowledged commits that the successor lacks.
    lost: f64,
    /// Clients that have lost their connection.
    broken: f64,
}

impl Fault {
    fn strike(self, cluster: &Cluster, host: usize) -> anyhow::Result<()> {
        let network = cluster.network(host);
        match self {
            Fault::PowerLoss => {
                // Its kernel must not close the connections.
                run_words(&format!("ip -n {network} link set guests down"))?;
                network.signal(Signal::SIGKILL);
            }
            Fault::Isolation => {
                let others = Vec::from_iter(HOSTS.into_iter().filter(|it| *it != host).map(guests_address)).join(",");
                for rule in ["INPUT -s", "OUTPUT -d"] {
                    run_words(&format!("ip netns exec {network} iptables -w -A {rule} {others} -j DROP"))?;
                }
            }
        }
        Ok(())
    }
}

/// The connection string for the writable server among these hosts.
fn writable_among(hosts: impl IntoIterator<Item = String>) -> String {
    let hosts = Vec::from_iter(hosts).join(",");
    format!("host={hosts} port={PORT} user=postgres target_session_attrs=read-write {TIMEOUTS}")
}

/// The result of a query at the writable server among these hosts.
fn query(cluster: &Cluster, hosts: &[usize], query: &str) -> Option<String> {
    let (psql, server) = (programs().ok()?.join("psql"), writable_among(hosts.iter().copied().map(guests_address)));
    let words = [psql.to_str()?, "--no-psqlrc", "--tuples-only", "--no-align", "--command", query, &server];
    Some(cluster.start_on(OPERATOR, words).ok()?.succeeds().ok()?.trim().into())
}

fn start_etcd(cluster: &Cluster, host: usize) -> anyhow::Result<Process> {
    let peers = HOSTS.map(|host| format!("{}=http://{}:2380", NAMES[host], guests_address(host))).join(",");
    let (name, own) = (NAMES[host], format!("http://{}", guests_address(host)));
    let words = format!(
        "etcd --name {name} --data-dir /var/lib/etcd --initial-cluster {peers} --listen-peer-urls {own}:2380 \
         --initial-advertise-peer-urls {own}:2380 --listen-client-urls {own}:2379 --advertise-client-urls {own}:2379"
    );
    cluster.start_on(host, words.split(' '))
}

/// `shared`: the settings that the hosts keep in etcd.
fn start_patroni(cluster: &Cluster, host: usize, shared: &Value) -> anyhow::Result<Process> {
    const HOME: &str = "/var/lib/patroni";
    let [api, server] = [8008, PORT].map(|port| format!("{}:{port}", guests_address(host)));
    let settings = json!({
        "scope": "bench",
        "name": NAMES[host],
        "restapi": { "listen": api, "connect_address": api },
        "etcd3": { "hosts": HOSTS.map(|host| format!("{}:2379", guests_address(host))) },
        "bootstrap": { "dcs": shared, "pg_hba": ["host all all all trust", "host replication all all trust"] },
        "postgresql": {
            "listen": server,
            "connect_address": server,
            "data_dir": format!("{HOME}/data"),
            "bin_dir": programs()?,
            "authentication": { "superuser": { "username": "postgres" }, "replication": { "username": "postgres" } },
            "parameters": { "unix_socket_directories": HOME },
        },
    });
    let script = format!(
        "mkdir {HOME}; cd {HOME}; chown postgres .; printf %s \"$0\" >patroni.yml
         HOME={HOME} exec {AS_POSTGRES} patroni patroni.yml"
    );
    cluster.start_on(host, ["sh", "-ec", &script, &settings.to_string()])
}

/// Starts Patroni with its leader on the first host, and waits until both standbys follow.
fn start_on_all_hosts(cluster: &Cluster, is_tuned: bool, processes: &mut Vec<Process>) -> anyhow::Result<()> {
    let tuned = json!({ "ttl": 20, "loop_wait": 2, "retry_timeout": 3, "synchronous_mode": true });
    let (shared, states) = if is_tuned { (tuned, "async sync") } else { (json!({}), "async async") };
    let standbys = "select string_agg(sync_state, ' ' order by sync_state) from pg_stat_replication \
                    where state = 'streaming' and application_name <> 'pg_basebackup'";
    for host in HOSTS {
        processes.push(start_etcd(cluster, host)?);
    }
    for host in HOSTS {
        let patroni = start_patroni(cluster, host, &shared)?;
        eventually("Patroni has a leader", || {
            query(cluster, &[0], "select 1").or(patroni.has_ended().then(String::new))
        })?;
        anyhow::ensure!(!patroni.has_ended(), "Patroni has ended: {}", patroni.said().join(" / "));
        processes.push(patroni);
    }
    eventually("both standbys follow", || query(cluster, &[0], standbys).filter(|found| found == states)).map(drop)
}

fn fail_over(system: System, fault: Fault) -> anyhow::Result<Seen> {
    // The cluster ends first: the children of these keep their outputs open.
    let (mut processes, mut forwarded) = (Vec::new(), None);
    let cluster = &Cluster::with_slow_disk()?;
    let (host, server) = match system {
        System::Lockstep => {
            let image = Service::Postgres.image(cluster)?;
            forwarded = Some(Server::protected(cluster, Service::Postgres, &image, PORT, "")?);
            (vm::primary(cluster, &format!("vm-{PORT}"))?.0, writable_among(["127.0.0.1".into()]))
        }
        System::Patroni | System::TunedPatroni => {
            start_on_all_hosts(cluster, matches!(system, System::TunedPatroni), &mut processes)?;
            (0, writable_among(HOSTS.map(guests_address)))
        }
    };
    let clients = cluster.start_on(OPERATOR, [PYTHON, "-c", CLIENTS, &server])?;
    clients.hears("that it counts", |line| (line == "counting").then_some(()))?;
    fault.strike(cluster, host)?;
    match forwarded {
        Some(_) => vm::protected_without(cluster, NAMES[host])?,
        None => drop(eventually("another leader", || query(cluster, &HOSTS[1..], "select 1"))?),
    }
    clients.signal(Signal::SIGTERM);
    let printed = clients.succeeds()?;
    serde_json::from_str(&printed).with_context(|| format!("the clients printed {printed:?}"))
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let systems =
        [("lockstep", System::Lockstep), ("Patroni", System::Patroni), ("Patroni, tuned", System::TunedPatroni)];
    let (times, mut rows) = (bench.size(1, 3), bench.rows());
    for (what, fault) in [("loses its power", Fault::PowerLoss), ("reaches only its clients", Fault::Isolation)] {
        for (name, system) in systems {
            let sample = |time| {
                bench.say(format!("{NAME}: the host {what}, {name}, {time} of {times}"));
                fail_over(system, fault)
            };
            let all = (1..=times).map(sample).collect::<anyhow::Result<Vec<_>>>()?;
            let of = |figure: fn(&Seen) -> f64| median(&Vec::from_iter(all.iter().map(figure)));
            let [lost, broken, rate] = [of(|it| it.lost), of(|it| it.broken), of(|it| it.rate)];
            let row = Row::new(NAME, format!("the host {what}: outage of {name}"), of(|it| it.outage_s), "s");
            rows.push(
                row.note(format!("{lost:.0} commits lost, {broken:.0} of 8 connections broken; {rate:.0} commits/s")),
            );
        }
    }
    Ok(rows.into())
}
