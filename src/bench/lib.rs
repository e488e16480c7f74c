//! The measurements of `lockstep bench`, one in each file. Figures are compared with targets, and the two values of a
//! ratio are always measured in the same run.
//!
//! The variants of a comparison are measured alternately (A B A B …), and medians are compared, because a machine's
//! speed changes from second to second. Pairs are real: two processes of this program on loopback.
#![allow(clippy::disallowed_methods, reason = "measures time")]

mod alone;
mod arbiter;
mod basics;
mod c_program;
mod checkpoint;
mod cluster;
mod codec;
mod compile;
mod compute;
mod cpu;
mod curves;
mod disk;
mod earlier_release;
mod failover;
mod floor;
mod heal;
mod instructions;
mod keep;
mod lag;
mod log_rate;
mod loops;
mod machine_log;
mod net;
mod output_delay;
mod portable;
mod postgres;
mod processes;
mod protected;
mod python;
mod replay;
pub mod report;
mod stalls;
mod transfer;
mod volume;
mod window;

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use indicatif::ProgressBar;
use lockstep_hypervisor::process;
use lockstep_os::task::Runtime;
use report::Row;
use tokio::sync::watch;

/// A measurement.
#[derive(Clone, Copy)]
pub struct Measurement {
    /// The measurement's name on the command line.
    pub name: &'static str,
    /// What it measures, in one line.
    pub about: &'static str,
    /// Runs only if it is named, because it needs minutes, root or another package.
    pub by_name_only: bool,
    run: fn(&Bench) -> anyhow::Result<Vec<Row>>,
}

