//! The console's streams in guest memory (see `lockstep-abi`). The guest may write anything there, so every number is
//! limited before it is used.

use bincode::{Decode, Encode};
use lockstep_abi::streams::{
    CONTAINERS, CONTAINERS_BYTES, CONTAINERS_VERSION, ERROR, HAS_EXEC, HEADER_BYTES, HEALTH, INPUT, INPUT_BYTES,
    INPUT_ENDED, INPUT_READ, INPUT_WRITTEN, OUTPUT, OUTPUT_BYTES, OUTPUT_LENGTH, SIZE, SUSPECT, SUSPECT_BYTES,
    UNCHECKED,
};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use crate::machine::interface::{Health, KernelState, Stream};
use crate::machine::memory::Memory;
use crate::machine::safepoint::PAGE;
use crate::machine::vitals::Vitals;

const CHECKED: &str = "the streams were checked to lie in memory";

/// The streams' place in guest memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Streams {
    /// Guest-physical address; 0: none.
    address: u64,
}

impl Streams {
    /// Their guest-physical address; 0: none.
    pub fn address(&self) -> u64 {
        self.address
    }

    /// Whether the guest uses them.
    pub fn are_registered(&self) -> bool {
        self.address != 0
    }

    /// Whether they lie in this memory.
    pub fn is_valid(&self, memory: &Memory) -> bool {
        self.address == 0 || self.address.is_multiple_of(PAGE) && memory.check_range(GuestAddress(self.address), SIZE)
    }

    /// Moves them to `address`, if that is valid.
    pub fn register(&mut self, address: u64, memory: &Memory) {
        if (Streams { address }).is_valid(memory) {
            self.address = address;
        }
    }

    /// The second streams, for the messages of `exec`, if the guest has them.
    pub fn exec(&self, memory: &Memory) -> Option<Streams> {
        let second = Streams { address: self.address + SIZE as u64 };
        (self.are_registered() && self.word(HAS_EXEC, memory) == 1 && second.is_valid(memory)).then_some(second)
    }

    /// What the guest's kernel shows here.
    pub fn kernel_state(&self, memory: &Memory) -> KernelState {
        let Some(exec) = self.exec(memory) else { return KernelState::default() };
        let shown = self.word(HEALTH, memory);
        let health = [Health::Starting, Health::Healthy, Health::Unhealthy].into_iter().find(|&is| is as u64 == shown);
        KernelState { exec_room: exec.room(memory), health }
    }

    /// The vitals of the guest's kernel, if it has any.
    pub(in crate::machine) fn vitals(&self, memory: &Memory) -> Option<Vitals> {
        Vitals::read(self.exec(memory)?.word(lockstep_abi::vitals::ADDRESS, memory), memory)
    }

    /// Whether programs run code that cannot be replayed, as far as the guest's kernel knows.
    pub(in crate::machine) fn has_unchecked_code(&self, memory: &Memory) -> bool {
        self.are_registered() && self.word(UNCHECKED, memory) != 0
    }

    /// The text at [`SUSPECT`], with `?` for all but printable ASCII.
    pub(in crate::machine) fn suspect(&self, memory: &Memory) -> Option<String> {
        let mut bytes = [0; SUSPECT_BYTES];
        if self.are_registered() {
            memory.read_slice(&mut bytes, GuestAddress(self.address + SUSPECT)).expect(CHECKED);
        }
        let text = bytes.iter().take_while(|&&byte| byte != 0);
        (bytes[0] != 0).then(|| text.map(|&byte| if matches!(byte, b' '..=b'~') { byte.into() } else { '?' }).collect())
    }

    /// A number that changes with [`containers`](Self::containers).
    pub(in crate::machine) fn containers_version(&self, memory: &Memory) -> u64 {
        if self.are_registered() { self.word(CONTAINERS_VERSION, memory) } else { 0 }
    }

    /// The text at [`CONTAINERS`], up to the first byte that is neither printable ASCII nor a line feed.
    pub(in crate::machine) fn containers(&self, memory: &Memory) -> String {
        let mut bytes = [0; CONTAINERS_BYTES];
        if self.are_registered() {
            memory.read_slice(&mut bytes, GuestAddress(self.address + CONTAINERS)).expect(CHECKED);
        }
        bytes.into_iter().take_while(|byte| matches!(byte, b'\n' | b' '..=b'~')).map(char::from).collect()
    }

