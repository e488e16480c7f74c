//! A guest whose state follows from its log. It has one write in flight at most, and flushes before each output.

use bincode::{Decode, Encode};
use bytes::Bytes;
use lockstep_kernels::random::mix;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Entry {
    /// A tick or a digest.
    Tick,
    Output(u64),
    Write(u64),
    /// The write in flight completes early.
    Early,
    /// The oldest unstable write is on the volume.
    Stable,
    Pause,
    Resume,
    Switch,
    /// The input at which the guest exits.
    Exit,
    End,
    Cut,
}

#[derive(Clone, Copy, Debug, Encode, Decode)]
pub struct Output {
    pub entry: u64,
    pub value: u64,
    /// It follows a flush of so many writes.
    pub flushed: usize,
}

#[derive(Clone, Copy, Debug, Encode, Decode)]
pub struct Write {
    /// That of the request, or of its early completion.
    pub entry: u64,
    pub value: u64,
}

#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Guest {
    pub entries: u64,
    /// A hash of all outputs and writes so far.
    history: u64,
    /// Like the console's, they are part of the state, so a successor can repeat any.
    pub outputs: Vec<Output>,
    pub writes: Vec<Write>,
    /// The number of writes that have completed, and that the log knows as stable.
    pub completed: usize,
    pub stable: usize,
    pub stable_entry: u64,
    pub is_paused: bool,
    pub has_exited: bool,
    pub has_ended: bool,
}

impl Guest {
    pub fn execute(&mut self, body: Entry) {
        let entry = self.entries;
        self.entries += 1;
        if let Entry::Output(input) | Entry::Write(input) = body {
            self.history = mix(self.history ^ input);
        }
        match body {
            Entry::Tick | Entry::Switch => {}
            Entry::Output(_) => self.outputs.push(Output { entry, value: self.history, flushed: self.completed }),
            Entry::Write(_) => self.writes.push(Write { entry, value: self.history }),
            Entry::Early => {
                self.writes[self.completed].entry = entry;
                self.completed += 1;
            }
            Entry::Stable => {
                (self.stable, self.stable_entry) = (self.stable + 1, entry);
                self.completed = self.completed.max(self.stable);
            }
            Entry::Pause => self.is_paused = true,
            Entry::Resume => self.is_paused = false,
            Entry::Exit => self.has_exited = true,
            Entry::End => (self.has_exited, self.has_ended) = (true, true),
            Entry::Cut => panic!("no guest can replay a cut"),
        }
    }

    pub fn has_early_writes(&self) -> bool {
        self.stable < self.completed
    }

    pub fn awaits_write(&self) -> bool {
        self.completed < self.writes.len()
    }
}

pub fn encode(value: &impl Encode) -> Bytes {
    bincode::encode_to_vec(value, bincode::config::standard()).unwrap().into()
}

pub fn decode<T: Decode<()>>(bytes: &[u8]) -> T {
    bincode::decode_from_slice(bytes, bincode::config::standard()).unwrap().0
}
