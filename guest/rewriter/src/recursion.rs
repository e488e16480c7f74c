//! Finds calls that need a safepoint, so that every recursion has one. A depth-first search of the graph of direct
//! calls finds a set of calls that contains at least one of every cycle.
//!
//! Recursion through function pointers is not found. Nearly all such code also runs loops or makes system calls. A
//! safepoint at every call through a pointer would make Debian's Python 5 to 20 % slower.

use crate::functions::Function;
use crate::scan::{Found, Kind, PatchSite};
use alloc::vec;
use alloc::vec::Vec;

#[derive(Clone, Copy, PartialEq)]
enum State {
    New,
    Open,
    Done,
}

/// The calls that close a cycle in the search.
pub fn find(functions: &[Function], found: &Found) -> Vec<PatchSite> {
    let caller = |call: usize| found.whole[found.calls[call].from as usize] as usize;
    // Indices of calls, sorted by caller, and for each function where its calls begin and end.
    let mut next = vec![0; functions.len() + 1];
    (0..found.calls.len()).for_each(|call| next[caller(call) + 1] += 1);
    for index in 1..next.len() {
        next[index] += next[index - 1];
    }
    let end = next[1..].to_vec();
    let mut free = next.clone();
    let mut sorted = vec![0; found.calls.len()];
    for call in 0..found.calls.len() {
        let place: &mut usize = &mut free[caller(call)];
        sorted[*place] = call as u32;
        *place += 1;
    }

    let mut states = vec![State::New; functions.len()];
    let mut sites = Vec::new();
    let mut path = Vec::new();
    for root in 0..functions.len() {
        if states[root] == State::New {
            states[root] = State::Open;
            path.push(root);
        }
        while let Some(&function) = path.last() {
            if next[function] == end[function] {
                states[function] = State::Done;
                path.pop();
                continue;
            }
            let call = &found.calls[sorted[next[function]] as usize];
            next[function] += 1;
            let callee = found.whole[call.to as usize] as usize;
            // A jump within the function is a loop.
            if callee == function && call.is_jump {
                continue;
            }
            match states[callee] {
                State::New => {
                    states[callee] = State::Open;
                    path.push(callee);
                }
                State::Open => sites.push(PatchSite {
                    address: functions[call.from as usize].start + u64::from(call.offset),
                    kind: Kind::Jump,
                }),
                State::Done => {}
            }
        }
    }
    sites
}
