//! The entropy device: virtio-rng (virtio 1.2, section 5.4), with the host's random numbers.

use virtio_bindings::bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::bindings::virtio_mmio::VIRTIO_MMIO_QUEUE_NOTIFY;

use crate::machine::devices::virtio::misuse::{Misuse, StateError};
use crate::machine::devices::virtio::mmio::{Identity, Transport, TransportState};
use crate::machine::devices::virtio::reach::Reach;
use crate::machine::devices::virtio::ring::{Direction, MAX_SIZE};
use crate::machine::devices::virtio::{Device, buffers};
use crate::machine::memory::Memory;

const DEVICE_ID: u32 = 4;
/// The most bytes for one request. A device may fill less than the buffer.
const MOST_BYTES: usize = 4096;

pub struct Rng(Transport<1>);

fn identity() -> Identity {
    Identity { device_id: DEVICE_ID, features: 1 << VIRTIO_F_VERSION_1, needs: &[], config: Vec::new() }
}

impl Rng {
    pub fn new() -> Self {
        Rng(Transport::new(identity()))
    }

    pub fn from_state(state: &TransportState<1>) -> Result<Self, StateError> {
        Transport::from_state(identity(), state).map(Rng)
    }

    pub fn state(&self) -> TransportState<1> {
        self.0.state()
    }

    /// Fills the available buffers. True: there were some.
    fn fill(&mut self, memory: &Reach) -> Result<bool, Misuse> {
        let (ring, mut chain_buffers, mut filled) = (self.0.ring_mut(0), Vec::new(), false);
        for _ in 0..MAX_SIZE {
            let Some(chain) = ring.pop(memory, Direction::ToDriver, &mut chain_buffers)? else { break };
            let mut bytes = vec![0; chain.length.min(MOST_BYTES)];
            if getrandom::fill(&mut bytes).is_err() {
                // Zeros must not count as entropy.
                bytes.clear();
            }
            buffers::scatter(memory, &chain_buffers, &[&bytes])?;
            ring.complete(memory, chain.head, bytes.len())?;
            filled = true;
        }
        Ok(filled)
    }
}

impl Device for Rng {
    fn read(&mut self, offset: u64, data: &mut [u8]) {
        self.0.read(offset, data);
    }

    fn write(&mut self, offset: u64, data: &[u8], memory: &Memory) -> bool {
        // Linux 5.16 to 5.18 asks before it says that it is ready. It gets its answer then.
        let is_early = offset == u64::from(VIRTIO_MMIO_QUEUE_NOTIFY) && !self.0.live();
        let memory = &Reach::new(memory);
        if !is_early && self.0.write(offset, data, memory).is_some() {
            match self.fill(memory) {
                Ok(false) => {}
                Ok(true) => self.0.interrupt(),
                Err(misuse) => self.0.fail(misuse),
            }
        }
        false
    }

    fn take_edge(&mut self) -> bool {
        self.0.take_edge()
    }
}
