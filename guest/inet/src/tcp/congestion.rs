//! The congestion window, in bytes: CUBIC (RFC 9438) or Reno (RFC 5681).

use super::MAX_BUFFER;
use crate::{Algorithm, MILLISECOND};

/// Segments of the first window (RFC 6928).
const FIRST_WINDOW: u64 = 10;

#[derive(Clone, Copy)]
pub(super) struct Congestion {
    pub window: u64,
    /// The end of slow start.
    pub threshold: u64,
    /// The window around which the cubic curve is flat.
    plateau: u64,
    /// When the curve reaches the plateau, if it has begun.
    plateau_ns: Option<u64>,
    /// The window that Reno would have.
    reno: u64,
    /// When the window last grew.
    grown_ns: u64,
}

fn cube_root(value: u64) -> u64 {
    (0..21).rev().fold(0, |root, bit| if (root | 1u64 << bit).pow(3) <= value { root | 1 << bit } else { root })
}

impl Congestion {
    pub fn new(segment: u64) -> Self {
        let window = FIRST_WINDOW * segment;
        Congestion { window, threshold: u64::MAX, plateau: 0, plateau_ns: None, reno: 0, grown_ns: 0 }
    }

    /// Grows the window for `acked` bytes that were sent while it was the limit.
    pub fn grow(&mut self, algorithm: Algorithm, acked: u64, segment: u64, now: u64, round_trip: u64) {
        let slow = acked.min(self.threshold.saturating_sub(self.window));
        self.window += slow;
        let acked = (acked - slow).min(self.window);
        self.window += match algorithm {
            _ if acked == 0 => 0,
            Algorithm::Reno => (acked * segment).div_ceil(self.window),
            Algorithm::Cubic => self.cubic_growth(acked, segment, now, round_trip),
        };
        self.window = self.window.min(2 * MAX_BUFFER as u64);
        self.grown_ns = now;
    }

    fn cubic_growth(&mut self, acked: u64, segment: u64, now: u64, round_trip: u64) -> u64 {
        // The curve is 0.4 segments times the cube of the seconds from the plateau.
        let plateau_ns = match self.plateau_ns {
            // Time in which the window was not used, or the machine stood still, does not count.
            Some(time) => time + (now - self.grown_ns).saturating_sub(4 * round_trip + 10 * MILLISECOND),
            None => {
                (self.plateau, self.reno) = (self.plateau.max(self.window), self.window);
                now + cube_root((self.plateau - self.window) * 2_500_000_000 / segment) * MILLISECOND
            }
        };
        self.plateau_ns = Some(plateau_ns);
        let ms = (((now + round_trip) as i64 - plateau_ns as i64) / MILLISECOND as i64).clamp(-200_000, 200_000);
        let curve = self.plateau.saturating_add_signed(ms.pow(3) / 1000 * segment as i64 / 2_500_000);
        let target = curve.clamp(self.window, self.window * 3 / 2);
        // Below the plateau, this pace is as fair as Reno's, which gives up more at a loss.
        let seventeenths = if self.reno < self.plateau { 9 } else { 17 };
        self.reno += (seventeenths * acked * segment).div_ceil(17 * self.window);
        ((target - self.window) * acked / self.window).max(self.reno.saturating_sub(self.window))
    }

    /// Shrinks the window after a loss.
    pub fn reduce(&mut self, algorithm: Algorithm, segment: u64) {
        // A connection that has not regained its plateau leaves room for a newer one.
        self.plateau = if self.window < self.plateau { self.window * 17 / 20 } else { self.window };
        let tenths = if algorithm == Algorithm::Cubic { 7 } else { 5 };
        self.threshold = (self.window * tenths / 10).max(2 * segment);
        (self.window, self.plateau_ns) = (self.threshold, None);
    }
}
