//! The jumps of all functions. A large file has millions, so they are packed.

use alloc::vec::Vec;

/// An instruction after which execution may continue elsewhere.
#[derive(Clone, Copy)]
pub struct Branch {
    pub address: u64,
    /// The address after it.
    pub next: u64,
    pub to: To,
    /// Index of its function.
    pub function: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum To {
    Direct {
        target: u64,
        conditional: bool,
    },
    /// The target is in a register or a table.
    Indirect,
    /// Leaves the function.
    Away,
}

#[derive(Clone, Copy)]
pub enum BranchKind {
    Jump,
    ConditionalJump,
    Indirect,
    Away,
}

#[derive(Clone, Copy)]
#[repr(C, packed(2))]
struct Packed {
    offset: u32,
    /// From its start to its target.
    distance: i32,
    length: u8,
    kind: BranchKind,
}

/// In the order of their addresses.
pub struct Branches {
    /// The address of offset 0.
    start: u64,
    all: Vec<Packed>,
    /// Where those of each function begin, and where the next one's will.
    firsts: Vec<u32>,
}

impl Branches {
    pub fn new(start: u64) -> Self {
        Branches { start, all: Vec::new(), firsts: alloc::vec![0] }
    }

    /// Adds one to the current function. Unless it is direct, its `target` is its own address.
    #[inline]
    pub fn push(&mut self, address: u64, next: u64, kind: BranchKind, target: u64) {
        let (offset, distance) = ((address - self.start) as u32, target.wrapping_sub(address) as i32);
        self.all.push(Packed { offset, distance, length: (next - address) as u8, kind });
    }

    /// Ends the current function, with its branches or without.
    pub fn end_function(&mut self, keeps_them: bool) {
        if !keeps_them {
            self.all.truncate(self.firsts[self.firsts.len() - 1] as usize);
        }
        self.firsts.push(self.all.len() as u32);
    }

    #[inline]
    fn unpack(&self, &Packed { offset, distance, length, kind }: &Packed, function: u32) -> Branch {
        let address = self.start + u64::from(offset);
        let next = address + u64::from(length);
        let to = match kind {
            BranchKind::Indirect => To::Indirect,
            BranchKind::Away => To::Away,
            BranchKind::Jump | BranchKind::ConditionalJump => To::Direct {
                target: address.wrapping_add_signed(distance.into()),
                conditional: matches!(kind, BranchKind::ConditionalJump),
            },
        };
        Branch { address, next, to, function }
    }

    /// Those of a function, which may be the current one.
    fn packed(&self, function: u32) -> &[Packed] {
        let end = self.firsts.get(function as usize + 1).map_or(self.all.len(), |&end| end as usize);
        &self.all[self.firsts[function as usize] as usize..end]
    }

    fn target(&self, packed: &Packed) -> u64 {
        (self.start + u64::from(packed.offset)).wrapping_add_signed(packed.distance.into())
    }

    pub fn of(&self, function: u32) -> impl ExactSizeIterator<Item = Branch> {
        self.packed(function).iter().map(move |packed| self.unpack(packed, function))
    }

    /// The address and the target of each.
    pub fn jumps_of(&self, function: u32) -> impl Iterator<Item = (u64, u64)> {
        self.packed(function).iter().map(|packed| (self.start + u64::from(packed.offset), self.target(packed)))
    }

    /// Whether a function without other parts may have a loop. It begins at `start`.
    pub fn may_loop(&self, function: u32, start: u64) -> bool {
        let is_back =
            |it: &Packed| (it.distance <= 0) & (self.target(it) >= start) & !matches!(it.kind, BranchKind::Away);
        self.packed(function).iter().any(is_back)
    }

    pub fn has_indirect(&self, function: u32) -> bool {
        self.packed(function).iter().any(|packed| matches!(packed.kind, BranchKind::Indirect))
    }

    /// The targets of a function's jumps from `start` to `end`.
    pub fn targets(&self, function: u32, start: u64, end: u64) -> impl Iterator<Item = u64> {
        let ([start, end], own) = ([start, end].map(|address| (address - self.start) as u32), self.packed(function));
        let rest = own[own.partition_point(|packed| packed.offset < start)..].iter();
        rest.take_while(move |packed| packed.offset < end).map(|packed| self.target(packed))
    }
}
