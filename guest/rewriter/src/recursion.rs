//! Finds calls that need a safepoint, so that every recursion has one. A depth-first search of the graph of direct
//! calls finds a set of calls that contains at least one of every cycle.
//!
//! Recursion through function pointers is not found. Nearly all such code also runs loops or makes system calls. A
//! safepoint at every call through a pointer would make Debian's Python 5 to 20 % slower.

use crate::functions::{Function, index_of};
use crate::scan::{Call, Found, Kind, PatchSite};
use alloc::vec;
use alloc::vec::Vec;

#[derive(Clone, Copy, PartialEq)]
enum State {
    New,
    Open,
    Done,
}

const ELSEWHERE: u32 = u32::MAX;

/// The calls that close a cycle in the search.
pub fn find(functions: &[Function], found: &Found) -> Vec<PatchSite> {
    let whole = |function: usize| found.whole[function];
    let callee = |call: &Call| index_of(functions, call.target).map_or(ELSEWHERE, whole);
    let callees: Vec<u32> = found.calls.iter().map(callee).collect();
    let caller = |call: usize| found.whole[found.calls[call].from as usize] as usize;
    // Indices of calls, sorted by caller, and for each function where its calls begin and end.
    let mut next = vec![0; functions.len() + 1];
    (0..callees.len()).for_each(|call| next[caller(call) + 1] += 1);
    for index in 1..next.len() {
        next[index] += next[index - 1];
    }
    let end = next[1..].to_vec();
    let mut free = next.clone();
    let mut sorted = vec![0; callees.len()];
    for call in 0..callees.len() {
        let place: &mut usize = &mut free[caller(call)];
        sorted[*place] = call;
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
            let call = sorted[next[function]];
            next[function] += 1;
            let callee = callees[call] as usize;
            // A call into another file, or a jump within the function, which is a loop.
            if callees[call] == ELSEWHERE || callee == function && found.calls[call].is_jump {
                continue;
            }
            match states[callee] {
                State::New => {
                    states[callee] = State::Open;
                    path.push(callee);
                }
                State::Open => sites.push(PatchSite { address: found.calls[call].address, kind: Kind::Jump }),
                State::Done => {}
            }
        }
    }
    sites
}
