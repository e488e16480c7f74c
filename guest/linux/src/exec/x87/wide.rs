//! Floating-point numbers with 128 significant bits, in integer arithmetic. Operations truncate.

/// Exceptions in the x87's status word.
pub const DENORMAL: u16 = 2;
const OVERFLOW: u16 = 8;
const UNDERFLOW: u16 = 0x10;
const INEXACT: u16 = 0x20;

/// Of the x87's format.
const BIAS: i32 = 16383;
const INFINITE: i32 = 0x7fff;

/// The number `±significand × 2^(exponent − 127)`. Unless it is zero, the significand's highest bit is set.
#[derive(Clone, Copy)]
pub struct Wide {
    pub is_negative: bool,
    pub exponent: i32,
    pub significand: u128,
}

pub const ONE: Wide = Wide::from_integer(1);

impl Wide {
    /// The number `±value × 2^scale`.
    pub const fn new(is_negative: bool, value: u128, scale: i32) -> Self {
        match value.leading_zeros() {
            128 => Wide { is_negative, exponent: -(1 << 20), significand: 0 },
            zeros => Wide { is_negative, exponent: scale + 127 - zeros as i32, significand: value << zeros },
        }
    }

    pub const fn from_integer(value: i32) -> Self {
        Wide::new(value < 0, value.unsigned_abs() as u128, 0)
    }

    /// The value of an x87 register, if it is finite and not zero.
    pub fn from_extended(bits: u128) -> Option<Self> {
        let (significand, exponent) = (bits as u64, (bits >> 64) as i32 & INFINITE);
        let is_valid = if exponent == 0 { significand != 0 } else { exponent != INFINITE && significand >> 63 == 1 };
        is_valid.then(|| Wide::new(bits >> 79 & 1 == 1, significand.into(), exponent.max(1) - BIAS - 63))
    }

    /// Whether it is too small for a normal number of the x87.
    pub fn is_denormal(self) -> bool {
        self.exponent + BIAS < 1
    }

    /// Rounds a result that is not zero as the x87's control word says. Also returns the exceptions.
    pub fn to_extended(self, control: u16) -> (u128, u16) {
        // The bits after the first 76 are noise, which must not move an exact result such as 2¹ − 1.
        let it = Wide::new(self.is_negative, ((self.significand >> 51) + 1) >> 1, self.exponent - 75);
        let (exponent, missing) = ((it.exponent + BIAS).max(1), (1 - it.exponent - BIAS).clamp(0, 100));
        let shifted = it.significand >> missing | u128::from(it.significand.trailing_zeros() < missing as u32);
        let (kept, rest, mode) = (shifted >> 64, shifted as u64, control >> 10 & 3);
        let (is_nearest, is_away) = (mode == 0, mode == if it.is_negative { 1 } else { 2 });
        let rounds_up = if is_nearest { rest | kept as u64 & 1 > 1 << 63 } else { is_away && rest != 0 };
        // Without the integer bit, a carry runs into the exponent.
        let packed = ((exponent as u128 - 1) << 63) + kept + u128::from(rounds_up);
        let (packed, exceptions) = match (INFINITE as u128) << 63 {
            infinity if packed >= infinity => (infinity - u128::from(!is_nearest && !is_away), OVERFLOW),
            _ => (packed, if missing > 0 { UNDERFLOW } else { 0 }),
        };
        let significand = packed & (u64::MAX >> 1) as u128 | u128::from(packed >> 63 != 0) << 63;
        (u128::from(it.is_negative) << 79 | packed >> 63 << 64 | significand, exceptions | INEXACT)
    }

    pub const fn negated_if(self, condition: bool) -> Self {
        Wide { is_negative: self.is_negative != condition, ..self }
    }

    pub const fn abs(self) -> Self {
        Wide { is_negative: false, ..self }
    }

    /// With only so many significant bits.
    pub const fn truncated(self, bits: u32) -> Self {
        Wide { significand: self.significand & !(u128::MAX >> bits), ..self }
    }

    /// Multiplied by `2^power`.
    pub const fn scaled(self, power: i32) -> Self {
        Wide { exponent: self.exponent + power, ..self }
    }

    /// Whether its magnitude is greater.
    pub const fn exceeds(self, other: Wide) -> bool {
        self.exponent > other.exponent || self.exponent == other.exponent && self.significand > other.significand
    }

    pub const fn plus(self, other: Wide) -> Self {
        let (large, small) = if other.exceeds(self) { (other, self) } else { (self, other) };
        let (a, b) =
            (large.significand >> 1, small.significand.unbounded_shr((large.exponent - small.exponent + 1) as u32));
        Wide::new(
            large.is_negative,
            if large.is_negative == small.is_negative { a + b } else { a - b },
            large.exponent - 126,
        )
    }

    pub const fn minus(self, other: Wide) -> Self {
        self.plus(other.negated_if(true))
    }

    pub const fn times(self, other: Wide) -> Self {
        let (a, b) = (self.significand, other.significand);
        let middle = (((a >> 64) * (b as u64 as u128)) >> 64) + (((b >> 64) * (a as u64 as u128)) >> 64);
        Wide::new(
            self.is_negative != other.is_negative,
            (a >> 64) * (b >> 64) + middle,
            self.exponent + other.exponent - 126,
        )
    }

    /// Divided by a number that is not zero: a reciprocal of 63 bits, and one step of Newton's method.
    pub const fn over(self, other: Wide) -> Self {
        let guess = Wide::new(other.is_negative, (u128::MAX >> 1) / (other.significand >> 64), -64 - other.exponent);
        self.times(guess).times(ONE.scaled(1).minus(other.times(guess)))
    }
}
