//! A Linux program that is hard to replay: it forks, faults, takes signals, and spins in generated code with values in
//! its x87 and vector registers. It checks its own results, and prints a line after each round.
//!
//! `lockstep-stress ROUNDS [rdtsc]`; 0 rounds: for ever. With `rdtsc`, its generated code also reads that counter.
#![no_std]
#![no_main]

mod system;

use core::arch::x86_64::{__cpuid, __cpuid_count};
use core::arch::{asm, global_asm, naked_asm};
use core::sync::atomic::Ordering::Relaxed;
use core::sync::atomic::{AtomicBool, AtomicU64};

use linux_raw_sys::general::{MAP_PRIVATE, MAP_SHARED, PROT_EXEC, PROT_READ, PROT_WRITE, SIGSEGV, SIGUSR1};

use system::{PAGE, check};

global_asm!(include_str!("generated.s"));

unsafe extern "C" {
    static generated_start: u8;
    static generated_has_avx: u8;
    static generated_spin: u8;
    static generated_clobber: u8;
    static generated_clock: u8;
    static generated_end: u8;
}

/// What a spinning process shares with its parent. `generated.s` knows the first four fields.
#[repr(C)]
struct Shared {
    stop: AtomicU64,
    turns: AtomicU64,
    from_x87: AtomicU64,
    from_vector: AtomicU64,
    signals: AtomicU64,
}

/// Addresses of the generated code, of this process's [`Shared`], and of a page that it protects.
static CODE: AtomicU64 = AtomicU64::new(0);
static SHARED: AtomicU64 = AtomicU64::new(0);
static GUARDED: AtomicU64 = AtomicU64::new(0);
static HAS_AVX: AtomicBool = AtomicBool::new(false);
static HAS_FAULTED: AtomicBool = AtomicBool::new(false);

/// Pages that children change after a fork.
const PAGES: u64 = 96;

/// The object at an address that [`system::map`] has returned.
fn at<T>(address: u64) -> &'static T {
    // SAFETY: mappings are never removed, and the types are atomic integers, for which zeros are valid.
    unsafe { &*(address as *const T) }
}

/// Calls the copy of a function of `generated.s`.
fn generated(label: *const u8, [a, b, c]: [u64; 3]) -> u64 {
    let address = CODE.load(Relaxed) as usize + (label as usize - &raw const generated_start as usize);
    // SAFETY: these functions keep the C calling convention, and the callers pass what they need.
    unsafe { core::mem::transmute::<usize, extern "C" fn(u64, u64, u64) -> u64>(address)(a, b, c) }
}

fn generate() {
    let code = system::map(PAGE, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE);
    let (start, end) = (&raw const generated_start, &raw const generated_end);
    for offset in 0..end as usize - start as usize {
        // SAFETY: the code is shorter than a page.
        unsafe { (code as *mut u8).add(offset).write_volatile(start.add(offset).read()) };
    }
    CODE.store(code, Relaxed);
    HAS_AVX.store(generated(&raw const generated_has_avx, [0; 3]) & 1 == 1, Relaxed);
}

extern "C" fn on_signal() {
    generated(&raw const generated_clobber, [HAS_AVX.load(Relaxed).into(), 0, 0]);
    at::<Shared>(SHARED.load(Relaxed)).signals.fetch_add(1, Relaxed);
}

extern "C" fn on_fault() {
    HAS_FAULTED.store(true, Relaxed);
    system::protect(GUARDED.load(Relaxed), PROT_READ | PROT_WRITE);
}

/// Spins until the parent says so. A replay skips that, together with the change of a page table just before.
fn spin(shared: u64, pattern: u64) {
    SHARED.store(shared, Relaxed);
    let guarded = GUARDED.load(Relaxed);
    at::<AtomicU64>(guarded).store(1, Relaxed);
    system::protect(guarded, PROT_READ);
    generated(&raw const generated_spin, [shared, pattern, HAS_AVX.load(Relaxed).into()]);
    at::<AtomicU64>(guarded).store(2, Relaxed);
    core::sync::atomic::compiler_fence(core::sync::atomic::Ordering::SeqCst);
    check(HAS_FAULTED.load(Relaxed), "a write to a protected page");
    check(at::<Shared>(shared).from_x87.load(Relaxed) == pattern, "an x87 register");
    check(at::<Shared>(shared).from_vector.load(Relaxed) == pattern, "a vector register");
}

