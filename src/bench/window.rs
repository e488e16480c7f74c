//! The work that a guest did in a window of time, and the cost for the primary's process.

use std::time::Instant;

use lockstep_hypervisor::status::Status;
use lockstep_testbed::process::Process;
use lockstep_testbed::statistics::median;

use super::cpu::Cpu;

/// A primary's counters at one time.
pub struct Sample {
    at: Instant,
    cpu: Cpu,
    /// The replica's status.
    pub status: Status,
}

impl Sample {
    /// Reads the counters.
    pub async fn at(primary: &Process) -> anyhow::Result<Self> {
        let status = primary.status().await?;
        Ok(Sample { at: Instant::now(), cpu: Cpu::of(primary.pid())?, status })
    }

    /// The figures since `before`, for this many units of work.
    pub fn since(&self, before: &Sample, work: f64) -> Window {
        let cpu = self.cpu.since(&before.cpu);
        let (now, then) = (&self.status, &before.status);
        let more = |of: fn(&Status) -> u64| of(now).saturating_sub(of(then)) as f64;
        let net = |status: &Status| status.net.unwrap_or_default();
        let took_s = (self.at - before.at).as_secs_f64();
        Window {
            seconds: took_s,
            rate: work / took_s,
            cpu_ns: cpu.total_s() * 1e9 / work,
            vcpu_ns: cpu.thread_s("vcpu") * 1e9 / work,
            busy: cpu.total_s() / took_s,
            outside_guest: cpu.outside_guest("vcpu"),
            exits: more(|status| status.instant_exits) / work,
            log_bytes: more(|status| status.log_bytes),
            channel_bytes: more(|status| status.channel_sent_bytes),
            entries: more(|status| status.entries),
            received_bytes: net(now).rx_bytes.saturating_sub(net(then).rx_bytes) as f64,
            packets_in: net(now).rx_packets.saturating_sub(net(then).rx_packets) as f64 / work,
            packets_out: net(now).tx_packets.saturating_sub(net(then).tx_packets) as f64 / work,
            dropped: (net(now).rx_dropped + net(now).tx_dropped)
                .saturating_sub(net(then).rx_dropped + net(then).tx_dropped) as f64,
        }
    }
}

/// The figures between two [`Sample`]s. A unit of work is a request, a byte, or a round of `compute`.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    /// The window's length.
    pub seconds: f64,
    /// Units of work per second.
    pub rate: f64,
    /// CPU time of the primary's process for each unit of work, in nanoseconds.
    pub cpu_ns: f64,
    /// The vCPU thread's share of `cpu_ns`.
    pub vcpu_ns: f64,
    /// Average number of processors that the primary's process used.
    pub busy: f64,
    /// Share of the vCPU thread's CPU time that was not spent in the guest.
    pub outside_guest: f64,
    /// Exits of the guest for each unit of work.
    pub exits: f64,
    /// Bytes of the log entries that the primary recorded.
    pub log_bytes: f64,
    /// Bytes sent to the standby.
    pub channel_bytes: f64,
    /// Log entries recorded.
    pub entries: f64,
    /// Bytes of the frames that the guest received.
    pub received_bytes: f64,
    /// Packets that the guest received, for each unit of work.
    pub packets_in: f64,
    /// Packets of the guest that left the host, for each unit of work.
    pub packets_out: f64,
    /// Packets dropped at the network card, in both directions.
    pub dropped: f64,
}

/// The median of one figure.
pub fn of(windows: &[Window], figure: impl Fn(&Window) -> f64) -> f64 {
    median(&windows.iter().map(figure).collect::<Vec<_>>())
}

/// The samples of the same work without a standby and with one.
#[derive(Default)]
pub(crate) struct Comparison {
    /// The samples without a standby.
    pub unprotected: Vec<Window>,
    /// The samples with a standby.
    pub protected: Vec<Window>,
}

impl Comparison {
    /// Takes samples without a standby and with one in turn. `window` is told whether there is one.
    pub fn measure(samples: usize, mut window: impl FnMut(bool) -> anyhow::Result<Window>) -> anyhow::Result<Self> {
        let mut comparison = Comparison::default();
        for _ in 0..samples {
            comparison.unprotected.push(window(false)?);
            comparison.protected.push(window(true)?);
        }
        Ok(comparison)
    }

    /// The medians of one figure, unprotected and protected.
    pub fn of(&self, figure: impl Fn(&Window) -> f64) -> (f64, f64) {
        (of(&self.unprotected, &figure), of(&self.protected, &figure))
    }

    /// Protected / unprotected, by the CPU time of the primary's process for each unit of work. This is what a primary
    /// on its own host would pay.
    pub(crate) fn by_cpu_time(&self) -> f64 {
        let (unprotected, protected) = self.of(|w| w.cpu_ns);
        unprotected / protected
    }

    /// Protected / unprotected, by the speed here, where both hosts share the processors.
    pub(crate) fn by_wall_clock(&self) -> f64 {
        let (unprotected, protected) = self.of(|w| w.rate);
        protected / unprotected
    }

    /// The CPU time behind [`by_cpu_time`](Self::by_cpu_time), in words.
    pub(crate) fn cost(&self, unit: &str) -> String {
        let (unprotected, protected) = self.of(|w| w.cpu_ns / 1e3);
        let (vcpu, protected_vcpu) = self.of(|w| w.vcpu_ns / 1e3);
        format!(
            "primary's process {unprotected:.1} µs/{unit} unprotected ({vcpu:.1} of them on the vCPU thread), \
             {protected:.1} ({protected_vcpu:.1}) protected"
        )
    }
}