/// All measurements, in the order of the table.
pub const MEASUREMENTS: &[Measurement] = &[
    Measurement {
        name: cluster::speed::NAME,
        about: "PostgreSQL and Redis in the README's cluster, in a guest alone, and natively (only if named; needs root, \
                postgresql and redis-server)",
        by_name_only: true,
        run: cluster::speed::run,
    },
    Measurement {
        name: cluster::speed::SLOW_DISK,
        about: "PostgreSQL with flushes that take 2 ms longer (only if named; needs root, postgresql and gcc)",
        by_name_only: true,
        run: cluster::speed::with_slow_disk,
    },
    Measurement {
        name: cluster::speed::SQLITE,
        about: "a service on SQLite with such flushes, protected and natively (only if named; needs root and gcc)",
        by_name_only: true,
        run: cluster::speed::sqlite,
    },
    Measurement {
        name: cluster::speed::VERIFIED,
        about: "Redis and PostgreSQL in a pair that verifies its outputs, and in an ordinary one (only if named; needs root)",
        by_name_only: true,
        run: cluster::speed::verified,
    },
    Measurement {
        name: cluster::idle::NAME,
        about: "what that cluster uses when it is idle (only if named; needs root and postgresql)",
        by_name_only: true,
        run: cluster::idle::run,
    },
    Measurement {
        name: cluster::home::NAME,
        about: "what sleeping VMs and five idle services add to it (only if named; needs root, postgresql, redis-server, \
                nginx, mosquitto and python3)",
        by_name_only: true,
        run: cluster::home::run,
    },
    Measurement {
        name: cluster::requests::NAME,
        about: "the system calls and context switches of its primary's host for a request (only if named; needs root, \
                perf, postgresql and redis-server)",
        by_name_only: true,
        run: cluster::requests::run,
    },
    Measurement {
        name: cluster::restore::NAME,
        about: "its PostgreSQL after the loss of all hosts under load (only if named; needs root and postgresql)",
        by_name_only: true,
        run: cluster::restore::run,
    },
    Measurement {
        name: cluster::services::NAME,
        about: "3 and 30 services in it: `compose up`, a power cut, a host's loss, and processor time (only if named; \
                needs root and busybox-static)",
        by_name_only: true,
        run: cluster::services::run,
    },
    Measurement {
        name: cluster::network::NAME,
        about: "a network between two of its VMs, beside `forward` (only if named; needs root, redis-server and python3)",
        by_name_only: true,
        run: cluster::network::run,
    },
    Measurement {
        name: cluster::docker::NAME,
        about: "a network that is linked to Docker's, beside a published port (only if named; needs root, dockerd, \
                redis-server and python3)",
        by_name_only: true,
        run: cluster::docker::run,
    },
    Measurement {
        name: cluster::update::NAME,
        about: "an update of one byte in a large image, beside Docker (only if named; needs root, dockerd, Docker Compose, \
                docker-registry and busybox-static)",
        by_name_only: true,
        run: cluster::update::run,
    },
    Measurement {
        name: cluster::page::NAME,
        about: "a page with 50 queries in one of its VMs, in two, and natively (only if named; needs root, postgresql \
                and python3)",
        by_name_only: true,
        run: cluster::page::run,
    },
    Measurement {
        name: cluster::page::SLOW_DISK,
        about: "the same on slow disks, also unprotected and without a machine log (only if named; needs gcc too)",
        by_name_only: true,
        run: cluster::page::with_slow_disk,
    },
    Measurement {
        name: cluster::files::NAME,
        about: "downloads, uploads and writes on slow disks and at 1 Gbit/s (only if named; needs root, python3, gcc and \
                20 GB)",
        by_name_only: true,
        run: cluster::files::run,
    },
    Measurement {
        name: cluster::patroni::NAME,
        about: "a failover of PostgreSQL, beside Patroni's (only if named; needs root, postgresql, patroni, python3-etcd, \
                etcd-server, iptables and gcc)",
        by_name_only: true,
        run: cluster::patroni::run,
    },
    Measurement {
        name: cluster::applications::NAME,
        about: "seven large applications in that cluster, in a guest, and natively (only if named; needs root, wrk, \
                sysbench, and the files of `scripts/campaign services`)",
        by_name_only: true,
        run: cluster::applications::run,
    },
    Measurement {
        name: cluster::applications::LONGEST_WAIT,
        about: "Home Assistant's slowest answer in ten minutes (only if named; needs the same)",
        by_name_only: true,
        run: cluster::applications::longest_wait,
    },
    Measurement {
        name: stalls::NAME,
        about: "`rdtsc`, a pass over a resting heap, and a first execution (only if named; needs gcc and nodejs)",
        by_name_only: true,
        run: stalls::run,
    },
    Measurement {
        name: portable::NAME,
        about: "what equal results on every processor cost: signals, approximations, the x87 (only if named; needs gcc)",
        by_name_only: true,
        run: portable::run,
    },
    Measurement {
        name: compute::NAME,
        about: "compute in an unprotected guest and natively",
        by_name_only: false,
        run: compute::run,
    },
    Measurement {
        name: protected::NAME,
        about: "compute protected and unprotected",
        by_name_only: false,
        run: protected::run,
    },
    Measurement {
        name: log_rate::NAME,
        about: "log of compute at 100 and 1,000 Hz",
        by_name_only: false,
        run: log_rate::run,
    },
    Measurement {
        name: output_delay::NAME,
        about: "how long the output rule holds output",
        by_name_only: false,
        run: output_delay::run,
    },
    Measurement {
        name: lag::NAME,
        about: "how far the standby's execution is behind",
        by_name_only: false,
        run: lag::run,
    },
    Measurement {
        name: failover::KILL,
        about: "SIGKILL of the primary to new output",
        by_name_only: false,
        run: failover::kill,
    },
    Measurement {
        name: failover::SILENCE,
        about: "silence of the primary to new output",
        by_name_only: false,
        run: failover::silence,
    },
    Measurement {
        name: replay::BUSY,
        about: "replay of a busy log and its recording",
        by_name_only: false,
        run: replay::busy,
    },
    Measurement { name: replay::IDLE, about: "replay of an idle guest", by_name_only: false, run: replay::idle },
    Measurement {
        name: keep::NAME,
        about: "compute with --keep-last and without (only if named)",
        by_name_only: true,
        run: keep::run,
    },
    Measurement { name: codec::NAME, about: "encoding and decoding log entries", by_name_only: false, run: codec::run },
    Measurement {
        name: python::NAME,
        about: "Python in a guest and natively (only if named; needs python3)",
        by_name_only: true,
        run: python::run,
    },
    Measurement {
        name: basics::NAME,
        about: "sleeps, the clock, pipes and random bytes in a Linux program (only if named; needs python3)",
        by_name_only: true,
        run: basics::run,
    },
    Measurement {
        name: processes::NAME,
        about: "fork and exec, a fresh page and Python's start, in a guest and natively (only if named; needs gcc, python3)",
        by_name_only: true,
        run: processes::run,
    },
    Measurement {
        name: compile::NAME,
        about: "a C compiler, protected and unprotected (only if named; needs gcc and zlib1g-dev)",
        by_name_only: true,
        run: compile::run,
    },
    Measurement {
        name: loops::NAME,
        about: "a pair that computes in generated code (only if named; needs nodejs)",
        by_name_only: true,
        run: loops::run,
    },
    Measurement {
        name: instructions::NAME,
        about: "AES, SHA, zstd, numpy and HTTPS, in a guest and natively (only if named; needs root, zstd, \
                python3-numpy, nginx and wrk)",
        by_name_only: true,
        run: instructions::run,
    },
    Measurement {
        name: postgres::NAME,
        about: "pgbench and PostgreSQL in a guest and natively (only if named; needs root and the package postgresql)",
        by_name_only: true,
        run: postgres::run,
    },
    Measurement {
        name: net::NAME,
        about: "the network and redis-server: protected, unprotected, native (only if named; needs root and \
                redis-server)",
        by_name_only: true,
        run: net::run,
    },
    Measurement {
        name: net::clients::MQTT,
        about: "MQTT clients that survive a kill (only if named; needs root and mosquitto)",
        by_name_only: true,
        run: net::clients::mqtt,
    },
    Measurement {
        name: net::clients::IDLE,
        about: "a round trip beside idle connections (only if named; needs root and redis-server)",
        by_name_only: true,
        run: net::clients::idle,
    },
    Measurement {
        name: net::loss::NAME,
        about: "a transfer with loss and delay, from a guest and natively (only if named; needs root and python3)",
        by_name_only: true,
        run: net::loss::run,
    },
    Measurement {
        name: net::lan::NAME,
        about: "round trips and pauses at an address on the LAN, and through a bridge (only if named; needs root)",
        by_name_only: true,
        run: net::lan::run,
    },
    Measurement {
        name: net::encryption::NAME,
        about: "a protected server with TLS and in plain text (only if named; needs root and redis-server)",
        by_name_only: true,
        run: net::encryption::run,
    },
    Measurement {
        name: checkpoint::NAME,
        about: "databases protected by replay and by checkpoints (only if named; needs root, redis-server, postgresql)",
        by_name_only: true,
        run: checkpoint::run,
    },
    Measurement {
        name: net::kills::NAME,
        about: "the pause that clients of redis-server see, alone (only if named; needs root and redis-server)",
        by_name_only: true,
        run: net::kills::run,
    },
    Measurement {
        name: disk::NAME,
        about: "a guest bound by its disk, protected and unprotected",
        by_name_only: false,
        run: disk::run,
    },
    Measurement {
        name: curves::NAME,
        about: "the cost of protection against ticks, memory, disk, packets and distance (only if named; needs root)",
        by_name_only: true,
        run: curves::run,
    },
    Measurement {
        name: arbiter::NAME,
        about: "arbiters and Debian's ZooKeeper (only if named; needs the package zookeeper)",
        by_name_only: true,
        run: arbiter::run,
    },
    Measurement {
        name: heal::NAME,
        about: "from a host's loss to protection by another one, with agents (only if named)",
        by_name_only: true,
        run: heal::run,
    },
    Measurement {
        name: machine_log::NAME,
        about: "VMs whose log is on storage nodes: output delay, restoration, snapshots (only if named; needs python3)",
        by_name_only: true,
        run: machine_log::run,
    },
    Measurement {
        name: transfer::NAME,
        about: "a new standby for a running guest, and planned switches (only if named; needs root and redis-server)",
        by_name_only: true,
        run: transfer::run,
    },
    Measurement {
        name: volume::READS,
        about: "reads of a volume on three storage nodes, and on the tail alone (only if named)",
        by_name_only: true,
        run: volume::reads,
    },
    Measurement {
        name: volume::NBD,
        about: "a volume by NBD, and nbdkit (only if named; needs the packages nbdkit and libnbd-bin)",
        by_name_only: true,
        run: volume::nbd,
    },
    Measurement {
        name: volume::FLUSH,
        about: "writes with a flush to three storage nodes, and to a local file (only if named)",
        by_name_only: true,
        run: volume::flush,
    },
];

