//! Damages valid input, for the property tests of parsers. Each run makes the same tests. `PROPTEST_RNG_SEED=N` selects
//! others, and `PROPTEST_CASES=N` more of them.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

/// The settings of a test with so many cases.
pub fn cases(cases: u32) -> ProptestConfig {
    let default = ProptestConfig::default();
    let rng_seed = if default.rng_seed == RngSeed::Random { RngSeed::Fixed(1) } else { default.rng_seed };
    let cases = if std::env::var_os("PROPTEST_CASES").is_some() { default.cases } else { cases };
    ProptestConfig { cases, rng_seed, failure_persistence: None, ..default }
}

/// These bytes with up to three short runs replaced, and sometimes cut short. Padding with zeros is left out, and most
/// new bytes mean something in a number, a path or a type.
pub fn damaged(valid: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
    let places: Vec<usize> = (0..valid.len()).filter(|at| valid[*at] != 0).collect();
    let byte = prop_oneof![3 => select(&b"\0\x80\xff./ 0123579KLSgmx"[..]), 1 => any::<u8>()];
    let runs = vec((select(places), vec(byte, 1..4)), 1..4);
    (runs, proptest::option::weighted(0.1, any::<Index>())).prop_map(move |(runs, cut)| {
        let mut bytes = valid.clone();
        for (at, run) in runs {
            bytes[at..].iter_mut().zip(run).for_each(|(old, new)| *old = new);
        }
        bytes.truncate(cut.map_or(valid.len(), |cut| cut.index(valid.len())));
        bytes
    })
}
