//! Finds the jumps that need a safepoint, so that every loop within a function has one.
//!
//! Code between two jumps runs in sequence. So the nodes of the graph are the jumps, and the successors of a jump are
//! the next jump after its target and the next one in the code. Many backward jumps are no loops, because compilers
//! move unlikely code to other places.

use crate::branches::{Branch, Branches, To};
use crate::elf::{Error, Image};
use crate::functions::Function;
use crate::interpreter;
use crate::scan::{Call, Kind, PatchSite};
use crate::targets::JumpTargets;
use alloc::vec::Vec;

const NOWHERE: u32 = u32::MAX;

/// Adds the sites of all loops. Returns for each function the index of the one that
/// represents all its parts.
pub fn find(
    image: &Image,
    functions: &[Function],
    branches: &Branches,
    calls: &[Call],
    targets: &JumpTargets,
    sites: &mut Vec<PatchSite>,
    progress: &dyn Fn() -> bool,
) -> Result<Vec<u32>, Error> {
    /// The branches between two reports of progress.
    const STEP: usize = 1024;
    // Compilers move unlikely parts of a function elsewhere, with their own entries in the tables. Jumps into the
    // middle of a function show which parts belong together.
    let mut parents: Vec<u32> = (0..functions.len() as u32).collect();
    let mut joined = Vec::new();
    for call in calls.iter().filter(|call| call.is_jump && !call.enters_at_start) {
        let [one, other] = [call.from, call.to].map(|function| root(&mut parents, function));
        parents[one as usize] = other;
        joined.extend([call.from, other]);
    }
    joined.sort_unstable();
    joined.dedup();
    let mut all = Vec::new();
    let mut search = |parts: &[u32]| {
        all.clear();
        for mut rest in parts.iter().map(|&function| branches.of(function)) {
            while rest.len() > 0 {
                all.extend(rest.by_ref().take(STEP));
                progress().then_some(()).ok_or(Error::Size)?;
            }
        }
        find_in(image, functions, parts, &all, targets, sites);
        Ok(())
    };
    let mut apart = joined.iter().peekable();
    for function in (0..functions.len() as u32).filter(|function| apart.next_if_eq(&function).is_none()) {
        if branches.may_loop(function, functions[function as usize].start) {
            search(&[function])?;
        }
    }
    joined.sort_by_key(|&function| (root(&mut parents, function), function));
    let roots: Vec<u32> = joined.iter().map(|&function| root(&mut parents, function)).collect();
    let mut first = 0;
    for group in roots.chunk_by(|a, b| a == b) {
        let members = &joined[first..first + group.len()];
        first += group.len();
        search(members)?;
    }
    Ok((0..functions.len() as u32).map(|function| root(&mut parents, function)).collect())
}

/// The member that represents a set of a union-find structure.
pub fn root(parents: &mut [u32], mut member: u32) -> u32 {
    while parents[member as usize] != member {
        let next = parents[parents[member as usize] as usize];
        parents[member as usize] = next;
        member = next;
    }
    member
}

/// Adds the sites of one function, which may have several parts.
fn find_in(
    image: &Image,
    functions: &[Function],
    parts: &[u32],
    branches: &[Branch],
    targets: &JumpTargets,
    sites: &mut Vec<PatchSite>,
) {
    let is_indirect = |branch: &&Branch| branch.to == To::Indirect;
    let indirect = branches.iter().filter(is_indirect).count();
    if indirect == 0 && !branches.iter().any(|b| matches!(b.to, To::Direct { target, .. } if target <= b.address)) {
        return;
    }
    let parts = || parts.iter().map(|&part| functions[part as usize]);
    let entries: Vec<u64> = if indirect == 0 {
        Vec::new()
    } else {
        parts().flat_map(|part| targets.indirect.within(part.start + 1..part.end)).collect()
    };
    let growing = if indirect >= interpreter::JUMPS {
        interpreter::growing(image, parts(), branches, &entries, targets)
    } else {
        Vec::new()
    };
    // The next jump from an address on.
    let node = |address| {
        let node = branches.partition_point(|branch| branch.address < address);
        let inside = |branch: &Branch| functions[branch.function as usize].contains(address);
        if branches.get(node).is_some_and(inside) { node as u32 } else { NOWHERE }
    };
    // One node represents all indirect jumps: each may reach the targets of all others.
    let anywhere = branches.len() as u32;
    // The first edge leads to the next instruction. So the search follows the compiler's order, and the edges that
    // close a cycle are backward jumps.
    let edge = |(index, branch): (usize, &Branch)| match branch.to {
        To::Direct { target, conditional } => {
            let is_next = |next: &Branch| functions[next.function as usize].contains(branch.next);
            let goes_on = conditional && branches.get(index + 1).is_some_and(is_next);
            [if goes_on { index as u32 + 1 } else { NOWHERE }, node(target)]
        }
        To::Indirect if growing.binary_search(&branch.address).is_ok() => [NOWHERE; 2],
        To::Indirect => [NOWHERE, anywhere],
        To::Away => [NOWHERE; 2],
    };
    let edges: Vec<[u32; 2]> = branches.iter().enumerate().map(edge).collect();
    let entries: Vec<u32> = entries.into_iter().map(node).collect();
    let largest = parts().max_by_key(|part| part.end - part.start);
    let first = largest.map_or(NOWHERE, |part| node(part.start));
    for (index, edge) in back_edges(&edges, &entries, first) {
        let branch = &branches[index];
        let kind = if branch.to != To::Indirect && edge == 1 { Kind::Jump } else { Kind::Place };
        sites.push(PatchSite { address: branch.address, kind });
    }
}

/// Finds a set of edges that contains at least one of every cycle: the edges that lead back to the current path of a
/// depth-first search. Returns node and index of each edge. An additional node for indirect jumps has edges to all
/// `entries`. `first`: the first node of the function.
fn back_edges(edges: &[[u32; 2]], entries: &[u32], first: u32) -> Vec<(usize, usize)> {
    #[derive(Clone, Copy, PartialEq)]
    enum State {
        New,
        Open,
        Done,
    }
    let last = edges.len();
    let successors = |node: usize| edges.get(node).map_or(entries, |edges| edges);
    let mut states = alloc::vec![State::New; last + 1];
    let mut found = Vec::new();
    let mut path = Vec::new();
    // If anything leads to the node for indirect jumps, begin with it. Then none of its own edges closes a cycle; a
    // safepoint could not be placed there.
    let anywhere = edges.iter().any(|edge| edge[1] == last as u32).then_some(last);
    let first = (first != NOWHERE).then_some(first as usize);
    for root in anywhere.into_iter().chain(first).chain(0..last) {
        if states[root] == State::New {
            states[root] = State::Open;
            path.push((root, 0));
        }
        while let Some((node, index)) = path.last_mut() {
            let Some(&next) = successors(*node).get(*index) else {
                states[*node] = State::Done;
                path.pop();
                continue;
            };
            let edge = (*node, *index);
            *index += 1;
            if next == NOWHERE {
                continue;
            }
            match states[next as usize] {
                State::New => {
                    states[next as usize] = State::Open;
                    path.push((next as usize, 0));
                }
                State::Open => found.push(edge),
                State::Done => {}
            }
        }
    }
    found
}
