//! Measures what services use. A guest's kernel counts for each of its services, and a replica for its whole VM.

use std::time::Duration;

use futures_util::future::join_all;
use lockstep_abi::exec::pod::USAGE;
use lockstep_cluster::local_system::invocation::command;
use lockstep_docker::client::{Container, Engine};
use lockstep_hypervisor::console::exec::order::{Order, OrderError};
use lockstep_hypervisor::status::{GuestState, Status};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Monitor, TIMEOUT, Watched};

/// The time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);
/// The exit statuses of a kernel that does not know the order, and of one that takes it for a program.
const UNKNOWN_ORDER: [u8; 2] = [126, 127];

/// What a service uses. A figure is `None` if it was not measured.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// The service's name in the files.
    pub service: String,
    /// The name of its VM, or of its container.
    pub name: String,
    /// Whether it has ended, or has never run.
    pub is_at_rest: bool,
    /// Its load since the sample before: 100 is one core.
    pub cpu_percent: Option<f64>,
    /// The memory that it takes.
    pub memory_bytes: Option<u64>,
    /// The memory that it may take.
    pub limit_bytes: Option<u64>,
    /// The bytes that it has received and sent.
    pub network_bytes: Option<[u64; 2]>,
    /// The bytes that it has read and written.
    pub disk_bytes: Option<[u64; 2]>,
    /// The number of its threads.
    pub threads: Option<u64>,
    /// A clock, and the processor time that it had used by then.
    processor_ns: Option<[u64; 2]>,
    /// Whether its guest's kernel is too old to count.
    lacks_counters: bool,
}

impl Usage {
    fn of_container(engine: &Engine, service: &str, container: &Container) -> Self {
        // It may just have been removed.
        let counters = container.state.running.then(|| engine.statistics(container).ok()).flatten().unwrap_or_default();
        Usage {
            service: service.into(),
            name: container.name.clone(),
            is_at_rest: !container.state.running,
            memory_bytes: counters.memory_bytes(),
            limit_bytes: counters.limit_bytes(),
            network_bytes: counters.network_bytes(),
            disk_bytes: counters.disk_bytes(),
            threads: counters.threads(),
            processor_ns: counters.processor_ns(),
            ..Usage::default()
        }
    }

    /// Takes the answer to [`USAGE`].
    fn take_answer(&mut self, answer: &str) {
        let numbers = answer.split_whitespace().map(|word| word.parse().ok()).collect::<Option<Vec<u64>>>();
        if let Some(&[clock_ns, used_ns, memory_bytes, threads, read, written, ..]) = numbers.as_deref() {
            (self.processor_ns, self.memory_bytes) = (Some([clock_ns, used_ns]), Some(memory_bytes));
            (self.threads, self.disk_bytes) = (Some(threads), Some([read, written]));
        }
    }

    /// Takes the figures of a VM that the service has for itself. Its files in memory count too.
    fn take_whole(&mut self, status: &Status) {
        let memory = status.guest_memory.as_ref();
        self.memory_bytes = memory.map(|memory| memory.total_bytes.saturating_sub(memory.available_bytes));
        self.limit_bytes = memory.map(|memory| memory.total_bytes);
        self.network_bytes = status.net.as_ref().map(|net| [net.rx_bytes, net.tx_bytes]);
    }

    /// `None`: a counter has begun again, or the clock has stood still.
    fn load_since(&self, earlier: &Usage) -> Option<f64> {
        let ([clock_ns, used_ns], [earlier_clock_ns, earlier_used_ns]) = self.processor_ns.zip(earlier.processor_ns)?;
        let elapsed_ns = clock_ns.checked_sub(earlier_clock_ns).filter(|ns| *ns > 0)?;
        Some(100.0 * used_ns.checked_sub(earlier_used_ns)? as f64 / elapsed_ns as f64)
    }
}

