//! Notices writes to watched memory.
//!
//! Under PVM, debug registers have no effect at ring 3. So the host write-protects the watched frames, and a run fails
//! before any instruction that writes to one: a program's or the kernel's, through any mapping.
//! The debugger executes that instruction without the protection, and compares the watched bytes.

use std::ops::Range;

use crate::machine::ram::Ram;
use crate::machine::safepoint::PAGE;
use crate::machine::vcpu::{KvmError, Vcpu, Vm};

/// The bytes of some ranges; `None` for those that are not mapped.
pub type Values = Vec<Option<Vec<u8>>>;

/// Splits a range of virtual addresses into the pieces that a [`Goal`](super::Goal) can watch: one for each page.
pub fn pieces(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let starts = (range.start / PAGE..range.end.div_ceil(PAGE)).map(|page| page * PAGE);
    starts.map(move |start| start.max(range.start)..start.saturating_add(PAGE).min(range.end))
}

/// The bytes of a piece in the address space with this top page table.
pub(super) fn value(vcpu: &Vcpu, page_map: u64, piece: &Range<u64>) -> Option<Vec<u8>> {
    let mut bytes = vec![0; (piece.end - piece.start) as usize];
    vcpu.read_physical(vcpu.physical_in(page_map, piece.start)?, &mut bytes).then_some(bytes)
}

/// The watched memory during a run.
#[derive(Default)]
pub(super) struct Watches {
    pieces: Vec<Range<u64>>,
    /// The top table of their address space; `None` while there is none.
    page_map: Option<u64>,
    values: Values,
    /// The pieces that have changed.
    pub changed: Vec<Range<u64>>,
    /// The numbers of the frames that were last protected.
    frames: Vec<usize>,
    is_protected: bool,
}

impl Watches {
    /// Begins a run.
    pub fn begin(&mut self, pieces: &[Range<u64>]) {
        let frames = if pieces.is_empty() { Vec::new() } else { std::mem::take(&mut self.frames) };
        *self = Watches { pieces: pieces.to_vec(), values: vec![None; pieces.len()], frames, ..Watches::default() };
    }

    /// Watches the same addresses in this address space from now on.
    pub fn enter(&mut self, vcpu: &Vcpu, page_map: Option<u64>) {
        if page_map != self.page_map {
            self.page_map = page_map;
            self.values.fill(None);
            self.note_new(vcpu);
        }
    }

    /// Reads the pieces that were not mapped so far. A page's first contents are no change.
    pub fn note_new(&mut self, vcpu: &Vcpu) {
        let Some(page_map) = self.page_map else { return };
        for (piece, known) in self.pieces.iter().zip(&mut self.values).filter(|(_, known)| known.is_none()) {
            *known = value(vcpu, page_map, piece);
        }
    }

    /// Looks for changes, and returns whether there are any. The loss of a page is one.
    pub fn compare(&mut self, vcpu: &Vcpu) -> bool {
        let Some(page_map) = self.page_map else { return !self.changed.is_empty() };
        for (piece, known) in self.pieces.iter().zip(&mut self.values) {
            let before = std::mem::replace(known, value(vcpu, page_map, piece));
            if before.is_some() && before != *known {
                self.changed.push(piece.clone());
            }
        }
        !self.changed.is_empty()
    }

    /// Write-protects the frames. Until [`unprotect`](Self::unprotect), the host must not write to guest memory.
    pub fn protect(&mut self, vcpu: &Vcpu, ram: &Ram) -> Result<(), KvmError> {
        let Some(page_map) = self.page_map.filter(|_| !self.pieces.is_empty()) else { return Ok(()) };
        let frame = |piece: &Range<u64>| Some(ram.pages_at(vcpu.physical_in(page_map, piece.start)?, 1)?.start);
        let frames: Vec<usize> = self.pieces.iter().filter_map(frame).collect();
        if frames.iter().any(|frame| !self.frames.contains(frame)) {
            // KVM emulates the writes to a frame that it still shadows as a page table, and would take a protected one
            // for a device.
            vcpu.vm().forget_translations()?;
        }
        (self.frames, self.is_protected) = (frames, true);
        vcpu.vm().protect(&self.frames, true)
    }

    /// Makes the frames writable again. Returns whether any was protected.
    pub fn unprotect(&mut self, vm: &Vm) -> Result<bool, KvmError> {
        if !std::mem::take(&mut self.is_protected) {
            return Ok(false);
        }
        vm.protect(&self.frames, false).map(|()| !self.frames.is_empty())
    }
}
