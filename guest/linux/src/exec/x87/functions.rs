//! The x87's functions as Taylor series, with 80 correct bits. `None`: the operand is a special case.

use super::wide::{ONE, Wide};

const PRECISION: i32 = 82;
const LN_2: Wide = Wide::new(false, 0xb172_17f7_d1cf_79ab_c9e3_b398_03f2_f6af, -128);
const PI: Wide = Wide::new(false, 0xc90f_daa2_2168_c234_c4c6_628b_80dc_1cd1, -126);
/// π/2 × 2⁶⁵. The architecture reduces angles with only these 66 bits.
const RIGHT_ANGLE: u128 = PI.significand >> 62;
/// Roughly √2.
const ROOT_2: Wide = Wide::new(false, 181, -7);

/// 1/n!
static INVERSE_FACTORIALS: [Wide; 26] = {
    let (mut all, mut n) = ([ONE; 26], 2);
    while n < all.len() {
        all[n] = all[n - 1].over(Wide::from_integer(n as i32));
        n += 1;
    }
    all
};

/// 1/(2n + 1)
static INVERSE_ODDS: [Wide; 33] = {
    let (mut all, mut n) = ([ONE; 33], 1);
    while n < all.len() {
        all[n] = ONE.over(Wide::from_integer(2 * n as i32 + 1));
        n += 1;
    }
    all
};

/// `1 + c₁x + c₂x² + …`, with every `step`th of these coefficients.
fn series(x: Wide, coefficients: &[Wide], step: usize) -> Wide {
    let (mut sum, mut power) = (ONE, x);
    for coefficient in coefficients.iter().step_by(step) {
        if power.exponent + coefficient.exponent < -PRECISION {
            break;
        }
        (sum, power) = (sum.plus(power.times(*coefficient)), power.times(x));
    }
    sum
}

/// The sine of `|x|` plus so many right angles.
fn shifted_sin(x: Wide, right_angles: u128) -> Option<Wide> {
    let (count, rest) = match x.exponent {
        63.. => return None,
        ..-1 => (0, x.abs()),
        exponent => {
            let fixed = x.significand >> (62 - exponent);
            let (count, rest) = (fixed / RIGHT_ANGLE, fixed % RIGHT_ANGLE);
            let is_closer_to_next = rest > RIGHT_ANGLE / 2;
            (count + u128::from(is_closer_to_next), Wide::new(is_closer_to_next, rest.min(RIGHT_ANGLE - rest), -65))
        }
    };
    let (count, square) = (count + right_angles, rest.times(rest).negated_if(true));
    let (factor, first) = if count & 1 == 0 { (rest, 3) } else { (ONE, 2) };
    Some(factor.times(series(square, &INVERSE_FACTORIALS[first..], 2)).negated_if(count & 2 != 0))
}

pub fn sin(x: Wide) -> Option<Wide> {
    Some(shifted_sin(x, 0)?.negated_if(x.is_negative))
}

pub fn cos(x: Wide) -> Option<Wide> {
    shifted_sin(x, 1)
}

/// It is undefined beyond ±1, where Intel's processors return the operand.
pub fn exp2_minus_1(x: Wide) -> Wide {
    let power = x.times(LN_2);
    if x.exceeds(ONE) { x } else { power.times(series(power, &INVERSE_FACTORIALS[2..], 1)) }
}

/// log₂(1 + x) for a small `x`, from the series of artanh.
fn log2_near_1(x: Wide) -> Wide {
    let ratio = x.over(x.plus(ONE.scaled(1)));
    ratio.times(series(ratio.times(ratio), &INVERSE_ODDS[1..], 1)).times(const { ONE.scaled(1).over(LN_2) })
}

pub fn log2(x: Wide) -> Option<Wide> {
    if x.is_negative || x.significand == 0 {
        return None;
    }
    let power = x.exponent + i32::from(x.significand > ROOT_2.significand);
    Some(log2_near_1(x.scaled(-power).minus(ONE)).plus(Wide::from_integer(power))).filter(|it| it.significand != 0)
}

pub fn log2_of_1_plus(x: Wide) -> Option<Wide> {
    if x.exponent < -2 { Some(log2_near_1(x)) } else { log2(x.plus(ONE)) }
}

/// The angle of the point (`x`, `y`).
pub fn angle(y: Wide, x: Wide) -> Wide {
    let arctan = |it: Wide| it.times(series(it.times(it).negated_if(true), &INVERSE_ODDS[1..], 1));
    let (small, large) = if y.exceeds(x) { (x.abs(), y.abs()) } else { (y.abs(), x.abs()) };
    let in_octant = match small.exceeds(large.times(ROOT_2.minus(ONE))) {
        true => PI.scaled(-2).plus(arctan(small.minus(large).over(small.plus(large)))),
        false => arctan(small.over(large)),
    };
    let in_quadrant = if y.exceeds(x) { PI.scaled(-1).minus(in_octant) } else { in_octant };
    if x.is_negative { PI.minus(in_quadrant) } else { in_quadrant }.negated_if(y.is_negative)
}
