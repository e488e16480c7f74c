//! Tests the stack on a simulated network, in simulated time. `LOCKSTEP_SEEDS=N` runs more seeds.

mod datagrams;
mod dialogues;
mod fuzz;
mod leases;
mod limits;
mod members;
mod network;
mod routers;
mod streams;
mod transfer;
mod wraps;

/// The seeds of a test that usually runs `usual` of them. Prints each, so that a failure names its seed.
fn seeds(usual: u64) -> impl Iterator<Item = u64> {
    let count = std::env::var("LOCKSTEP_SEEDS").map_or(usual, |count| count.parse().expect("a number of seeds"));
    (0..count).inspect(|seed| println!("seed {seed}"))
}
