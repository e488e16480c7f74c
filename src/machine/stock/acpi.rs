//! The ACPI tables, from which a kernel learns its processors and devices, and how to turn the machine off.
//!
//! The machine is "hardware-reduced" (ACPI 6.5, section 4.1): it has no PIT, no PIC and no fixed power management.

use acpi_tables::Aml;
use acpi_tables::aml::ResourceTemplate;
use acpi_tables::aml::{Device, EISAName, IO, Interrupt, Memory32Fixed, Method, Name, Notify, Package, Path};
use acpi_tables::fadt::{FADTBuilder, Flags};
use acpi_tables::gas::{AccessSize, AddressSpace, GAS};
use acpi_tables::madt::{EnabledStatus, IoApic, LocalInterruptController, MADT, ProcessorLocalApic};
use acpi_tables::rsdp::Rsdp;
use acpi_tables::sdt::Sdt;
use acpi_tables::xsdt::XSDT;
use lockstep_abi::virtio::{MMIO_BASE, MMIO_STRIDE};

use super::devices::CENTURY;
use super::layout::{self, ACPI, POWER_BUTTON_IRQ, RTC_PORTS, SERIAL_IRQ, SERIAL_PORTS};

const OEM: [u8; 6] = *b"LKSTEP";
const TABLE: [u8; 8] = *b"LOCKSTEP";
const HEADER_BYTES: u32 = 36;
/// Boot flags of the FADT: there are devices of the PC, but no VGA.
const BOOT_FLAGS: u16 = 0b101;
/// The notification that a button was pressed.
const PRESSED: u8 = 0x80;

/// The bytes from [`ACPI`] on, for a machine with devices in these virtio slots.
pub fn tables(cpus: u8, slots: &[u64]) -> Vec<u8> {
    let mut bytes = vec![0; Rsdp::len()];
    let mut add = |table: &dyn Aml| {
        let start = bytes.len().next_multiple_of(16);
        bytes.resize(start, 0);
        table.to_aml_bytes(&mut bytes);
        ACPI + start as u64
    };
    let dsdt = add(&dsdt(cpus, slots));
    let mut xsdt = XSDT::new(OEM, TABLE, 1);
    xsdt.add_entry(add(&fadt(dsdt)));
    xsdt.add_entry(add(&madt(cpus)));
    let mut rsdp = Vec::new();
    Rsdp::new(OEM, add(&xsdt)).to_aml_bytes(&mut rsdp);
    bytes[..rsdp.len()].copy_from_slice(&rsdp);
    bytes
}

fn fadt(dsdt: u64) -> impl Aml {
    let port = |port: u16| GAS::new(AddressSpace::SystemIo, 8, 0, AccessSize::ByteAccess, port.into());
    let flags = [Flags::HwReducedAcpi, Flags::ResetRegSup, Flags::PwrButton, Flags::SlpButton];
    let mut fadt = flags.into_iter().fold(FADTBuilder::new(OEM, TABLE, 1).dsdt_64(dsdt), FADTBuilder::flag);
    (fadt.sleep_control_reg, fadt.sleep_status_reg) = (port(layout::SLEEP_PORT), port(layout::SLEEP_PORT));
    (fadt.reset_reg, fadt.reset_value) = (port(layout::RESET_PORT), 1);
    (fadt.century, fadt.iapc_boot_arch) = (CENTURY, BOOT_FLAGS.into());
    fadt.finalize()
}

fn madt(cpus: u8) -> impl Aml {
    let mut madt = MADT::new(OEM, TABLE, 1, LocalInterruptController::Address(layout::LOCAL_APIC));
    madt.add_structure(IoApic::new(0, layout::IO_APIC, 0));
    (0..cpus).for_each(|cpu| madt.add_structure(ProcessorLocalApic::new(cpu, cpu, EnabledStatus::Enabled)));
    madt
}

fn dsdt(cpus: u8, slots: &[u64]) -> impl Aml {
    let mut code = Vec::new();
    let mut device = |name: &str, kind: &dyn Aml, number: u8, resources: Vec<&dyn Aml>, more: Option<&dyn Aml>| {
        let (kind, number) = (Name::new("_HID".into(), kind), Name::new("_UID".into(), &number));
        let resources = (!resources.is_empty()).then(|| Name::new("_CRS".into(), &ResourceTemplate::new(resources)));
        let mut parts: Vec<&dyn Aml> = vec![&kind, &number];
        parts.extend(resources.iter().map(|resources| resources as &dyn Aml).chain(more.map(|more| more as &dyn Aml)));
        Device::new(Path::new(&format!("\\_SB_.{name}")), parts).to_aml_bytes(&mut code);
    };
    let edge = |irq| Interrupt::new(true, true, false, false, irq);
    let ports = |ports: std::ops::Range<u16>| IO::new(ports.start, ports.start, 1, ports.len() as u8);
    for cpu in 0..cpus {
        device(&format!("C{cpu:03}"), &"ACPI0007", cpu, Vec::new(), None);
    }
    device("COM1", &EISAName::new("PNP0501"), 0, vec![&ports(SERIAL_PORTS), &edge(SERIAL_IRQ)], None);
    device("RTC0", &EISAName::new("PNP0B00"), 0, vec![&ports(RTC_PORTS)], None);
    for &slot in slots {
        let registers = Memory32Fixed::new(true, (MMIO_BASE + slot * MMIO_STRIDE) as u32, MMIO_STRIDE as u32);
        let irq = edge(layout::virtio_irq(slot));
        device(&format!("V{slot:03}"), &"LNRO0005", slot as u8, vec![&registers, &irq], None);
    }
    device("PWRB", &EISAName::new("PNP0C0C"), 0, Vec::new(), None);
    // A generic event device, whose only event is the power button.
    let button = Path::new("\\_SB_.PWRB");
    let press = Notify::new(&button, &PRESSED);
    let on_event = Method::new("_EVT".into(), 1, true, vec![&press]);
    device("GED0", &"ACPI0013", 0, vec![&edge(POWER_BUTTON_IRQ)], Some(&on_event));
    Name::new("_S5_".into(), &Package::new(vec![&layout::SLEEP_TYPE_OFF])).to_aml_bytes(&mut code);
    let mut dsdt = Sdt::new(*b"DSDT", HEADER_BYTES, 6, OEM, TABLE, 1);
    dsdt.append_slice(&code);
    dsdt
}
