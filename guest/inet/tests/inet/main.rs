//! Tests the stack on a simulated network, in simulated time. `LOCKSTEP_SEEDS=N` runs more seeds.

mod datagrams;
mod dialogues;
mod fuzz;
mod leases;
mod limits;
mod members;
mod network;
mod proxied;
mod routers;
mod streams;
mod succession;
mod transfer;
mod wraps;

/// The seeds of a test that usually runs `usual` of them. Prints each, so that a hang names its seed.
fn seeds(usual: u64) -> impl Iterator<Item = u64> {
    seeds::seeds!(usual).into_iter().inspect(|seed| println!("seed {seed}"))
}