    fn word(&self, offset: u64, memory: &Memory) -> u64 {
        memory.read_obj(GuestAddress(self.address + offset)).expect(CHECKED)
    }

    fn write(&self, offset: u64, bytes: &[u8], memory: &Memory) {
        memory.write_slice(bytes, GuestAddress(self.address + offset)).expect(CHECKED);
    }

    fn free(&self, memory: &Memory) -> usize {
        let unread = self.word(INPUT_WRITTEN, memory).wrapping_sub(self.word(INPUT_READ, memory));
        (INPUT_BYTES as u64).saturating_sub(unread) as usize
    }

    /// Bytes of input that there is room for: none, or at least a page.
    pub fn room(&self, memory: &Memory) -> usize {
        self.free(memory) & !(PAGE as usize - 1)
    }

    /// Receives as many of `bytes` as there is room for. No bytes end the input.
    pub fn receive(&self, bytes: &[u8], memory: &Memory) {
        if bytes.is_empty() {
            return self.write(INPUT_ENDED, &1u64.to_le_bytes(), memory);
        }
        let bytes = &bytes[..bytes.len().min(self.free(memory))];
        let written = self.word(INPUT_WRITTEN, memory);
        let start = written as usize % INPUT_BYTES;
        let (first, second) = bytes.split_at(bytes.len().min(INPUT_BYTES - start));
        self.write(INPUT + start as u64, first, memory);
        self.write(INPUT, second, memory);
        self.write(INPUT_WRITTEN, &written.wrapping_add(bytes.len() as u64).to_le_bytes(), memory);
    }

    /// Takes the output buffer's contents, for [`records`].
    pub fn take_output(&self, memory: &Memory) -> Vec<u8> {
        let length = if self.are_registered() { self.word(OUTPUT_LENGTH, memory) } else { 0 };
        let mut buffer = vec![0; length.min(OUTPUT_BYTES as u64) as usize];
        if length > 0 {
            memory.read_slice(&mut buffer, GuestAddress(self.address + OUTPUT)).expect(CHECKED);
            self.write(OUTPUT_LENGTH, &0u64.to_le_bytes(), memory);
        }
        buffer
    }
}

/// The outputs in a buffer, except empty ones. A record that is too long ends with the buffer.
pub fn records(mut buffer: &[u8]) -> impl Iterator<Item = (Stream, &[u8])> {
    let all = std::iter::from_fn(move || {
        let (header, rest) = buffer.split_first_chunk::<HEADER_BYTES>()?;
        let header = u32::from_le_bytes(*header);
        let bytes;
        (bytes, buffer) = rest.split_at(rest.len().min((header & !ERROR) as usize));
        Some((if header & ERROR == 0 { Stream::Output } else { Stream::Error }, bytes))
    });
    all.filter(|(_, bytes)| !bytes.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::memory;

    #[test]
    fn whatever_the_guest_stores_there_the_machine_stays_inside_the_streams() {
        let memory = memory::map(memory::MIN).unwrap();
        let mut streams = Streams::default();
        for wrong in [1, memory::MIN - PAGE, !(PAGE - 1)] {
            streams.register(wrong, &memory);
            assert!(!streams.are_registered(), "{wrong:#x}");
        }
        streams.register(memory::MIN - SIZE as u64, &memory);
        for value in [0, 1, INPUT_BYTES as u64 - 1, INPUT_BYTES as u64 + 1, u64::MAX] {
            for offset in [INPUT_WRITTEN, INPUT_READ, OUTPUT_LENGTH, HAS_EXEC, OUTPUT] {
                streams.write(offset, &value.to_le_bytes(), &memory);
                assert_eq!(streams.exec(&memory), None, "they would lie outside of memory");
                assert!(streams.room(&memory) <= INPUT_BYTES);
                streams.receive(&[7; 70_000], &memory);
                let output = streams.take_output(&memory);
                assert!(records(&output).map(|(_, bytes)| bytes.len()).sum::<usize>() < OUTPUT_BYTES);
            }
        }
    }
}