/// Checks that all pages have the value `old`, and writes `new`.
fn rewrite(pages: u64, old: u64, new: u64) {
    for page in 0..PAGES {
        check(at::<AtomicU64>(pages + page * PAGE).swap(new, Relaxed) == old, "a page after a fork");
    }
}

/// Executes what `cpuid` offers. The results end in memory, where digests see them.
fn use_features(area: u64) {
    let (leaf1, has_leaf7) = (__cpuid(1).ecx, __cpuid(0).eax >= 7);
    // SAFETY: each instruction is offered, and the area is a page.
    unsafe {
        if leaf1 & 1 << 25 != 0 {
            asm!("movdqa xmm0, [{0}]", "aesenc xmm0, xmm0", "movdqa [{0}], xmm0", in(reg) area + 4080, out("xmm0") _);
        }
        if has_leaf7 && __cpuid_count(7, 0).ebx & 1 << 29 != 0 {
            asm!("movdqa xmm0, [{0}]", "sha1msg2 xmm0, xmm0", "movdqa [{0}], xmm0", in(reg) area + 4080, out("xmm0") _);
        }
        if leaf1 & 1 << 27 != 0 {
            // As the dynamic linker does. Whether the header would mark the zeros as in use depends on the host.
            asm!("vzeroupper", "xsave [{} + 64]", in(reg) area, in("eax") 6, in("edx") 0, clobber_abi("C"));
            check(at::<AtomicU64>(area + 64 + 512).swap(0, Relaxed) == 6, "the header of `xsave`");
        }
    }
}

fn round(number: u64, pages: u64, shared: u64) {
    let places = [shared, shared + 64];
    let spinners = [0, 1].map(|index| {
        let Shared { stop, turns, signals, .. } = at(places[index]);
        [stop, turns, signals].into_iter().for_each(|word| word.store(0, Relaxed));
        system::spawn(|| spin(places[index], number << 8 | index as u64))
    });
    for _ in 0..4 {
        let child = system::spawn(|| rewrite(pages, number - 1, u64::MAX));
        rewrite(pages, number - 1, number - 1);
        system::join(child);
    }
    rewrite(pages, number - 1, number);
    for (spinner, shared) in spinners.into_iter().zip(places.map(at::<Shared>)) {
        while shared.turns.load(Relaxed) == 0 {
            system::nap();
        }
        system::kill(spinner, SIGUSR1);
        while shared.signals.load(Relaxed) == 0 {
            system::nap();
        }
        shared.stop.store(1, Relaxed);
        system::join(spinner);
    }
}

fn print_number(number: u64) {
    if number >= 10 {
        print_number(number / 10);
    }
    system::print(&[b'0' + (number % 10) as u8]);
}

/// `stack` has the number of arguments, and then their addresses.
unsafe extern "C" fn main(stack: *const u64) -> ! {
    // SAFETY: the kernel has put these on the stack, and each argument ends with a zero.
    let (count, rounds) = unsafe {
        check(stack.read() >= 2, "the arguments");
        let text = stack.add(2).read() as *const u8;
        let digits = (0..).map_while(|index| text.add(index).read_volatile().checked_sub(b'0'));
        (stack.read(), digits.fold(0_u64, |number, digit| number * 10 + u64::from(digit)))
    };
    let data = |pages, sharing| system::map(pages * PAGE, PROT_READ | PROT_WRITE, sharing);
    let (pages, shared, area) = (data(PAGES, MAP_PRIVATE), data(1, MAP_SHARED), data(1, MAP_PRIVATE));
    GUARDED.store(data(1, MAP_PRIVATE), Relaxed);
    generate();
    system::handle(SIGUSR1, on_signal);
    system::handle(SIGSEGV, on_fault);
    let mut time = 0;
    for number in (1..).take_while(|number| rounds == 0 || *number <= rounds) {
        round(number, pages, shared);
        use_features(area);
        if count > 2 {
            let before = core::mem::replace(&mut time, generated(&raw const generated_clock, [0; 3]));
            check(before < time, "the time stamp counter");
        }
        system::print(b"round ");
        print_number(number);
        system::print(b".\n");
    }
    system::exit(0)
}

#[unsafe(naked)]
#[unsafe(no_mangle)]
extern "C" fn _start() -> ! {
    naked_asm!("mov rdi, rsp", "call {}", sym main)
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    system::exit(101)
}

/// The unwind tables of `core` name it, but nothing unwinds.
#[unsafe(no_mangle)]
extern "C" fn rust_eh_personality() {}
