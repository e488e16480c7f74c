//! `probe-…`: guests with invalid or rare behaviour, for tests of the machine.

use alloc::vec::Vec;
use lockstep_runtime::gate::{self, Death};
use lockstep_runtime::{Args, println, pv, safepoint, time, wait};

/// `probe-crash HOW`: see [`crate::crash`].
pub fn crash(args: &Args) -> u8 {
    crate::crash::crash(args.word(1).unwrap_or(""));
    crate::USAGE
}

/// `probe-irqoff [TIMES]`: disables interrupts during many exits, for about three ticks, TIMES times. Regardless of the
/// number of ticks in that time, exactly one is pending when interrupts are enabled again. It is delivered before
/// anything else.
pub fn irqoff(args: &Args) -> u8 {
    let times = args.number_at(1).unwrap_or(3);
    // The number of device reads that takes three ticks depends on the machine, so double it until it is enough. Under
    // QEMU, the clock counts ticks and stands still meanwhile, so use a number that is large enough for an emulator.
    let mut exits = if pv::present() { 64 } else { 1 << 18 };
    while pv::present() && exits < 1 << 24 {
        let began = time::clock_ns();
        gate::spin_with_interrupts_off(exits, 100);
        if time::clock_ns() - began > 3 * time::tick_ns() {
            break;
        }
        exits *= 2;
    }
    for round in 1..=times {
        let before = time::ticks();
        gate::spin_with_interrupts_off(exits, 100);
        println!("irqoff {round}: {} tick taken", time::ticks() - before);
    }
    0
}

/// `probe-unclaimed`: reads all ports below 0x400 and some addresses without memory, and writes to ports and addresses
/// without a device.
pub fn unclaimed(_: &Args) -> u8 {
    let claimed: Vec<(u16, u8)> =
        (0..0x400).map(|port| (port, gate::inb(port))).filter(|(_, value)| *value != 0xff).collect();
    for (port, value) in &claimed {
        println!("port {port:#05x}: {value:#04x}");
    }
    for port in [0x0, 0x80, 0x1f0, 0x279, 0x3e8, 0xcf8, 0xffff] {
        gate::outb(port, 0xa5);
    }
    for address in [0xc000_0000_u64, 0xcfff_fff8, 0xd000_1000, 0xfec0_0000, 0xfff0_0000] {
        println!("address {address:#x}: {:#x}", read_u64(address));
        write_u64(address, 0x5a5a_5a5a_5a5a_5a5a);
    }
    println!("still here");
    0
}

/// `probe-pv images`: prints the first word of each image that is attached, and detaches the one before it.
fn attached_images() -> ! {
    use lockstep_abi::attached_image::{ALIGNMENT, BYTES, DIGEST, EMPTY, SLOTS, START, STRIDE, WINDOW};
    use lockstep_abi::pv::{BASE, DETACH, IMAGES};
    unsafe extern "C" {
        /// The tables of levels 4 and 3.
        static page_map: [[u64; 512]; 2];
    }
    // Map the first large page of the window's first two places.
    let tables = alloc::vec![0_u64; 3 * 512].leak().as_ptr() as u64;
    for (place, table) in (0..2).zip((tables.next_multiple_of(4096)..).step_by(4096)) {
        let start = WINDOW.start + place * ALIGNMENT;
        write_u64(table, start | 0xe7);
        write_u64(&raw const page_map as u64 + 4096 + 8 * (start >> 30), table | 0x67);
    }
    println!("the empty window has {:#x}", read_u64(WINDOW.start));
    let register = |slot, offset| read_u64(BASE + IMAGES + slot * STRIDE + offset);
    let mut current = None;
    loop {
        if let Some(slot) = (0..SLOTS).find(|slot| Some(*slot) != current && register(*slot, START) != EMPTY) {
            let start = register(slot, START);
            write_u64(start, 0);
            let (bytes, digest) = (register(slot, BYTES), [DIGEST + 8, DIGEST].map(|half| register(slot, half)));
            println!("slot {slot} has {:#x} of {bytes} bytes, {:016x}{:016x}", read_u64(start), digest[0], digest[1]);
            if let Some(old) = current.replace(slot) {
                let start = register(old, START);
                write_u64(BASE + DETACH, old);
                println!("slot {old} has left {:#x}", read_u64(start) & register(old, BYTES));
            }
        }
        current.inspect(|slot| println!("reading {:#x}", read_u64(register(*slot, START))));
        wait::sleep_ns(10_000_000);
    }
}

