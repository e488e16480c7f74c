//! Finds the function that contains an address. A binary search among all of them would miss the cache at each step.

use crate::functions::Function;
use alloc::vec::Vec;

pub struct Index<'a> {
    functions: &'a [Function],
    start: u64,
    /// A block has two to the power of this many addresses, and about one function.
    shift: u32,
    /// For each block, how many functions begin before it. The last number is that of all.
    before: Vec<u32>,
}

impl<'a> Index<'a> {
    /// The functions must be sorted.
    pub fn new(functions: &'a [Function]) -> Self {
        let [start, last] = [functions.first(), functions.last()].map(|function| function.map_or(0, |it| it.start));
        let shift = ((last - start) / (functions.len() as u64 + 1)).max(1).ilog2();
        let mut before = alloc::vec![0; ((last - start) >> shift) as usize + 2];
        functions.iter().for_each(|function| before[((function.start - start) >> shift) as usize + 1] += 1);
        for block in 1..before.len() {
            before[block] += before[block - 1];
        }
        Index { functions, start, shift, before }
    }

    pub fn find(&self, address: u64) -> Option<usize> {
        let block = ((address.checked_sub(self.start)? >> self.shift) as usize).min(self.before.len() - 2);
        let near = self.before[block] as usize..self.before[block + 1] as usize;
        let after = near.start + self.functions[near].partition_point(|function| function.start <= address);
        after.checked_sub(1).filter(|&index| address < self.functions[index].end)
    }
}
