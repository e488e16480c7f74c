//! The x87's transcendental instructions. Their last bit differs between processors, so the kernel computes them.

use crate::trapped::INVALID;

/// Such an instruction, by its second byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "they are mnemonics")]
pub enum Transcendental {
    F2xm1 = 0xf0,
    Fyl2x = 0xf1,
    Fptan = 0xf2,
    Fpatan = 0xf3,
    Fyl2xp1 = 0xf9,
    Fsincos = 0xfb,
    Fsin = 0xfe,
    Fcos = 0xff,
}

use Transcendental::*;

const ALL: [Transcendental; 8] = [F2xm1, Fyl2x, Fptan, Fpatan, Fyl2xp1, Fsincos, Fsin, Fcos];

impl Transcendental {
    /// The instruction with exactly these bytes.
    pub(crate) fn of(bytes: &[u8]) -> Option<Self> {
        let &[0xd9, second] = bytes else { return None };
        ALL.into_iter().find(|it| *it as u8 == second)
    }

    /// Its replacement. That looks like a [`Trapped`](crate::Trapped) of length 1, which none has.
    pub(crate) fn encode(self) -> [u8; 2] {
        [INVALID, self as u8 & 0x1f]
    }

    /// The instruction that these bytes replace.
    pub fn decode(bytes: [u8; 2]) -> Option<Self> {
        ALL.into_iter().find(|it| it.encode() == bytes)
    }
}
