//! The task that transfers a [`Port`]'s packets. It waits for the link, the vCPU thread and timers.

use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::time::{TimeSpec, TimeValLike};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::Interest;
use tokio::io::unix::{AsyncFd, AsyncFdReadyGuard};
use tokio::time::Instant;

use super::link::Handle;
use super::port::Port;
use super::wire::Turn;

/// How long a computing guest may take to reach an exit by itself before it is stopped for waiting packets. Most guests
/// exit sooner, and then receive many packets at once.
const REMIND_AFTER: Duration = Duration::from_micros(100);

/// A timer with a finer resolution than the runtime's timer, which is one millisecond.
struct Timer(TimerFd);

impl AsRawFd for Timer {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl Port {
    /// Transfers packets, for ever. Must run on the thread that calls `release`.
    pub async fn run(self: Arc<Self>) {
        let all = async {
            let _running = self.service.start(&self)?;
            if let Some(lan) = self.lan.get() {
                let port = Arc::downgrade(&self);
                lan.maintain(move || Some(port.upgrade()?.state().may_send()))?;
            }
            tokio::select! {
                result = self.transfer() => result,
                never = self.switch.reset_abandoned(&self) => match never {},
            }
        };
        if let Err(error) = all.await {
            tracing::error!(%error, "the network task has failed");
        }
    }

    async fn transfer(&self) -> std::io::Result<()> {
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC)?;
        // SAFETY: the timer owns the descriptor until it is dropped, and no other code can access it.
        let timer = unsafe { AsyncFd::register_with_interest(Timer(timer), Interest::READABLE) }?;
        let remind_after = Expiration::OneShot(TimeSpec::nanoseconds(REMIND_AFTER.as_nanos() as i64));
        let mut armed = false;
        let (mut openings, mut watch) = (0, None);
        loop {
            let (full, next_at) = {
                let wire = self.wire();
                if openings != wire.openings || watch.is_some() != wire.is_open() {
                    // The old handle is dropped first, because a TAP device can have only one user at a time.
                    drop(watch.take());
                    watch = wire.handle().map(register).transpose()?;
                    openings = wire.openings;
                }
                (wire.full, wire.next_at())
            };
            tokio::select! {
                guard = readable(&watch) => {
                    let mut guard = guard?;
                    let (turn, remind) = self.wire().receive(self);
                    if remind && !armed {
                        // Setting the timer again clears an old expiration, so the file need not be read.
                        timer.get_ref().0.set(remind_after, TimerSetTimeFlags::empty())?;
                        armed = true;
                    }
                    match turn {
                        Turn::Empty => guard.clear_ready(),
                        Turn::More => {
                            drop(guard);
                            tokio::task::yield_now().await;
                        }
                    }
                }
                guard = writable(&watch), if full => {
                    let mut guard = guard?;
                    let (more, full) = self.send_turn();
                    if full {
                        guard.clear_ready();
                    }
                    drop(guard);
                    self.continue_later(more).await;
                }
                () = self.changed.notified() => {
                    // `full` may be out of date: whoever changes the gate also sends.
                    let is_full = self.wire().full;
                    if !is_full {
                        let (more, _) = self.send_turn();
                        self.continue_later(more).await;
                    }
                }
                () = self.to_remind.notified() => if !armed {
                    timer.get_ref().0.set(remind_after, TimerSetTimeFlags::empty())?;
                    armed = true;
                },
                guard = timer.readable(), if armed => {
                    guard?.clear_ready();
                    armed = false;
                    self.remind();
                }
                () = due(next_at) => self.wire().on_time(self),
            }
        }
    }

    /// Whether there is more to send, and whether the link is full.
    fn send_turn(&self) -> (bool, bool) {
        let mut wire = self.wire();
        (wire.send(self), wire.full)
    }

    /// Schedules the rest to be sent later, so that other tasks can run in between.
    async fn continue_later(&self, more: bool) {
        if more {
            self.changed.notify_one();
            tokio::task::yield_now().await;
        }
    }
}

fn register(handle: Handle) -> std::io::Result<AsyncFd<Handle>> {
    // SAFETY: a handle shares the ownership of one open file. The file is always the same, and its descriptor stays
    // open as long as the handle exists.
    Ok(unsafe { AsyncFd::register(handle) }?)
}

async fn readable(watch: &Option<AsyncFd<Handle>>) -> std::io::Result<AsyncFdReadyGuard<'_, Handle>> {
    match watch {
        Some(watch) => watch.readable().await,
        None => std::future::pending().await,
    }
}

async fn writable(watch: &Option<AsyncFd<Handle>>) -> std::io::Result<AsyncFdReadyGuard<'_, Handle>> {
    match watch {
        Some(watch) => watch.writable().await,
        None => std::future::pending().await,
    }
}

async fn due(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixListener;
    use std::time::Duration;

    use lockstep_machine::machine::packets::Packets;
    use lockstep_os::task::{self, Runtime};
    use lockstep_replication::output_gate::{Gated, Protection};

    use super::*;
    use crate::execution::Network;
    use crate::net::spec::Backend;

    #[test]
    fn packets_leave_if_a_release_is_the_first_to_find_room_on_a_full_link() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("link");
        let listener = UnixListener::bind(&path).unwrap();
        let port = Port::open(&Backend::Socket(path)).unwrap();
        let (mut link, _) = listener.accept().unwrap();
        link.set_nonblocking(true).unwrap();
        let mut empty_link = || link.read_to_end(&mut Vec::new()).unwrap_err();
        port.go_live(Protection::Unprotected);
        for entry in 0..2000 {
            let mut packets = Packets::new();
            assert!(packets.push(&[0; 1000]));
            port.sent(entry, packets);
        }
        let test = async {
            task::spawn(port.clone().run());
            while !port.wire().full {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
            empty_link();
            port.release(u64::MAX);
            while port.counters().tx_held > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
                empty_link();
            }
        };
        let runtime = Runtime::single_threaded().unwrap();
        runtime.block_on(async { tokio::time::timeout(Duration::from_secs(20), test).await }).expect("all have left");
    }
}
