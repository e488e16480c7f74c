//! Random numbers from the machine's entropy register. Each costs an exit and an entry in the log. On a machine without
//! this register, the SplitMix64 sequence with seed 0; a boot message reports that.

use crate::pv;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};
use lockstep_abi::pv::ENTROPY;
use lockstep_kernels::random::{GAMMA, Random};

static FIXED: AtomicU64 = AtomicU64::new(0);

/// Eight random bytes.
pub fn random() -> u64 {
    if pv::present() { pv::read(ENTROPY) } else { Random::new(FIXED.fetch_add(GAMMA, Relaxed)).next_u64() }
}
