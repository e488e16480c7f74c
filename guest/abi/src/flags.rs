//! Where a guest keeps the status flags of interrupted code.
//!
//! Many instructions leave flags undefined, and processors differ in them. So from revision 6 on, digests skip the flags,
//! also where a guest has saved them. It names those places with a *mark* in the last word of their page. Before saved
//! flags go anywhere else, it [logs](crate::pv::LOG_FLAGS) them.

/// The status flags in `rflags`.
pub const STATUS: u64 = 0x8d5;
/// The other bits of a program's usual `rflags`.
const USUAL: u64 = 0x202;
const MAGIC: u64 = 0xf1_a65c_93e7;
/// The x87's condition codes, in the upper byte of its status word. Most of its instructions leave them undefined.
pub const X87_CODES: u8 = 0x47;
/// The offset of a byte for them in each marked page.
pub const X87_CODES_AT: usize = 4096 - 9;

/// The mark of a page with saved flags in the two bytes at offset `flags`, and a saved `r11` at offset `r11`. Both are
/// multiples of 8.
pub const fn mark(flags: usize, r11: usize) -> u64 {
    MAGIC << 24 | (r11 as u64) << 12 | flags as u64
}

/// The arguments of [`mark`], if this word is one.
pub fn places(word: u64) -> Option<[usize; 2]> {
    (word >> 24 == MAGIC).then(|| [word, word >> 12].map(|offset| offset as usize & 0xff8))
}

/// The bits of this value of `r11` that may be status flags. `syscall` leaves a copy of them there.
pub fn in_r11(value: u64) -> u64 {
    if value & !STATUS == USUAL { STATUS } else { 0 }
}
