//! Records the messages on a logging channel: the entry of each console byte, and the acknowledgements that were passed
//! on. Tests use it to check that every byte that a client saw was acknowledged before.

use std::time::Instant;

use lockstep_machine::log::entry::Body;
use lockstep_machine::log::frame::{Frame, FrameKind};
use lockstep_machine::log::stream::EntryStream;
use lockstep_machine::machine::interface::Control;
use lockstep_replication::message::ENTRIES_HEAD;

/// The record of one logging channel.
#[derive(Default)]
pub struct Account {
    entries: EntryStream,
    /// For each output: the number of its entry, and the console position after it.
    outputs: Vec<(u64, u64)>,
    /// For each acknowledgement: the time just before it was passed on, and the first entry that it does not cover.
    acknowledged: Vec<(Instant, u64)>,
    has_switch: bool,
}

impl Account {
    /// Records a frame from the primary.
    pub fn sent(&mut self, frame: &Frame<'_>) {
        if frame.kind == FrameKind::Boot {
            *self = Account::default();
        }
        if frame.kind != FrameKind::Entries {
            return;
        }
        self.entries.begin(frame.number, frame.count).expect("entries follow each other");
        let mut rest = &frame.payload[ENTRIES_HEAD..];
        loop {
            let number = self.entries.decoder().entries();
            let Some(entry) = self.entries.next(&mut rest).expect("entries can be read") else { return };
            self.has_switch |= matches!(entry.body, Body::Control(Control::Switch));
            if let Body::Output { length, .. } = entry.body {
                let end = self.outputs.last().map_or(0, |&(_, end)| end) + u64::from(length);
                self.outputs.push((number, end));
            }
        }
    }

    /// Records a frame just before it is passed on to the primary.
    pub fn passed(&mut self, frame: &Frame<'_>) {
        if frame.kind == FrameKind::Ack {
            self.acknowledged.push((Instant::now(), frame.number));
        }
    }

    /// The number of entries sent so far.
    pub fn entries(&self) -> u64 {
        self.entries.decoder().entries()
    }

    /// Whether the entry was sent at which the guest pauses for a switch.
    pub fn has_switch(&self) -> bool {
        self.has_switch
    }

    /// The number of console bytes whose entries were sent so far.
    pub fn output_bytes(&self) -> u64 {
        self.outputs.last().map_or(0, |&(_, end)| end)
    }

    /// The number of console bytes that the acknowledgements so far cover.
    pub fn covered_bytes(&self) -> u64 {
        let below = self.acknowledged.last().map_or(0, |&(_, below)| below);
        let covered = self.outputs.partition_point(|&(entry, _)| entry < below);
        covered.checked_sub(1).map_or(0, |last| self.outputs[last].1)
    }

    /// Checks that an acknowledgement passed on before `at` covers all output up to `position`.
    pub fn check_seen(&self, at: Instant, position: u64) -> Result<(), String> {
        let index = self.outputs.partition_point(|&(_, end)| end < position);
        let Some(&(entry, _)) = self.outputs.get(index) else {
            return Err(format!("console byte {position} was seen, but its entry was never sent"));
        };
        match self.acknowledged.iter().find(|&&(_, below)| below > entry) {
            Some(&(passed, _)) if passed <= at => Ok(()),
            Some(&(passed, _)) => Err(format!(
                "console byte {position} was seen {} µs before the acknowledgement of its entry {entry}",
                passed.duration_since(at).as_micros()
            )),
            None => Err(format!("console byte {position} was seen, but its entry {entry} was never acknowledged")),
        }
    }
}
