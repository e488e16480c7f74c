//! Keeps bulk data from filling the queue in front of a slow link, where the heartbeats of all connections would wait.
//!
//! TCP's usual congestion control slows down only when that queue overflows. So a connection that has built a queue is
//! paced as in Vegas, at the rate that leaves it a fixed number of bytes there. Unlike a small window, that costs nothing
//! on a long link.

use std::os::fd::AsRawFd;

use nix::libc;
use tokio::net::TcpStream;

use crate::socket::set_option;

/// The bytes that a connection may keep in the queue: 21 ms at 100 Mbit/s.
const QUEUED_BYTES: u64 = 256 << 10;
/// Pacing begins at this queueing delay.
const MAX_DELAY_US: u64 = 20_000;
/// The bytes between two samples.
const SAMPLE_BYTES: usize = 64 << 10;
/// Pacing ends after so many samples in a row with hardly any queue.
const CALM_SAMPLES: u32 = 32;
/// The lowest rate, in bytes a second.
const MIN_RATE: u32 = 1 << 20;
const UNLIMITED: u32 = u32::MAX;

/// The pacing of one connection.
#[derive(Default)]
pub struct Pacer {
    unsampled_bytes: usize,
    /// The calm samples until the pacing ends. 0: there is none.
    samples_left: u32,
}

impl Pacer {
    /// The socket has taken so many bytes.
    pub fn on_written(&mut self, socket: &TcpStream, bytes: usize) {
        self.unsampled_bytes += bytes;
        if self.unsampled_bytes < SAMPLE_BYTES {
            return;
        }
        self.unsampled_bytes = 0;
        if let Some(rate) = Sample::of(socket).and_then(|sample| self.new_rate(sample)) {
            set_option(socket, libc::SOL_SOCKET, libc::SO_MAX_PACING_RATE, rate);
        }
    }

    fn new_rate(&mut self, Sample { queued_bytes, delay_us, delivery_rate }: Sample) -> Option<u32> {
        // A delay with few bytes comes from others' traffic, or from a delayed acknowledgement.
        if self.samples_left == 0 && (delay_us <= MAX_DELAY_US || queued_bytes <= QUEUED_BYTES) {
            return None;
        }
        self.samples_left = if queued_bytes < QUEUED_BYTES / 4 { self.samples_left - 1 } else { CALM_SAMPLES };
        // The delay follows late, so larger steps would oscillate.
        let gain = (QUEUED_BYTES as f64 / queued_bytes as f64).clamp(0.5, 1.25);
        Some(if self.samples_left == 0 { UNLIMITED } else { MIN_RATE.max((delivery_rate as f64 * gain) as u32) })
    }
}

/// What the kernel has measured.
#[derive(Clone, Copy)]
struct Sample {
    /// The part of the connection's bytes in flight that waits in queues.
    queued_bytes: u64,
    /// Bytes a second.
    delivery_rate: u64,
    /// The round trip, less the shortest one.
    delay_us: u64,
}

impl Sample {
    fn of(socket: &TcpStream) -> Option<Self> {
        // The words of Linux's `tcp_info`. That of glibc ends before `tcpi_min_rtt`.
        const SND_MSS: usize = 4;
        const UNACKED: usize = 6;
        const RTT: usize = 17;
        const MIN_RTT: usize = 37;
        const DELIVERY_RATE: usize = 40;
        let mut info = [0u32; DELIVERY_RATE + 2];
        let mut length = size_of_val(&info) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes, which `info` has.
        let result = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                info.as_mut_ptr().cast(),
                &mut length,
            )
        };
        let (info, is_whole) = (info.map(u64::from), result == 0 && length as usize == size_of_val(&info));
        let delay_us = info[RTT].saturating_sub(info[MIN_RTT]);
        is_whole.then(|| Sample {
            queued_bytes: (info[UNACKED] * info[SND_MSS]).saturating_mul(delay_us) / info[RTT].max(1),
            delay_us,
            delivery_rate: info[DELIVERY_RATE] | (info[DELIVERY_RATE + 1] << 32),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connection_that_builds_a_queue_is_paced_and_only_until_that_is_gone() {
        let mut pacer = Pacer::default();
        let mut rate =
            |queued_bytes, delay_us| pacer.new_rate(Sample { queued_bytes, delay_us, delivery_rate: 8 << 20 });
        assert_eq!([rate(1 << 20, 1000), rate(64 << 10, 40_000)], [None; 2]);
        assert_eq!([rate(1 << 20, 125_000), rate(QUEUED_BYTES, 31_000)], [Some(4 << 20), Some(8 << 20)]);
        (1..CALM_SAMPLES).for_each(|_| assert_eq!(rate(0, 0), Some(10 << 20)));
        assert_eq!([rate(0, 0), rate(0, 0)], [Some(UNLIMITED), None]);
    }
}
