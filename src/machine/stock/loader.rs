//! Loads a kernel and its initrd, and prepares the first processor for the kernel's 64-bit entry point.
//!
//! Source: Linux's `Documentation/arch/x86/boot.rst`.

use std::io::Cursor;

use kvm_bindings::{kvm_dtable, kvm_regs, kvm_segment, kvm_sregs};
use linux_loader::loader::bootparam::{XLF_KERNEL_64, boot_e820_entry, boot_params, setup_header};
use linux_loader::loader::{BzImage, Elf, KernelLoader};
use vm_memory::{ByteValued, Bytes, GuestAddress};

use super::StockError;
use super::layout::{ACPI, BOOT_PARAMS, COMMAND_LINE, GDT, PAGE_TABLES, RESERVED, RESET_PORT, RESET_VECTOR, STACK};
use crate::machine::memory::{GRANULE, MAX_LOW, Memory};
use crate::machine::ram::ABOVE_GAP;
use crate::machine::safepoint::PAGE;

/// Where a bzImage has its setup header, and the header's signature.
const SETUP_HEADER: usize = 0x1f1;
const SIGNATURE: u32 = u32::from_le_bytes(*b"HdrS");
/// The first version of the protocol that tells whether there is a 64-bit entry point.
const OLDEST_PROTOCOL: u16 = 0x20c;
/// The offset of that entry point.
const ENTRY_64: u64 = 0x200;
const UNKNOWN_LOADER: u8 = 0xff;
const E820_RAM: u32 = 1;
const E820_RESERVED: u32 = 2;

/// The protocol's descriptors: flat 64-bit code at 0x10, and flat data at 0x18.
const DESCRIPTORS: [u64; 4] = [0, 0, 0x00af_9b00_0000_ffff, 0x00cf_9300_0000_ffff];

/// A kernel's file, as far as it is understood before it is loaded.
struct Image {
    header: setup_header,
    /// The end of the memory that the kernel needs before it has read the memory map.
    end: u64,
    is_elf: bool,
}

impl Image {
    fn of(file: &[u8]) -> Result<Self, StockError> {
        if file.starts_with(b"\x7fELF") { Self::of_elf(file) } else { Self::of_bz_image(file) }
    }

    fn of_bz_image(file: &[u8]) -> Result<Self, StockError> {
        let mut header = setup_header::default();
        let bytes = file.get(SETUP_HEADER..SETUP_HEADER + size_of::<setup_header>()).ok_or(StockError::Format)?;
        header.as_mut_slice().copy_from_slice(bytes);
        let setup_header { header: signature, version, xloadflags, pref_address, init_size, syssize, .. } = header;
        if signature != SIGNATURE || version < OLDEST_PROTOCOL || xloadflags & XLF_KERNEL_64 == 0 {
            return Err(StockError::Format);
        }
        // The size is rounded up to units of 16 bytes.
        if (file.len() as u64) + 15 < (u64::from(header.setup_sects) + 1) * 512 + u64::from(syssize) * 16 {
            return Err(StockError::CutOff);
        }
        let end = pref_address.saturating_add(u64::from(init_size).max(file.len() as u64));
        let fits = pref_address >= RESERVED.end && end <= MAX_LOW;
        fits.then_some(Image { header, end, is_elf: false }).ok_or(StockError::Format)
    }

    /// An ELF image has no setup header, so it gets one with the limits that every bzImage has.
    fn of_elf(file: &[u8]) -> Result<Self, StockError> {
        use goblin::elf::{Elf, ProgramHeader, header, program_header::PT_LOAD};
        let elf = Elf::parse_header(file).map_err(|_| StockError::Format)?;
        if (elf.e_machine, elf.e_type) != (header::EM_X86_64, header::ET_EXEC) {
            return Err(StockError::Format);
        }
        let context = goblin::container::Ctx::new(goblin::container::Container::Big, goblin::container::Endian::Little);
        let mut segments = ProgramHeader::parse(file, elf.e_phoff as usize, elf.e_phnum.into(), context)
            .map_err(|_| StockError::CutOff)?;
        segments.retain(|segment| segment.p_type == PT_LOAD);
        if segments.iter().any(|segment| segment.p_offset.saturating_add(segment.p_filesz) > file.len() as u64) {
            return Err(StockError::CutOff);
        }
        // Linux is linked for the top of the address space. An ordinary program is not.
        let is_linux = segments.iter().any(|segment| segment.p_vaddr >> 63 == 1)
            && segments.iter().all(|segment| segment.p_paddr >= RESERVED.end);
        let ends = segments.iter().map(|it| it.p_paddr.saturating_add(it.p_memsz.max(it.p_filesz)));
        let end = ends.max().filter(|end| is_linux && elf.e_entry < *end && *end <= MAX_LOW);
        let header = setup_header {
            header: SIGNATURE,
            boot_flag: 0xaa55,
            version: OLDEST_PROTOCOL,
            cmdline_size: 2047,
            initrd_addr_max: 0x7fff_ffff,
            kernel_alignment: GRANULE as u32,
            ..Default::default()
        };
        Ok(Image { header, end: end.ok_or(StockError::Format)?, is_elf: true })
    }

