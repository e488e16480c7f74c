//! Drains the network before the machine ends. On Linux the kernel outlives a program and delivers what it has sent.
//! Here the kernel ends with its program, so it does that first.

use alloc::vec::Vec;

use lockstep_inet::{Id, Stack};
use lockstep_runtime::{ring0, safepoint, time};

use super::network::{self, call, inspect};

/// How long peers may take to acknowledge everything. That is enough for four retransmissions, and half of the time
/// that `lockstep stop` gives a guest.
const DRAIN_NS: u64 = 5_000_000_000;
/// How long the resets after that may take to leave.
const RESET_NS: u64 = 100_000_000;

/// Closes all connections, and waits until their peers have acknowledged all data and the end. No thread runs meanwhile
/// or afterwards.
pub fn shut_down() {
    if inspect(|stack| stack.interface().is_none()) {
        return;
    }
    for_all(Stack::finish);
    // Nothing reads any more, so a peer within the machine would never make room.
    let is_awaited = |stack: &Stack, id: Id| {
        let summary = stack.summary(id).filter(|summary| summary.state.is_closing());
        summary.is_some_and(|summary| {
            summary.remote.is_some_and(|peer| !peer.ip.is_loopback() && peer.ip != summary.local.ip)
        })
    };
    let mut awaited: Vec<Id> = inspect(|stack| stack.ids().collect());
    wait_while(DRAIN_NS, |stack| {
        while awaited.pop_if(|id| !is_awaited(stack, *id)).is_some() {
            safepoint();
        }
        !awaited.is_empty() || stack.has_output() || stack.is_resolving()
    });
    // These peers must learn that something was lost, and not wait for ever.
    for_all(Stack::give_up);
    wait_while(RESET_NS, |stack| stack.has_output());
    network::before_run(false);
}

fn for_all(act: fn(&mut Stack, Id)) {
    for id in inspect(|stack| stack.ids()) {
        call(|stack| act(stack, id));
        if id.0 % 128 == 127 {
            // The stack drops resets for which its queue has no room.
            network::flush();
        }
        safepoint();
    }
}

/// Sends and receives while the stack is `busy`, for at most `most_ns`.
fn wait_while(most_ns: u64, mut busy: impl FnMut(&Stack) -> bool) {
    let began_ns = time::coarse_clock_ns();
    loop {
        safepoint();
        let seen = ring0::interrupts();
        network::poll();
        if !inspect(|stack| busy(stack)) || time::coarse_clock_ns() - began_ns >= most_ns {
            return;
        }
        network::sleep(seen);
    }
}