impl Watched<'_> {
    async fn usage_of(&self, service: &str, status: Option<&Status>) -> Usage {
        let is_at_rest = self.vm.stays_down() || self.vm.is_lost_for_good();
        let mut usage = Usage { service: service.into(), name: self.name.clone(), is_at_rest, ..Usage::default() };
        let Some((status, runner)) = status.zip(self.vm.runner()) else { return usage };
        let own = status.services.iter().find(|it| it.name == service);
        if let Some(own) = own.filter(|own| !own.is_running) {
            return Usage { is_at_rest: !own.is_restarting, ..usage };
        }
        if status.guest != GuestState::Paused {
            let order = Order { verb: USAGE, container: if self.is_pod() { service } else { "" }, argument: 0 };
            let (_sender, hosts) = watch::channel(vec![runner.control.clone()]);
            match timeout(TIMEOUT, order.give(Some(self.name), hosts, TIMEOUT)).await {
                Ok(Ok(answer)) => usage.take_answer(&answer),
                Ok(Err(OrderError::Refused(text, code))) => {
                    let is_about_order = text.contains(USAGE) || text.starts_with("cannot run");
                    usage.lacks_counters = is_about_order && code.is_some_and(|code| UNKNOWN_ORDER.contains(&code));
                }
                Ok(Err(OrderError::Silent | OrderError::Exec(_))) | Err(_) => {}
            }
        }
        match self.vm.program().containers.iter().find(|container| container.name == service) {
            Some(container) => {
                let mib = container.memory_limit_mib.filter(|mib| *mib > 0).or(status.memory_mib);
                usage.limit_bytes = mib.map(|mib| mib.saturating_mul(1 << 20));
            }
            None => usage.take_whole(status),
        }
        usage
    }

    async fn usage(&self) -> Vec<Usage> {
        let status = self.status().await;
        join_all(self.images.keys().map(|service| self.usage_of(service, status.as_ref()))).await
    }
}

/// Measures again and again.
pub struct Meter {
    monitor: Monitor,
    last: Vec<Usage>,
}

impl Meter {
    /// Takes the first sample.
    pub async fn start(mut monitor: Monitor) -> anyhow::Result<Self> {
        Ok(Meter { last: sample(&mut monitor).await?, monitor })
    }

    /// Waits, and returns what each service uses then.
    pub async fn measure(&mut self) -> anyhow::Result<&[Usage]> {
        sleep(INTERVAL).await;
        let mut all = sample(&mut self.monitor).await?;
        for usage in &mut all {
            let earlier = self.last.iter().find(|it| (&it.service, &it.name) == (&usage.service, &usage.name));
            usage.cpu_percent = earlier.and_then(|earlier| usage.load_since(earlier));
        }
        self.last = all;
        Ok(&self.last)
    }
}

async fn sample(monitor: &mut Monitor) -> anyhow::Result<Vec<Usage>> {
    let view = monitor.view()?;
    let mut all = join_all(monitor.vms(&view).iter().map(Watched::usage)).await.concat();
    for Usage { name, .. } in all.iter().filter(|usage| usage.lacks_counters) {
        let restart = command("restart", name, &monitor.managed.arbiter);
        monitor.warn_once(format!("the kernel of `{name}` is too old to count what a service uses: {restart}"));
    }
    let (project, services) = (monitor.project.clone(), monitor.in_docker.clone());
    let of_containers = monitor.ask_docker(move |engine| {
        let containers = engine.containers_of(&project)?;
        let own = containers.iter().filter_map(|it| Some((services.get(it.service_in(&project)?)?, it)));
        // An engine takes up to a second for each.
        Ok(std::thread::scope(|scope| {
            let asked =
                Vec::from_iter(own.map(|(service, it)| scope.spawn(|| Usage::of_container(engine, service, it))));
            Vec::from_iter(asked.into_iter().map(|thread| thread.join().expect("it does not panic")))
        }))
    });
    all.extend(of_containers.await?.into_iter().flatten());
    all.sort_by(|one, other| (&one.service, &one.name).cmp(&(&other.service, &other.name)));
    Ok(all)
}
