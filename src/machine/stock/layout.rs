//! The stock machine's guest-physical addresses, ports and interrupts.
//!
//! ```text
//!  0        640 KiB    1 MiB                at most 3 GiB          4 GiB
//!  │ boot   │ ACPI,    │ kernel  …  initrd  │ devices              │ the rest of the RAM
//!  │ data   │ reset    │                    │ (the host keeps the  │
//!  │        │ vector   │                    │ kernel's files here) │
//! ```

use std::ops::Range;

use lockstep_abi::virtio;

pub const GDT: u64 = 0x500;
pub const BOOT_PARAMS: u64 = 0x7000;
pub const STACK: u64 = 0x8ff0;
/// The top table, the next one, and four directories.
pub const PAGE_TABLES: u64 = 0x9000;
pub const COMMAND_LINE: u64 = 0x2_0000;
/// What firmware would have. The kernel leaves it alone.
pub const RESERVED: Range<u64> = 0x9_fc00..0x10_0000;
pub const ACPI: u64 = 0xe_0000;
/// Where a kernel jumps to have the BIOS reboot.
pub const RESET_VECTOR: u64 = 0xf_fff0;

pub const IO_APIC: u32 = 0xfec0_0000;
pub const LOCAL_APIC: u32 = 0xfee0_0000;
/// Three pages that KVM needs on VT-x.
pub const TSS: usize = 0xfffb_d000;

/// The virtio slot of the entropy device. The network card and the disk are where the deterministic machine has them.
pub const RNG_SLOT: u64 = 2;

pub const SERIAL_PORTS: Range<u16> = 0x3f8..0x400;
pub const RTC_PORTS: Range<u16> = 0x70..0x72;
/// ACPI's sleep control and status register.
pub const SLEEP_PORT: u16 = 0x600;
/// The sleep type that turns the power off.
pub const SLEEP_TYPE_OFF: u8 = 5;
/// ACPI's reset register. Any write resets the machine.
pub const RESET_PORT: u16 = 0x601;

pub const SERIAL_IRQ: u32 = 4;
pub const POWER_BUTTON_IRQ: u32 = 9;

/// The interrupt of a virtio slot.
pub const fn virtio_irq(slot: u64) -> u32 {
    virtio::FIRST_IRQ as u32 + slot as u32
}