/// The measurement with this name.
pub fn measurement(name: &str) -> Option<&'static Measurement> {
    MEASUREMENTS.iter().find(|measurement| measurement.name == name)
}

/// The panic payload with which a signal unwinds a measurement.
pub struct Stopped;

/// The environment of all measurements.
pub struct Bench {
    quick: bool,
    kills: Option<usize>,
    bar: ProgressBar,
    runtime: Runtime,
    stopped: watch::Receiver<bool>,
    show: Box<dyn Fn(&Row) + Send + Sync>,
    /// How many rows of the present measurement were shown.
    shown: AtomicUsize,
}

/// The rows of a measurement, each of which is shown as soon as it is there.
struct Rows<'a>(&'a Bench, Vec<Row>);

impl Rows<'_> {
    fn push(&mut self, row: Row) {
        self.extend([row]);
    }

    fn extend(&mut self, rows: impl IntoIterator<Item = Row>) {
        self.1.extend(rows);
        self.0.show_new(&self.1);
    }
}

impl From<Rows<'_>> for Vec<Row> {
    fn from(rows: Rows<'_>) -> Self {
        rows.1
    }
}

impl Bench {
    /// Shows its progress on `bar`. `quick`: takes fewer samples. `kills`: how often the measurements with clients on a
    /// network kill the primary; `None`: the default number.
    pub fn new(quick: bool, kills: Option<usize>, bar: ProgressBar) -> anyhow::Result<Self> {
        let runtime = lockstep_hypervisor::process::runtime()?;
        let (stop, stopped) = watch::channel(false);
        process::on_signal(move || {
            stop.send_replace(true);
            lockstep_testbed::interruption::interrupt();
        })?;
        Ok(Bench { quick, kills, bar, runtime, stopped, show: Box::new(|_| ()), shown: AtomicUsize::new(0) })
    }

