//! What a guest writes to its devices' registers and rings, and a guest's image.

use lockstep_image::program::Program;
use lockstep_machine::machine::blocks::{Completion, Outcome};
use lockstep_machine::machine::boot;
use lockstep_machine::machine::devices::virtio::Device;
use lockstep_machine::machine::devices::virtio::blk::Blk;
use lockstep_machine::machine::devices::virtio::net::Nic;
use lockstep_machine::machine::memory::{self, Memory};
use lockstep_machine::machine::packets::{HEADER, Packets};
use lockstep_machine::machine::snapshot::{Boot, DiskConfig, NicConfig};
use vm_memory::{Bytes, GuestAddress};

/// The memory is small, so that rings and buffers overlap.
const MEMORY_BYTES: usize = 32 << 10;
/// The device's registers.
const REGISTERS: u64 = 0x200;

/// A step of the guest.
enum Step {
    /// The guest lets its device look at the rings. The number is free for the device.
    Look(u8),
    /// Anything else, which is done already.
    Done,
}

/// Takes the next step from `bytes`: an operation, an address of two bytes, and a value of four bytes.
fn step(bytes: &mut &[u8], device: &mut impl Device, memory: &Memory) -> Option<Step> {
    let (step, rest) = bytes.split_first_chunk::<7>()?;
    *bytes = rest;
    let [operation, low, high, value @ ..] = *step;
    let address = u64::from(u16::from_le_bytes([low, high]));
    match operation % 4 {
        0 => drop(device.write(address % REGISTERS, &value, memory)),
        1 => device.read(address % REGISTERS, &mut [0; 4]),
        2 => drop(memory.write_slice(&value, GuestAddress(address))),
        _ => return Some(Step::Look(low)),
    }
    device.take_edge();
    Some(Step::Done)
}

fn small_memory() -> Memory {
    Memory::from_ranges(&[(GuestAddress(0), MEMORY_BYTES)]).expect("memory")
}

/// A driver of the network card.
pub fn network_card(mut bytes: &[u8]) {
    let memory = small_memory();
    let mut card = Nic::new(NicConfig { mac: [2, 0, 0, 1, 2, 3], mtu: 1500, offloads: true });
    while let Some(step) = step(&mut bytes, &mut card, &memory) {
        let Step::Look(choice) = step else { continue };
        let mut packets = Packets::new();
        if choice & 1 == 0 {
            card.transmit(&memory, &mut packets);
        } else {
            packets.push_frame(&[0; HEADER], &vec![choice; 14 + usize::from(choice) * 6]);
            card.receive(&memory, &packets);
        }
        assert_eq!(Nic::from_state(&card.state()).expect("its own state is valid").state(), card.state());
    }
}

/// A driver of the disk.
pub fn disk(mut bytes: &[u8]) {
    let memory = small_memory();
    let mut disk = Blk::new(DiskConfig { sectors: 64, read_only: false, serial: [7; 20], identity: 1 });
    let mut in_flight = Vec::new();
    while let Some(step) = step(&mut bytes, &mut disk, &memory) {
        let Step::Look(choice) = step else { continue };
        let mut requests = Vec::new();
        disk.take_requests(&memory, &mut requests);
        in_flight.extend(requests.iter().map(|request| (request.id, request.operation.extent())));
        // The host completes some requests, and a wrong number now and then.
        if let Some((id, extent)) = in_flight.pop().filter(|_| choice & 1 == 1) {
            let read = || Outcome::Read(vec![choice; extent.map_or(0, |(_, length)| length as usize)]);
            let outcome = if choice & 2 == 0 { Outcome::Done } else { read() };
            disk.complete_requests(&memory, vec![Completion { id: id + u64::from(choice >> 7), outcome }]);
        }
        assert_eq!(Blk::from_state(&disk.state()).expect("its own state is valid").state(), disk.state());
    }
}

/// A guest's kernel, or a program for an image.
pub fn elf(bytes: &[u8]) {
    let _ = Program::read(bytes);
    let memory_bytes = memory::MIN;
    let boot = Boot {
        name: "vm".into(),
        memory_bytes,
        command_line: "hz=100".into(),
        boot_time_ns: 0,
        net: None,
        disk: None,
        root: None,
        cpuid: Vec::new(),
        image: bytes.to_vec(),
    };
    let _ = boot::load(&boot, &memory::map(memory_bytes).expect("memory"));
}
