//! SYN cookies (RFC 4987). When a listener has too many half-open connections, it keeps nothing for the next ones, and
//! puts what it must know into the sequence number of its answer: seven bits for the peer's options, and a signature.

use super::Tuple;
use super::segment::Offer;
use crate::SECOND;
use crate::secret::{Purpose, Secret};

/// A cookie is valid in its period and the next.
pub(super) const PERIOD_NS: u64 = 64 * SECOND;
/// The segment sizes that a cookie can tell.
const SEGMENTS: [u16; 4] = [536, 1220, 1440, 1460];
const NO_SCALE: u32 = 15;
const OPTION_BITS: u32 = 7;

fn sign(secret: &Secret, tuple: Tuple, seq: u32, options: u32, period: u64) -> u32 {
    (secret.hash(Purpose::Cookie, (tuple, seq, options, period)) as u32) << OPTION_BITS | options
}

/// The sequence number with which to answer a SYN.
pub(super) fn make(secret: &Secret, tuple: Tuple, seq: u32, offer: Offer, now: u64) -> u32 {
    let size = SEGMENTS.iter().rposition(|&size| Some(size) <= offer.max_segment).unwrap_or(0) as u32;
    let options = offer.scale.map_or(NO_SCALE, u32::from) << 3 | u32::from(offer.sack) << 2 | size;
    sign(secret, tuple, seq, options, now / PERIOD_NS)
}

/// The options of the SYN with the number `seq`, if `cookie` was the answer to it.
pub(super) fn check(secret: &Secret, tuple: Tuple, seq: u32, cookie: u32, now: u64) -> Option<Offer> {
    let (options, period) = (cookie % (1 << OPTION_BITS), now / PERIOD_NS);
    let valid =
        [period, period.wrapping_sub(1)].iter().any(|&period| sign(secret, tuple, seq, options, period) == cookie);
    valid.then(|| Offer {
        max_segment: Some(SEGMENTS[options as usize & 3]),
        scale: (options >> 3 != NO_SCALE).then_some((options >> 3) as u8),
        sack: options & 4 != 0,
        origin: None,
    })
}