    /// Calls `show` with each row as soon as it is measured.
    pub fn showing(self, show: impl Fn(&Row) + Send + Sync + 'static) -> Self {
        Bench { show: Box::new(show), ..self }
    }

    /// Whether a signal has come.
    pub fn is_stopped(&self) -> bool {
        *self.stopped.borrow()
    }

    /// Runs a measurement.
    pub fn measure(&self, measurement: &Measurement) -> anyhow::Result<Vec<Row>> {
        self.say(measurement.name);
        self.shown.store(0, SeqCst);
        (measurement.run)(self).inspect(|rows| self.show_new(rows))
    }

    /// Collects the rows that the present measurement will return.
    fn rows(&self) -> Rows<'_> {
        Rows(self, Vec::new())
    }

    fn show_new(&self, rows: &[Row]) {
        // After a signal, a figure may be that of processes that were killed.
        let new = rows.iter().skip(self.shown.swap(rows.len(), SeqCst)).filter(|_| !self.is_stopped());
        new.for_each(|row| self.bar.suspend(|| (self.show)(row)));
    }

    /// `quick` for a quick run, otherwise `full`.
    fn size<T>(&self, quick: T, full: T) -> T {
        if self.quick { quick } else { full }
    }

    /// Shows the step that begins now, unless a signal has come.
    fn say(&self, what: impl Into<String>) {
        self.unwind_if_stopped();
        self.bar.set_message(what.into());
    }

    /// Reacts to a signal as [`block_on`](Self::block_on) does, in a measurement that does not wait there.
    fn unwind_if_stopped(&self) {
        if self.is_stopped() {
            std::panic::resume_unwind(Box::new(Stopped));
        }
    }

    /// Waits for `future`. A signal unwinds the measurement with [`Stopped`], so that its processes, directories and
    /// networks are removed as usual.
    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let mut stopped = self.stopped.clone();
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                Ok(_) = stopped.wait_for(|stopped| *stopped) => std::panic::resume_unwind(Box::new(Stopped)),
                output = future => output,
            }
        })
    }
}

/// Limits `future` to the common timeout.
async fn soon<T>(what: &str, future: impl Future<Output = T>) -> anyhow::Result<T> {
    tokio::time::timeout(lockstep_testbed::TIMEOUT, future)
        .await
        .map_err(|_| anyhow::anyhow!("{what}: nothing for {} s", lockstep_testbed::TIMEOUT.as_secs()))
}

async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}