    /// Returns the entry point.
    fn load(&self, memory: &Memory, file: &[u8]) -> Result<u64, StockError> {
        let (file, start) = (&mut Cursor::new(file), GuestAddress(self.header.pref_address));
        let entry = match self.is_elf {
            true => Elf::load(memory, None, file, None).map(|loaded| loaded.kernel_load.0),
            false => BzImage::load(memory, Some(start), file, None).map(|_| start.0 + ENTRY_64),
        };
        entry.map_err(|_| StockError::Format)
    }
}

/// Checks that a kernel can be loaded into a guest with `size` bytes of RAM.
pub fn check(size: u64, files: (&[u8], &[u8]), command_line: &str) -> Result<(), StockError> {
    place(size, files, command_line).map(drop)
}

/// Understands the kernel's file, and chooses the address of its initrd.
fn place(size: u64, (kernel, initrd): (&[u8], &[u8]), command_line: &str) -> Result<(Image, u64), StockError> {
    let image = Image::of(kernel)?;
    let most = (image.header.cmdline_size as usize).min(u16::MAX.into());
    if command_line.len() > most {
        return Err(StockError::CommandLine { length: command_line.len(), most });
    }
    let needed = image.end.next_multiple_of(GRANULE) + (initrd.len() as u64).next_multiple_of(GRANULE);
    let top = size.min(MAX_LOW).min(u64::from(image.header.initrd_addr_max) + 1);
    if needed > top {
        return Err(StockError::TooLittleMemory(needed >> 20));
    }
    Ok((image, (top - initrd.len() as u64) / PAGE * PAGE))
}