/// `probe-pv`: uses the paravirtual page incorrectly.
pub fn paravirtual_page(args: &Args) -> u8 {
    use lockstep_abi::pv::{BASE, CLOCK_NS, DOORBELL, IDENTITY, SAFEPOINT_PAGE, SIZE};
    if !pv::present() {
        println!("no paravirtual page");
        return crate::USAGE;
    }
    if args.word(1) == Some("images") {
        attached_images();
    }
    for offset in (0..SIZE).step_by(8).filter(|offset| !(DOORBELL..=IDENTITY).contains(offset)) {
        let value = read_u64(BASE + offset);
        if value != 0 && value != u64::MAX {
            println!("unused register {offset:#x}: {value:#x}");
        }
        write_u64(BASE + offset, u64::MAX);
    }
    println!("registers that are only written: {:#x} {:#x}", read_u64(BASE), read_u64(BASE + SAFEPOINT_PAGE));
    println!("identity, shifted by one: {:#x}", read_u64(BASE + IDENTITY + 1));
    write_u64(BASE + CLOCK_NS, 0);
    write_u64(BASE + IDENTITY, 0);
    println!("identity still right: {}", read_u64(BASE + IDENTITY) == lockstep_abi::pv::MAGIC);
    println!("clock goes on: {}", time::clock_ns() < time::clock_ns());
    // Write to the doorbell without a safepoint, and register safepoint pages that are not pages of RAM.
    write_u64(BASE + DOORBELL, 1);
    for page in [1, 0xfff, BASE, 1 << 40, !0xfff, u64::MAX] {
        write_u64(BASE + SAFEPOINT_PAGE, page);
    }
    // Unregister the page, register another one, and so on. Digests must cover the page that is not registered.
    let room = alloc::vec![0_u64; 1024];
    let other = (room.as_ptr() as u64).next_multiple_of(4096);
    for page in [0, other, 0, safepoint::page_address(), other, safepoint::page_address()] {
        write_u64(BASE + SAFEPOINT_PAGE, page);
        let before = time::ticks();
        while time::ticks() < before + 3 {
            time::clock_ns();
            safepoint();
        }
    }
    println!("the other page: {:?}", room.iter().filter(|word| **word != 0).count() <= 2);
    let before = time::ticks();
    while time::ticks() < before + 3 {
        safepoint();
    }
    println!("still here");
    0
}

/// `probe-backwards`: decreases the safepoint count.
pub fn backwards(_: &Args) -> u8 {
    (0..1000).for_each(|_| safepoint());
    println!("count at {}", safepoint::count());
    write_u64(safepoint::page_address(), 7);
    println!("count at {}", safepoint::count());
    0
}

/// `probe-flags [TIMES]`: enters ring 0 directly after a safepoint. The processor then stores the safepoint's flags on
/// ring 0's stack. If they depended on the limit, the memory of a replay would differ.
pub fn flags(args: &Args) -> u8 {
    let mut buffer = [0; 16];
    // The length is known only at run time, and is loaded by instructions that do not change the flags. This call makes
    // no exit, so many of these safepoints lie between two events with the same exit count.
    let nothing = &mut buffer[..core::hint::black_box(0)];
    for _ in 0..args.number_at(1).unwrap_or(10_000) {
        safepoint();
        gate::read(nothing);
    }
    println!("still here");
    0
}

/// `probe-spin`: an endless loop at ring 3 without safepoints.
pub fn spin(_: &Args) -> u8 {
    println!("spinning at ring 3");
    loop {
        core::hint::spin_loop();
    }
}

/// `probe-spin0`: an endless loop at ring 0 with disabled interrupts.
pub fn spin_at_ring_0(_: &Args) -> u8 {
    println!("spinning at ring 0");
    gate::die(Death::Loop)
}

/// Reads eight bytes at an address outside Rust's memory.
fn read_u64(address: u64) -> u64 {
    let value;
    // SAFETY: the whole lower 4 GiB are mapped, and the probes read only where there is no RAM.
    unsafe { core::arch::asm!("mov {}, [{}]", out(reg) value, in(reg) address, options(nostack, readonly)) };
    value
}

/// Writes eight bytes at an address outside Rust's memory, or in the safepoint page.
fn write_u64(address: u64, value: u64) {
    // SAFETY: as in `read_u64`.
    unsafe { core::arch::asm!("mov [{}], {}", in(reg) address, in(reg) value, options(nostack)) };
}

/// `probe-time`: prints the wall clock at every tick.
pub fn wall_clock(_: &Args) -> u8 {
    while let Some(wall_ns) = time::wall_clock_ns() {
        println!("wall {wall_ns}");
        wait::sleep_ns(time::tick_ns());
    }
    println!("no wall clock on this machine");
    crate::USAGE
}
