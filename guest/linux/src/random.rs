//! Random bytes: ChaCha20, seeded with the machine's entropy. Only the seed costs exits and is in the log.

use lockstep_runtime::single::Single;
use lockstep_runtime::{entropy, safepoint};
use rand_chacha::ChaCha20Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};

use crate::clock;

/// The generator, and the wall clock's offset when it was seeded.
static GENERATOR: Single<Option<(ChaCha20Rng, u64)>> = Single::new(None);

/// Bytes between two safepoints.
const PART: usize = 16 << 10;

/// Fills a buffer with random bytes.
pub fn fill(to: &mut [u8]) {
    for part in to.chunks_mut(PART) {
        safepoint();
        let known = &mut *GENERATOR.borrow_mut();
        // The offset changes before a copy of the machine runs, and two copies must not make the same keys.
        let offset_ns = clock::wall_offset_ns();
        known.take_if(|(_, seeded_at)| *seeded_at != offset_ns);
        known.get_or_insert_with(|| (seed(), offset_ns)).0.fill_bytes(part);
    }
}

/// A random number.
pub fn number() -> u64 {
    let mut bytes = [0; 8];
    fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

fn seed() -> ChaCha20Rng {
    let mut seed = [0; 32];
    seed.chunks_mut(8).for_each(|word| word.copy_from_slice(&entropy::random().to_le_bytes()));
    ChaCha20Rng::from_seed(seed)
}
