//! Tests that real services do their job for a real client, keep its connection when the primary is killed, replay as
//! equivalent, and start again on their data. `catalogue.toml` has the services.
//! CI runs those that this host has; the campaign installs all.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

mod ageing;
mod catalogue;
mod data;
mod files;
mod sandbox;
mod table;
mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use support::{TIMEOUT, count_from};

use catalogue::{Service, service, services};
use files::Files;
use trial::Verdicts;

/// The longest wait for one step of a service. `LOCKSTEP_SECONDS` changes it.
fn timeout() -> Duration {
    Duration::from_secs(count_from("LOCKSTEP_SECONDS", TIMEOUT.as_secs()))
}

/// Tries a service with this host's own packages: a program, and one more file or directory.
fn of_this_host(service: &Service, program: &str, added: &str) -> Verdicts {
    let files = Files { directory: "/".into(), image: support::linux::image_with(program, added).into() };
    let directory = tempfile::tempdir().expect("a directory");
    trial::protected(service, &files, &directory.path().join("log")).unwrap()
}

/// If a client could connect again, the table would say nothing about connections.
#[test]
fn redis_passes_and_its_client_cannot_connect_again() {
    let mut redis = service("redis");
    redis.client += " 2>&1";
    redis.after.extend(["> connect guest 6379", "Connection refused"].map(str::to_owned));
    let verdicts = of_this_host(&redis, "redis-server", "/etc/redis");
    assert_eq!(verdicts.failure(), None, "{}", verdicts.said);
}

#[test]
fn etcd_passes() {
    let verdicts = of_this_host(&service("etcd"), "etcd", "/etc/default/etcd");
    assert_eq!(verdicts.failure(), None, "{}", verdicts.said);
}

#[test]
fn the_manual_has_every_service() {
    let names: BTreeSet<String> = services().into_iter().map(|service| service.name).collect();
    assert_eq!(names.len(), services().len(), "two services have the same name");
    assert_eq!(table::rows().into_keys().collect::<BTreeSet<_>>(), names, "run `scripts/campaign services`");
}

/// `LOCKSTEP_SERVICES` selects services and groups by name.
fn selected() -> Vec<Service> {
    let (names, all) = (std::env::var("LOCKSTEP_SERVICES").unwrap_or_default(), services());
    let names: Vec<&str> = names.split_whitespace().collect();
    let is_named = |service: &Service, name: &str| service.name == name || service.group == name;
    for name in &names {
        assert!(all.iter().any(|service| is_named(service, name)), "the catalogue has no service or group `{name}`");
    }
    all.into_iter().filter(|service| names.is_empty() || names.iter().any(|name| is_named(service, name))).collect()
}

/// Tries a service, and prints the result. The log of a failure stays.
fn report(service: &Service, files: &Files, is_native: bool) -> Verdicts {
    let (begun, directory) = (Instant::now(), tempfile::tempdir().expect("a directory"));
    let log = directory.path().join(format!("{}.lslog", service.name));
    let verdicts = if is_native { trial::native(service, files) } else { trial::protected(service, files, &log) };
    let verdicts = verdicts.unwrap_or_else(|error| panic!("{}: {error:#}", service.name));
    let took = format!("{} ({:.0} s)", service.name, begun.elapsed().as_secs_f64());
    if verdicts.failure().is_none() {
        println!("{took}: passed");
        return verdicts;
    }
    let mut text = verdicts.said.clone();
    if log.exists() {
        let _ = directory.keep();
        text += &format!("lockstep replay --show --strace {}\n", log.display());
    }
    let failures = verdicts.all().into_iter().filter_map(|verdict| Some(format!("{:#}", verdict.as_ref().err()?)));
    println!("{text}{took}: FAILED: {}", failures.collect::<Vec<_>>().join("; "));
    verdicts
}

/// For campaigns that read the services' programs.
#[test]
#[ignore = "downloads gigabytes: scripts/campaign service-files"]
fn the_packages_install() {
    for group in BTreeSet::from_iter(selected().into_iter().map(|service| service.group)) {
        println!("installed in {}", Files::install(&group).unwrap().directory.display());
    }
}

/// With `LOCKSTEP_NATIVE=1`, the services run on this host's kernel, and the table stays as it is.
#[test]
#[ignore = "downloads gigabytes: scripts/campaign services"]
fn the_catalogue() {
    let (selected, is_native) = (selected(), count_from("LOCKSTEP_NATIVE", 0) == 1);
    let groups: BTreeSet<&str> = selected.iter().map(|service| service.group.as_str()).collect();
    let prepare = if is_native { Files::install } else { Files::of };
    let files: BTreeMap<&str, Files> = groups.into_iter().map(|group| (group, prepare(group).unwrap())).collect();
    let (waiting, done) = (Mutex::new(selected.iter()), Mutex::new(Vec::new()));
    let next = || waiting.lock().unwrap().next();
    std::thread::scope(|scope| {
        // A trial often waits, and its replay uses only one processor.
        for _ in 0..count_from("LOCKSTEP_JOBS", 2) {
            scope.spawn(|| {
                while let Some(service) = next() {
                    let files = &files[service.group.as_str()];
                    let verdicts = report(service, files, is_native);
                    // The lock also guards the table, which keeps the rows of an interrupted campaign.
                    let mut done = done.lock().unwrap();
                    if !is_native {
                        table::update(service, table::row(service, &files.origin(service).unwrap(), &verdicts));
                    }
                    done.push((service, verdicts));
                }
            });
        }
    });
    let done = done.into_inner().unwrap();
    let failed = done.iter().filter(|(_, verdicts)| verdicts.failure().is_some()).map(|(service, _)| service);
    println!("{} of {} services passed", done.len() - failed.clone().count(), done.len());
    let unexplained = failed.filter(|service| is_native || service.cause.is_none());
    let unexplained: Vec<&str> = unexplained.map(|service| service.name.as_str()).collect();
    assert!(unexplained.is_empty(), "these failed without a known cause: {}", unexplained.join(" "));
}
