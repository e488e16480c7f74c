//! Messages to the operator of the machine, separate from the console output of programs.

use core::fmt::{self, Write};

use lockstep_abi::{pv as registers, report};

use crate::single::Single;
use crate::{console, memory, pv};

/// Reports a line: `report!("no network: {error}")`.
#[macro_export]
macro_rules! report {
    ($($arg:tt)*) => { $crate::report::line(format_args!($($arg)*)) };
}

#[repr(C)]
struct Report {
    length: u64,
    text: [u8; report::MOST],
}

const _: () = assert!(core::mem::offset_of!(Report, text) as u64 == report::TEXT);

static REPORT: Single<Report> = Single::new(Report { length: 0, text: [0; report::MOST] });

/// Cuts off text that does not fit.
impl Write for Report {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let room = &mut self.text[self.length as usize..];
        let length = text.len().min(room.len());
        room[..length].copy_from_slice(&text.as_bytes()[..length]);
        self.length += length as u64;
        Ok(())
    }
}

/// Sends a message; [`report!`](crate::report!) calls it. A machine without the paravirtual page prints it on the
/// console.
pub fn line(text: fmt::Arguments) {
    if !pv::present() {
        return console::print(format_args!("{text}\n"));
    }
    let report = &mut *REPORT.borrow_mut();
    report.length = 0;
    // Writing never fails. If a `Display` fails, keep what it has written so far.
    let _ = report.write_fmt(text);
    pv::write(registers::REPORT, memory::physical(&raw const *report as u64));
}
