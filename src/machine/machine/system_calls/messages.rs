//! The messages of `sendmsg` and its relatives as text.

use nix::libc;

use super::arguments::{MOST, Program};
use super::names::{self, LEVELS, MESSAGE_FLAGS, flags, name};

/// Bytes of a `struct mmsghdr`: a `struct msghdr` of seven words, then the bytes that were transferred.
const STRIDE: u64 = 64;
/// Bytes of a `struct cmsghdr`.
const CONTROL_HEADER: u64 = 16;

impl Program<'_> {
    /// A `struct msghdr`, with the first `length` bytes of its buffers. Its flags count only if it was `received`.
    pub(super) fn message(&self, at: u64, length: u64, received: bool) -> Option<String> {
        let field = |index: u64| self.word(at.checked_add(8 * index)?);
        let mut parts = Vec::new();
        if let (address @ 1.., bytes @ 1..) = (field(0)?, field(1)? as u32) {
            parts.push(format!("name={}", self.address(address, bytes.into())));
        }
        parts.push(format!("iov={}", self.buffers(field(2)?, field(3)?, length)));
        if let (control @ 1.., bytes @ 1..) = (field(4)?, field(5)?) {
            parts.push(format!("control=[{}]", self.control_messages(control, bytes).join(", ")));
        }
        if let (true, set @ 1..) = (received, field(6)? as u32) {
            parts.push(format!("flags={}", flags(MESSAGE_FLAGS, set)));
        }
        Some(format!("{{{}}}", parts.join(", ")))
    }

    /// A list of `struct mmsghdr`.
    pub(super) fn messages(&self, at: u64, count: u64, received: bool) -> String {
        let messages = (0..count.min(MOST)).map_while(|index| {
            let at = at.checked_add(STRIDE * index)?;
            let length = if received { self.word(at.checked_add(STRIDE - 8)?)? & 0xffff_ffff } else { u64::MAX };
            self.message(at, length, received)
        });
        format!("[{}]", messages.collect::<Vec<_>>().join(", "))
    }

    fn control_messages(&self, start: u64, bytes: u64) -> Vec<String> {
        let mut offset = 0;
        let next = || {
            let at = start.checked_add(offset).filter(|_| offset.saturating_add(CONTROL_HEADER) <= bytes)?;
            let (length, what) = (self.word(at)?, self.word(at.checked_add(8)?)?);
            let (level, kind) = (what as u32, (what >> 32) as u32);
            let (data, data_bytes) = (at.checked_add(CONTROL_HEADER)?, length.checked_sub(CONTROL_HEADER)?);
            offset = offset.checked_add(length.checked_next_multiple_of(8)?)?;
            let data = if level as i32 == libc::SOL_SOCKET && kind as i32 != libc::SCM_TIMESTAMP {
                let numbers = (0..(data_bytes / 4).min(MOST)).map_while(|at| self.int(data.checked_add(4 * at)?));
                format!("{:?}", numbers.collect::<Vec<_>>())
            } else {
                self.value(data, data_bytes)?
            };
            Some(format!("{{{}, {}, {data}}}", name(LEVELS, level), name(names::control_messages(level), kind)))
        };
        std::iter::from_fn(next).take(MOST as usize).collect()
    }
}
