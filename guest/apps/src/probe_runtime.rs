//! `probe-runtime`: compares the runtime's replacements for a C library with simple models. This must run in a guest,
//! because on a host the real library is linked.

use alloc::alloc::{alloc, alloc_zeroed, dealloc, realloc};
use alloc::vec::Vec;
use core::alloc::Layout;
use core::cmp::Ordering;
use core::ffi::{c_char, c_int, c_void};
use core::hint::black_box;
use lockstep_kernels::random::Random;
use lockstep_runtime::{Args, memory, println, safepoint, time, wait};

// The functions that the compiler calls for copies, fills and comparisons.
unsafe extern "C" {
    fn memcpy(to: *mut c_void, from: *const c_void, bytes: usize) -> *mut c_void;
    fn memmove(to: *mut c_void, from: *const c_void, bytes: usize) -> *mut c_void;
    fn memset(to: *mut c_void, value: c_int, bytes: usize) -> *mut c_void;
    fn memcmp(left: *const c_void, right: *const c_void, bytes: usize) -> c_int;
    fn bcmp(left: *const c_void, right: *const c_void, bytes: usize) -> c_int;
    fn strlen(text: *const c_char) -> usize;
}

/// Exit code for a wrong result.
const WRONG: u8 = 1;
/// Number of calls of each function.
const ROUNDS: u64 = 4000;
/// Bytes of the test buffer.
const SPACE: usize = 320;

