//! Inquiries: a debugger on the host asks the kernel of Linux programs about its processes.
//!
//! While the guest stands still, the host saves the processor's state, calls the kernel's [`Anchor::entry`] at ring 3 on
//! a stack of its own, and restores the state. The function passes no safepoint, makes no exit, and leaves the guest's
//! memory as it was. So inquiries cost a running guest nothing, and work in any replay, also one from a snapshot.
//!
//! The function follows the C convention. Its arguments are a question, the number of a process, two words that depend
//! on the question, and the address of [`ANSWER_BYTES`] bytes for the answer. It returns the answer's length, or
//! [`NO_ANSWER`]. An answer consists of words (u64), and some have bytes after those.

/// The first bytes of the [`Anchor`]. They occur once in the kernel's ELF file.
pub const MARK: [u8; 16] = *b"lockstep:inquiry";

/// What a debugger needs to begin.
#[repr(C)]
pub struct Anchor {
    /// [`MARK`]
    pub mark: [u8; 16],
    /// Answers an inquiry.
    pub entry: unsafe extern "C" fn(question: u64, process: u64, first: u64, second: u64, answer: *mut u8) -> u64,
    /// The word with the address of the running [thread's number](crate::thread::NUMBER); 0 before the first thread.
    pub running: *const u64,
    /// The guest-physical address of a top page table that maps the kernel.
    pub page_map: *const u64,
}

// SAFETY: only the host follows the pointers.
unsafe impl Sync for Anchor {}

/// The selectors of code and stack at ring 3.
pub const SELECTORS: (u64, u64) = (0x33, 0x2b);
/// Room for an answer, in bytes.
pub const ANSWER_BYTES: usize = 64 << 10;
/// Where a debugger adds memory of its own, which the kernel maps at the same addresses in every address space.
#[doc(hidden)]
pub const DEBUGGER_MEMORY: core::ops::Range<u64> = crate::pv::BASE + 0x1_0000..crate::pv::BASE + 0x2_c000;
/// Its only page with code.
#[doc(hidden)]
pub const DEBUGGER_CODE: u64 = DEBUGGER_MEMORY.start + 0x2000;
/// There is no such thing, or the kernel stands in the middle of changing it.
pub const NO_ANSWER: u64 = u64::MAX;

/// The threads of all processes from the number `first` on, as many as fit. Each has [`THREAD_WORDS`] words: the address
/// of its [registers](crate::thread); as of the time when it last left the processor, the address of its XSAVE area
/// and the bases of FS and GS; and two words with its name.
pub const THREADS: u64 = 0;
/// See [`THREADS`].
pub const THREAD_WORDS: usize = 6;
/// The auxiliary vector of the process's program.
pub const AUXILIARY: u64 = 1;
/// The first area of memory that ends after the address `first`: its start, its end, its [`area`] flags, its offset in
/// its file, and that file's size. The bytes of its name follow.
pub const AREA: u64 = 2;
/// The guest-physical address of the page that the program would see at the address `first` if its code were not
/// rewritten, also if it has never touched that page. 0: a page of zeros.
pub const PAGE: u64 = 3;
/// The same for page number `second` of the file that is mapped at the address `first`.
pub const FILE_PAGE: u64 = 4;
/// What the instruction at the address `first` is to the program: the address that the program knows for it, and 1 if
/// it does the work of one of the program's instructions, or 0 if it belongs to the kernel or the rewriter.
pub const ORIGIN: u64 = 5;
/// The opposite: all addresses at which the program's instruction at `first` is executed.
pub const COPIES: u64 = 6;

/// Flags of an [`AREA`].
pub mod area {
    /// The program may read it.
    pub const READ: u64 = 1;
    /// The program may write it.
    pub const WRITE: u64 = 2;
    /// The program may execute it.
    pub const EXECUTE: u64 = 4;
    /// Other processes see its writes.
    pub const SHARED: u64 = 8;
    /// It maps a file that the root image does not have in this form.
    pub const NEW_FILE: u64 = 16;
    /// It has the rewriter's stubs.
    pub const STUBS: u64 = 32;
}
