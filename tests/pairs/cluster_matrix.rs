//! Tests a cluster with every single failure of a machine or link, and with pairs of failures.
//!
//! At most one host's output reaches the clients, and no acknowledged data is lost. The service returns if a majority
//! of the arbiters and one good host are left. Then the agents restore protection without an operator. The cluster has
//! seven machines (two hosts and a spare, three arbiters, a client), which are network namespaces with real processes.
//!
//! By default, a random selection runs. `LOCKSTEP_MATRIX=all` (`scripts/campaign cluster`) runs all single failures,
//! all pairs, and many sequences. `LOCKSTEP_CASE="TEXT|TEXT"` runs only the cases whose names contain one of these
//! texts.

use support::{Random, count_from, seed};

use crate::matrix::case::{Case, Matrix, Row};
use crate::matrix::fault::{ArbiterRole, Fault, Net, Part, all};
use crate::matrix::table;

/// The numbers of single and double failures by default.
const SINGLES: usize = 2;
const DOUBLES: usize = 1;

/// Pairs of failures where the second comes after the cluster has handled the first.
fn one_after_the_other() -> Vec<Case> {
    let hosts = [Part::Primary, Part::Backup].map(Fault::Kill).into_iter();
    let first: Vec<Fault> = hosts
        .chain([Fault::Freeze(Part::Primary), Fault::Between, Fault::Cut(Net::Guests, Part::Primary)])
        .chain([Fault::KillArbiter(ArbiterRole::Leader)])
        .collect();
    let second = [
        Fault::Kill(Part::Primary),
        Fault::Kill(Part::Backup),
        Fault::Freeze(Part::Primary),
        Fault::Cut(Net::Channel, Part::Primary),
        Fault::Cut(Net::Manage, Part::Primary),
        Fault::KillArbiter(ArbiterRole::Leader),
    ];
    first.iter().flat_map(|one| second.iter().map(|other| Case::Then(*one, *other))).collect()
}

fn every_pair() -> Vec<Case> {
    let all = all();
    let pairs = all.iter().enumerate().flat_map(|(index, one)| all[index..].iter().map(move |other| (*one, *other)));
    pairs.filter(|(one, other)| one.goes_with(*other)).map(|(one, other)| Case::Both(one, other)).collect()
}

/// Whether to run all cases.
fn is_all() -> bool {
    std::env::var("LOCKSTEP_MATRIX").is_ok_and(|which| which == "all")
}

fn cases(random: &mut Random) -> Vec<Case> {
    let mut singles: Vec<Case> = all().into_iter().map(Case::One).collect();
    let mut doubles: Vec<Case> = every_pair().into_iter().chain(one_after_the_other()).collect();
    let wanted = std::env::var("LOCKSTEP_CASE").ok();
    let mut cases = Vec::new();
    if is_all() || wanted.is_some() {
        cases.append(&mut singles);
        cases.append(&mut doubles);
    }
    for (some, among) in [(SINGLES, &mut singles), (DOUBLES, &mut doubles)] {
        for _ in 0..some.min(among.len()) {
            let index = random.below(among.len() as u64) as usize;
            cases.push(among.swap_remove(index));
        }
    }
    if let Some(wanted) = wanted {
        cases.retain(|case| wanted.split('|').any(|wanted| case.to_string().contains(wanted)));
    }
    cases
}

#[test]
fn whatever_fails_one_host_speaks_and_protection_is_restored() {
    let seed = seed();
    let mut random = Random::new(seed);
    let cases = cases(&mut random);
    // The timeout is longer than in production, because the tests share two processors. A false alarm would be safe,
    // but the model does not include any.
    let mut matrix = Matrix::new(count_from("LOCKSTEP_TIMEOUT_MS", 1000), seed);
    println!("{}", table::HEAD);
    let mut rows: Vec<Row> = Vec::new();
    for case in cases {
        eprintln!("seed {seed}: {case}");
        let row = matrix.inject(case);
        println!("{row}");
        rows.push(row);
    }
    if is_all() {
        println!("\nThe matrix:\n");
        table::print(&rows);
    }
    println!("{} cases: one host at a time, linearizable, no reset, no error, whole again after each", rows.len());
}