/// Loads a kernel and its initrd into a guest with `size` bytes of RAM, whatever those hold. Returns the entry point.
pub fn load(
    memory: &Memory,
    size: u64,
    (kernel, initrd): (&[u8], &[u8]),
    command_line: &str,
) -> Result<u64, StockError> {
    let (image, initrd_start) = place(size, (kernel, initrd), command_line)?;
    let mut parameters = boot_params { hdr: image.header, acpi_rsdp_addr: ACPI, ..Default::default() };
    (parameters.hdr.type_of_loader, parameters.hdr.cmd_line_ptr) = (UNKNOWN_LOADER, COMMAND_LINE as u32);
    if !initrd.is_empty() {
        (parameters.hdr.ramdisk_image, parameters.hdr.ramdisk_size) = (initrd_start as u32, initrd.len() as u32);
    }
    let map = [
        (0..RESERVED.start, E820_RAM),
        (RESERVED, E820_RESERVED),
        (RESERVED.end..size.min(MAX_LOW), E820_RAM),
        (ABOVE_GAP..ABOVE_GAP + size.saturating_sub(MAX_LOW), E820_RAM),
    ];
    for (range, kind) in map.into_iter().filter(|(range, _)| !range.is_empty()) {
        let entry = boot_e820_entry { addr: range.start, size: range.end - range.start, r#type: kind };
        parameters.e820_table[usize::from(parameters.e820_entries)] = entry;
        parameters.e820_entries += 1;
    }
    let [port_low, port_high] = RESET_PORT.to_le_bytes();
    // In real mode: `mov dx, RESET_PORT; out dx, al; hlt; jmp` back to `hlt`.
    let reset = [0xba, port_low, port_high, 0xee, 0xf4, 0xeb, 0xfd];
    let words = |words: &[u64]| -> Vec<u8> { words.iter().flat_map(|word| word.to_le_bytes()).collect() };
    for (address, bytes) in [
        (0, &vec![0; RESERVED.end as usize][..]),
        (GDT, &words(&DESCRIPTORS)),
        (BOOT_PARAMS, parameters.as_slice()),
        (PAGE_TABLES, &words(&identity_map())),
        (COMMAND_LINE, command_line.as_bytes()),
        (RESET_VECTOR, &reset),
        (initrd_start, initrd),
    ] {
        if !bytes.is_empty() {
            memory.write_slice(bytes, GuestAddress(address)).expect("their places were checked");
        }
    }
    image.load(memory, kernel)
}

/// The page tables that map the first 4 GiB to themselves.
fn identity_map() -> Vec<u64> {
    const WRITABLE: u64 = 0b11;
    const LARGE: u64 = 1 << 7;
    let mut tables = vec![0; 2 * 512];
    tables[0] = (PAGE_TABLES + PAGE) | WRITABLE;
    for directory in 0..4 {
        tables[512 + directory as usize] = (PAGE_TABLES + (2 + directory) * PAGE) | WRITABLE;
    }
    tables.extend((0..4 * 512).map(|page| (page * GRANULE) | LARGE | WRITABLE));
    tables
}

/// The registers at the entry point. `reset`: those after power-on.
pub fn registers(entry: u64, reset: kvm_sregs) -> (kvm_regs, kvm_sregs) {
    const PAGING: u64 = 1 << 31 | 1 << 4 | 1;
    const PAE: u64 = 1 << 5;
    const LONG_MODE: u64 = 1 << 10 | 1 << 8;
    let flat = kvm_segment { limit: u32::MAX, present: 1, s: 1, g: 1, ..Default::default() };
    let code = kvm_segment { selector: 0x10, type_: 0xb, l: 1, ..flat };
    let data = kvm_segment { selector: 0x18, type_: 0x3, db: 1, ..flat };
    let task = kvm_segment { limit: 0x67, type_: 0xb, present: 1, ..Default::default() };
    let gdt = kvm_dtable { base: GDT, limit: size_of_val(&DESCRIPTORS) as u16 - 1, ..Default::default() };
    let segments = kvm_sregs { cs: code, ds: data, es: data, fs: data, gs: data, ss: data, tr: task, gdt, ..reset };
    let sregs = kvm_sregs { cr0: PAGING, cr3: PAGE_TABLES, cr4: PAE, efer: LONG_MODE, ..segments };
    (kvm_regs { rip: entry, rsi: BOOT_PARAMS, rsp: STACK, rflags: 2, ..Default::default() }, sregs)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::Kernel;
    use super::*;

    /// A bzImage with 4 KiB of kernel, which needs 8 MiB from 16 MiB on.
    fn bz_image() -> Vec<u8> {
        let header = setup_header {
            setup_sects: 1,
            syssize: 256,
            header: SIGNATURE,
            version: 0x20f,
            loadflags: 1,
            xloadflags: XLF_KERNEL_64,
            cmdline_size: 10,
            initrd_addr_max: 0x7fff_ffff,
            pref_address: 16 << 20,
            init_size: 8 << 20,
            ..Default::default()
        };
        let mut file = vec![7; 1024 + 4096];
        file[SETUP_HEADER..][..size_of::<setup_header>()].copy_from_slice(header.as_slice());
        file
    }

    fn said(kernel: &Kernel, mebibytes: u64) -> String {
        kernel.to_boot_image(mebibytes << 20).map_or_else(|error| error.to_string(), |_| "boots".into())
    }

    #[test]
    fn what_cannot_boot_is_refused_with_its_reason() {
        let good = Kernel { initrd: vec![1; 3 << 20], command_line: "0123456789".into(), ..Kernel::new(bz_image()) };
        let program = std::fs::read("/proc/self/exe").unwrap();
        for (kernel, mebibytes, reason) in [
            (good.clone(), 28, "boots"),
            (good.clone(), 26, "at least 28 MiB"),
            (Kernel { command_line: "0123456789a".into(), ..good.clone() }, 28, "at most 10"),
            (Kernel { cpus: 0, ..good.clone() }, 28, "1 to 64 processors"),
            (Kernel::new(bz_image()[..4096].into()), 28, "cut off"),
            (Kernel::new(Vec::new()), 28, "neither"),
            (Kernel::new(program), 28, "neither"),
        ] {
            assert!(said(&kernel, mebibytes).contains(reason), "{}, not {reason}", said(&kernel, mebibytes));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 200,
            rng_seed: proptest::test_runner::RngSeed::Fixed(46),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_damaged_header_is_refused_or_stays_inside_the_memory(
            changes in prop::collection::vec((0..size_of::<setup_header>(), any::<u8>()), 1..6),
        ) {
            let mut file = bz_image();
            changes.into_iter().for_each(|(at, byte)| file[SETUP_HEADER + at] = byte);
            let memory = crate::machine::memory::map(32 << 20).unwrap();
            if let Ok(entry) = load(&memory, 32 << 20, (&file, b"initrd"), "") {
                prop_assert!((RESERVED.end..32 << 20).contains(&entry));
            }
        }
    }
}
