//! `poll` and `select`.

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{
    POLLERR, POLLHUP, POLLIN, POLLNVAL, POLLOUT, POLLPRI, POLLRDBAND, POLLRDNORM, POLLWRNORM, RLIMIT_NOFILE,
};
use lockstep_heap::TryGrow;

use crate::errno::{Answer, EINVAL, ENOMEM};
use crate::fs::files::Open;
use crate::memory::fallible::with_capacity;
use crate::memory::user;
use crate::process::descriptors::Files;
use crate::process::limits;
use crate::sched::{self, WaitQueue};

/// Events that are always reported, even if the program did not ask for them.
pub const ALWAYS: u32 = POLLERR | POLLHUP;

/// What is possible with a file now, under all names that `poll` has for it.
pub fn events(open: &Open) -> u32 {
    let ready = open.file.ready();
    ready | if ready & POLLIN != 0 { POLLRDNORM } else { 0 } | if ready & POLLOUT != 0 { POLLWRNORM } else { 0 }
}

/// A descriptor that a call waits for.
struct Wanted {
    /// Where the program gets the answer: an index for `poll`, a bit of the three sets for `select`.
    place: usize,
    /// `None` if it is not open.
    open: Option<Rc<Open>>,
    events: u32,
    found: u32,
}

/// Waits until one of the files has a wanted event. Returns how many have.
fn wait_for_any(all: &mut [Wanted], deadline_ns: Option<u64>) -> Answer {
    let look = |all: &mut [Wanted]| {
        for wanted in all.iter_mut() {
            wanted.found = wanted.open.as_ref().map_or(POLLNVAL, |open| events(open) & wanted.events);
        }
        Some(all.iter().filter(|wanted| wanted.found != 0).count() as u64).filter(|&count| count > 0)
    };
    if let Some(count) = look(all) {
        return Ok(count);
    }
    let (mut files, mut queues) = (with_capacity(all.len())?, with_capacity::<&WaitQueue>(all.len())?);
    files.extend(all.iter().filter_map(|wanted| Some(wanted.open.as_ref()?.file.clone())));
    queues.extend(files.iter().filter_map(|file| file.queue()));
    let mut attempt = || look(all).map(Ok).or_else(|| queues.iter().find_map(|queue| queue.reserve().err()).map(Err));
    crate::signal::until_handler(|| sched::wait(&queues, deadline_ns, &mut attempt))?.unwrap_or(Ok(0))
}

/// `poll`
pub fn poll(at: u64, count: u32, deadline_ns: Option<u64>) -> Answer {
    #[repr(C)]
    #[derive(Clone, Copy)]
    struct PollFile {
        descriptor: i32,
        events: u16,
        ready: u16,
    }
    if u64::from(count) > limits::soft(RLIMIT_NOFILE) {
        return Err(EINVAL);
    }
    user::check(at, 8 * count as usize, true)?;
    let address = |place: usize| at + 8 * place as u64;
    let mut all = with_capacity(count as usize)?;
    for place in 0..count as usize {
        let file: PollFile = user::get(address(place))?;
        user::put(address(place), PollFile { ready: 0, ..file })?;
        if let Ok(descriptor) = u64::try_from(file.descriptor) {
            let events = u32::from(file.events) | ALWAYS;
            all.push(Wanted { place, open: Files::get(descriptor).ok(), events, found: 0 });
        }
    }
    let ready = wait_for_any(&mut all, deadline_ns)?;
    for wanted in all.iter().filter(|wanted| wanted.found != 0) {
        user::put(address(wanted.place) + 6, wanted.found as u16)?;
    }
    Ok(ready)
}

/// `select`: three sets of descriptors, as bits.
pub fn select(count: i32, sets: [u64; 3], deadline_ns: Option<u64>) -> Answer {
    /// The events that count as readable, writable and exceptional.
    const MEANINGS: [u32; 3] = [POLLIN | POLLRDBAND | POLLHUP | POLLERR, POLLOUT | POLLERR, POLLPRI];
    // Programs pass their limit of descriptors with sets of the usual 1024 bits. As on Linux, no more is read.
    let count = usize::try_from(count).map_err(|_| EINVAL)?.min(Files::current().size().max(1024));
    let bytes = count.div_ceil(64) * 8;
    let mut all = Vec::new();
    for (set, at) in sets.into_iter().enumerate().filter(|(_, at)| *at != 0) {
        let bits = user::input(at, bytes)?;
        for descriptor in (0..count).filter(|descriptor| bits[descriptor / 8] >> (descriptor % 8) & 1 != 0) {
            let open = Some(Files::get(descriptor as u64)?);
            all.try_grow(1).map_err(|_| ENOMEM)?;
            all.push(Wanted { place: 3 * descriptor + set, open, events: MEANINGS[set], found: 0 });
        }
    }
    let ready = wait_for_any(&mut all, deadline_ns)?;
    for (set, at) in sets.into_iter().enumerate().filter(|(_, at)| *at != 0) {
        let bits = user::output(at, bytes)?;
        bits.fill(0);
        for descriptor in all.iter().filter(|w| w.found != 0 && w.place % 3 == set).map(|wanted| wanted.place / 3) {
            bits[descriptor / 8] |= 1 << (descriptor % 8);
        }
    }
    Ok(ready)
}
