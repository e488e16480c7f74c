//! Timers for the pings and looks that an idle process repeats for ever. Their cost is that of their wake-ups.
//!
//! A timer of tokio wakes its thread twice if it is longer than 64 ms, and each has a phase of its own. These are timers
//! of the kernel, and the ticks of a [`Pulse`] are multiples of its period on the host's clock. So all periodic work of
//! a thread shares one wake-up, and all processes of a host run while its caches are warm.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::time::Duration;

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// To move a timer costs less than to let it expire in vain.
const ABOUT_TO_EXPIRE_NS: u64 = 700_000;

/// Nanoseconds since the host booted, including suspended time.
fn now_ns() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).expect("Linux has this clock");
    Duration::from(now).as_nanos() as u64
}

struct Descriptor(TimerFd);

impl AsRawFd for Descriptor {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

/// A timer that belongs to the runtime in which it is used first.
#[derive(Default)]
pub struct Timer {
    descriptor: Option<AsyncFd<Descriptor>>,
    /// The time to which it is set.
    set_to_ns: Option<u64>,
}

impl Timer {
    /// Waits until `CLOCK_BOOTTIME` shows `at_ns`. To cancel the wait and repeat it costs no system call.
    pub async fn until(&mut self, at_ns: u64) {
        if self.wait(at_ns).await.is_err() {
            // The process may have run out of descriptors.
            tokio::time::sleep(Duration::from_nanos(at_ns.saturating_sub(now_ns()))).await;
        }
        self.set_to_ns = None;
    }

    /// The same, but it may return sooner. So a deadline that each message moves away rarely costs a system call.
    pub async fn by(&mut self, at_ns: u64) {
        let is_far = |set_to_ns: &u64| *set_to_ns > now_ns() + ABOUT_TO_EXPIRE_NS;
        self.until(self.set_to_ns.filter(is_far).map_or(at_ns, |set_to_ns| set_to_ns.min(at_ns))).await;
    }

    /// Keeps the timer of a cancelled wait from waking its thread.
    pub fn stop(&mut self) {
        if let (Some(descriptor), Some(_)) = (&self.descriptor, self.set_to_ns.take()) {
            // At worst it expires in vain.
            let _ = descriptor.get_ref().0.unset();
        }
    }

    async fn wait(&mut self, at_ns: u64) -> io::Result<()> {
        let descriptor = match &mut self.descriptor {
            Some(descriptor) => descriptor,
            none => {
                let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC)?;
                // SAFETY: the timer owns the descriptor until it is dropped, and no other code can access it.
                none.insert(unsafe { AsyncFd::register_with_interest(Descriptor(timer), Interest::READABLE) }?)
            }
        };
        if self.set_to_ns != Some(at_ns) {
            // This clears an old expiration, so the file need not be read. Zero would stop the timer.
            let expiration = Expiration::OneShot(Duration::from_nanos(at_ns.max(1)).into());
            descriptor.get_ref().0.set(expiration, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
            self.set_to_ns = Some(at_ns);
        }
        loop {
            descriptor.readable().await?.clear_ready();
            // Otherwise the runtime has remembered an earlier expiration.
            if now_ns() >= at_ns {
                return Ok(());
            }
        }
    }
}

/// Ticks at the same moments as all other pulses of this host with the same period, or with a multiple of it.
#[derive(Default)]
pub struct Pulse {
    timer: Timer,
    delay_ns: u64,
    /// The period and the end of a wait that was cancelled.
    pending: Option<(Duration, u64)>,
}

impl Pulse {
    /// A pulse that ticks a little after the others, and so sees the results of their work.
    pub fn delayed(delay: Duration) -> Self {
        Pulse { delay_ns: delay.as_nanos() as u64, ..Pulse::default() }
    }

    /// Waits for the next tick, which comes within `period`. Cancelling the wait loses nothing.
    pub async fn tick(&mut self, period: Duration) {
        let at_ns = match self.pending {
            Some((same, at_ns)) if same == period => at_ns,
            Some(_) | None => next_tick_ns(now_ns(), period.as_nanos() as u64, self.delay_ns),
        };
        self.pending = Some((period, at_ns));
        self.timer.until(at_ns).await;
        self.pending = None;
    }
}

fn next_tick_ns(now_ns: u64, period_ns: u64, delay_ns: u64) -> u64 {
    (now_ns.saturating_sub(delay_ns) + 1).next_multiple_of(period_ns.max(1)) + delay_ns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_the_next_multiples_of_the_period() {
        assert_eq!([1000, 1001, 1199].map(|now| next_tick_ns(now, 200, 0)), [1200; 3]);
        assert_eq!([1004, 1005].map(|now| next_tick_ns(now, 200, 5)), [1005, 1205]);
    }

    #[tokio::test]
    async fn the_expiration_of_a_cancelled_wait_does_not_end_the_next_one() {
        let mut timer = Timer::default();
        tokio::select! {
            biased;
            () = timer.until(now_ns() + 1_000_000) => {}
            () = std::future::ready(()) => {}
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
        let at_ns = now_ns() + 20_000_000;
        for _ in 0..2 {
            timer.until(at_ns).await;
            assert!(now_ns() >= at_ns);
        }
    }
}