/// The error, if there is one.
type Found = Result<(), &'static str>;
/// A test's name and its function.
type Test = (&'static str, fn() -> Found);

/// `probe-runtime`: see above.
pub fn main(_: &Args) -> u8 {
    let tests: [Test; 5] = [
        ("copy and fill", copy_and_fill),
        ("compare", compare),
        ("sort", sort),
        ("heap", heap),
        ("time", time_goes_on),
    ];
    for (name, test) in tests {
        if let Err(wrong) = test() {
            println!("{name}: WRONG: {wrong}");
            return WRONG;
        }
        println!("{name}: right");
    }
    0
}

fn check(right: bool, what: &'static str) -> Found {
    if right { Ok(()) } else { Err(what) }
}

fn below(random: &mut Random, bound: usize) -> usize {
    (random.next_u64() % bound as u64) as usize
}

/// Compares byte by byte. `black_box` keeps the compiler from calling the functions under test.
fn same(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len() && left.iter().zip(right).all(|(left, right)| black_box(left) == black_box(right))
}

fn copy_and_fill() -> Found {
    let mut random = Random::new(1);
    let mut space = [0_u8; SPACE];
    for round in 0..ROUNDS {
        safepoint();
        space.iter_mut().for_each(|byte| *black_box(byte) = random.next_u64() as u8);
        let length = below(&mut random, SPACE / 2);
        let (from, to) = (below(&mut random, SPACE - length), below(&mut random, SPACE - length));
        let apart = from.abs_diff(to) >= length;
        let value = random.next_u64() as c_int;
        let mut expected = space;
        for at in 0..length {
            *black_box(&mut expected[to + at]) = if round % 3 == 0 { value as u8 } else { space[from + at] };
        }
        let start = space.as_mut_ptr();
        // SAFETY: both ranges are within `space`, and those for `memcpy` do not overlap.
        let (target, returned) = unsafe {
            let (target, source) = (start.add(to).cast(), start.add(from).cast());
            let returned = match round % 3 {
                0 => memset(target, value, length),
                1 if apart => memcpy(target, source, length),
                _ => memmove(target, source, length),
            };
            (target, returned)
        };
        check(same(&space, &expected), ["memset", "memcpy or memmove", "memmove"][round as usize % 3])?;
        check(returned == target, "the address that is returned")?;
    }
    Ok(())
}

fn compare() -> Found {
    let mut random = Random::new(2);
    for _ in 0..ROUNDS {
        safepoint();
        // Only a few different byte values, so that texts have long common prefixes. 0xff is negative as a signed byte.
        let mut text =
            || -> Vec<u8> { (0..40).map(|_| [1, 1, 1, 1, 1, 1, 0x7f, 0xff][below(&mut random, 8)]).collect() };
        let (left, right) = (text(), text());
        let length = below(&mut random, 40);
        let differ = left[..length].iter().zip(&right).find(|(left, right)| black_box(left) != black_box(right));
        let order = differ.map_or(Ordering::Equal, |(left, right)| left.cmp(right));
        // SAFETY: both have 40 bytes.
        let (compared, same) = unsafe {
            let (left, right) = (left.as_ptr().cast(), right.as_ptr().cast());
            (memcmp(left, right, length), bcmp(left, right, length) == 0)
        };
        check(compared.cmp(&0) == order, "memcmp")?;
        check(same == order.is_eq(), "bcmp")?;

        let mut text = left;
        text[length] = 0;
        // SAFETY: the text ends with a zero.
        check(unsafe { strlen(text.as_ptr().cast()) } == length, "strlen")?;
    }
    Ok(())
}

/// Sorts strings, which uses `memcmp`.
fn sort() -> Found {
    let mut words = black_box(["cool", "bar", "alpha", "barn", ""]);
    words.sort_unstable();
    let expected = ["", "alpha", "bar", "barn", "cool"];
    check(words.iter().zip(expected).all(|(word, expected)| same(word.as_bytes(), expected.as_bytes())), "the order")
}

/// An allocated block, filled with one byte value.
struct Block {
    at: *mut u8,
    layout: Layout,
    byte: u8,
}

impl Block {
    fn holds(&self, byte: u8, bytes: usize) -> bool {
        // SAFETY: the block has at least this many bytes, and all of them were written.
        unsafe { core::slice::from_raw_parts(self.at, bytes) }.iter().all(|found| *black_box(found) == byte)
    }

    fn fill(&mut self, byte: u8) {
        self.byte = byte;
        // SAFETY: the block has this many bytes.
        (0..self.layout.size()).for_each(|at| unsafe { self.at.add(at).write_volatile(byte) });
    }

    fn free(self) -> Found {
        let whole = self.holds(self.byte, self.layout.size());
        // SAFETY: allocated with this layout, and nothing uses it any more.
        unsafe { dealloc(self.at, self.layout) };
        check(whole, "a block changed while others were allocated and freed")
    }
}

fn heap() -> Found {
    let mut random = Random::new(3);
    let mut blocks: Vec<Block> = Vec::with_capacity(64);
    let (before, _) = memory::usage();
    for round in 0..ROUNDS {
        safepoint();
        if blocks.len() == 64 || !blocks.is_empty() && below(&mut random, 3) == 0 {
            let place = below(&mut random, blocks.len());
            blocks.swap_remove(place).free()?;
            continue;
        }
        let most = 1 << below(&mut random, 15);
        let size = 1 + below(&mut random, most);
        let layout = Layout::from_size_align(size, 1 << below(&mut random, 13)).map_err(|_| "a layout")?;
        let zeroed = round % 2 == 0;
        // SAFETY: the size is not 0.
        let at = unsafe { if zeroed { alloc_zeroed(layout) } else { alloc(layout) } };
        check(!at.is_null(), "no memory")?;
        check(at.addr().is_multiple_of(layout.align()), "the alignment")?;
        let mut block = Block { at, layout, byte: 0 };
        check(!zeroed || block.holds(0, size), "alloc_zeroed")?;
        block.fill(round as u8);
        if round % 3 == 0 {
            let new = 1 + below(&mut random, 2 * size);
            // SAFETY: allocated with this layout; the new size is not 0 and does not overflow.
            block.at = unsafe { realloc(block.at, layout, new) };
            check(!block.at.is_null() && block.holds(round as u8, size.min(new)), "realloc")?;
            block.layout = Layout::from_size_align(new, layout.align()).map_err(|_| "a layout")?;
            block.fill(round as u8);
        }
        blocks.push(block);
    }
    blocks.drain(..).try_for_each(Block::free)?;
    check(memory::usage().0 == before, "bytes that are in use when all is freed")
}

/// The clocks are consistent, and none goes backwards.
fn time_goes_on() -> Found {
    let mut last_ns = 0;
    for _ in 0..5 {
        let coarse_ns = time::coarse_clock_ns();
        let clock_ns = time::clock_ns();
        let after_ns = time::coarse_clock_ns();
        check(last_ns <= coarse_ns && coarse_ns <= clock_ns && clock_ns <= after_ns, "a clock went backwards")?;
        last_ns = after_ns;
        wait::sleep_ns(time::tick_ns());
        check(time::coarse_clock_ns() > after_ns, "the time does not come with a tick")?;
    }
    Ok(())
}
