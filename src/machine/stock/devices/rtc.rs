//! The real-time clock: the date and time of an MC146818, without alarms and interrupts. It shows the wall clock of the
//! host that runs the guest, in UTC, plus what the guest has changed by setting it.

use bincode::{Decode, Encode};

/// The registers for second, minute, hour, day of the month, month, year and century.
const FIELDS: [u8; 7] = [0, 2, 4, 7, 8, 9, CENTURY];
/// The register that has the century.
pub const CENTURY: u8 = 0x32;
const WEEKDAY: u8 = 6;
const STATUS_A: u8 = 10;
const STATUS_B: u8 = 11;
const STATUS_D: u8 = 13;
/// Bits of [`STATUS_B`].
const SET: u8 = 0x80;
const BINARY: u8 = 4;
const HOURS_24: u8 = 2;

const DAY: i64 = 86_400;

/// The values of the [`FIELDS`].
type Date = [u8; 7];

#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Rtc {
    selected: u8,
    is_binary: bool,
    /// How many seconds it is ahead of the host.
    offset: i64,
    /// The clock stands still at this date, because the guest is setting it.
    being_set: Option<Date>,
}

/// The days from 1970 to the first of a month. Months count from 1, and may be out of range.
fn days_before(year: i64, month: i64) -> i64 {
    // Years that begin in March have the leap day at their end.
    let months = year * 12 + month - 3;
    let (year, month) = (months.div_euclid(12), months.rem_euclid(12));
    year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 - 719_468
}

fn seconds_of(date: Date) -> i64 {
    let [second, minute, hour, day, month, year, century] = date.map(i64::from);
    (days_before(century * 100 + year, month) + day - 1) * DAY + hour * 3600 + minute * 60 + second
}

fn date_of(seconds: i64) -> Date {
    let seconds = seconds.clamp(0, days_before(10_000, 1) * DAY - 1);
    let (days, time) = (seconds / DAY, seconds % DAY);
    let year = (1970 + days / 366..).find(|year| days_before(year + 1, 1) > days).expect("years go on");
    let month = (1..).find(|month| days_before(year, month + 1) > days).expect("months go on");
    let day = days - days_before(year, month) + 1;
    [time % 60, time / 60 % 60, time / 3600, day, month, year % 100, year / 100].map(|value| value as u8)
}

impl Rtc {
    /// The highest bit would mask NMIs.
    pub fn select(&mut self, register: u8) {
        self.selected = register & 0x7f;
    }

    fn date(&self, wall_ns: u64) -> Date {
        self.being_set.unwrap_or_else(|| date_of(((wall_ns / 1_000_000_000) as i64).saturating_add(self.offset)))
    }

    pub fn read(&self, wall_ns: u64) -> u8 {
        let encoded = |value: u8| if self.is_binary { value } else { (value / 10) << 4 | (value % 10) };
        match (self.selected, FIELDS.iter().position(|field| *field == self.selected)) {
            (_, Some(field)) => encoded(self.date(wall_ns)[field]),
            // 1970 began on a Thursday, and Sunday is 1.
            (WEEKDAY, _) => (seconds_of(self.date(wall_ns)).div_euclid(DAY) + 4).rem_euclid(7) as u8 + 1,
            // The usual oscillator, and never an update in progress.
            (STATUS_A, _) => 0x26,
            (STATUS_B, _) => HOURS_24 | (BINARY * u8::from(self.is_binary)) | self.being_set.map_or(0, |_| SET),
            // The battery is good.
            (STATUS_D, _) => 0x80,
            _ => 0,
        }
    }

    pub fn write(&mut self, value: u8, wall_ns: u64) {
        let (mut date, mut stands_still) = (self.date(wall_ns), self.being_set.is_some());
        match (self.selected, FIELDS.iter().position(|field| *field == self.selected)) {
            (_, Some(field)) => date[field] = if self.is_binary { value } else { (value >> 4) * 10 + (value & 15) },
            (STATUS_B, _) => (self.is_binary, stands_still) = (value & BINARY != 0, value & SET != 0),
            _ => return,
        }
        self.being_set = stands_still.then_some(date);
        self.offset = seconds_of(date) - (wall_ns / 1_000_000_000) as i64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn shown(rtc: &mut Rtc, seconds: u64) -> String {
        let registers = FIELDS.into_iter().rev().chain([WEEKDAY]);
        let read = |register| {
            rtc.select(register);
            format!("{:02x}", rtc.read(seconds * SECOND))
        };
        registers.map(read).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn it_shows_the_date_of_the_host() {
        for (seconds, date) in [
            (0, "19 70 01 01 00 00 00 05"),
            (951_868_799, "20 00 02 29 23 59 59 03"),
            (1_798_761_599, "20 26 12 31 23 59 59 05"),
            (4_107_542_400, "21 00 03 01 00 00 00 02"),
        ] {
            assert_eq!(shown(&mut Rtc::default(), seconds), date);
        }
    }

    /// On the way, the date is the 31st of February.
    #[test]
    fn it_goes_on_from_what_the_guest_has_set() {
        let (mut rtc, now) = (Rtc::default(), 1_798_761_599);
        for (register, value) in [(STATUS_B, SET | HOURS_24), (8, 0x02), (7, 0x28), (9, 0x28), (STATUS_B, HOURS_24)] {
            rtc.select(register);
            rtc.write(value, now * SECOND);
        }
        assert_eq!(shown(&mut rtc, now + 1), "20 28 02 29 00 00 00 03");
    }
}
