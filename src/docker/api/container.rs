//! What is known of a service.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use lockstep_cluster::records::listings::{Listing, Row};
use lockstep_cluster::records::placement::exit_code;
use lockstep_cluster::state::Vm;
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_hypervisor::status::{Health, Role};
use lockstep_machine::os::clock::wall_clock_ns;
use xxhash_rust::xxh3::xxh3_128_with_seed;

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Docker's exit code for a container whose own is unknown.
const LOST: u8 = 255;

/// Where a service is in its life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    Running(Option<Health>),
    #[default]
    Restarting,
    Exited,
}

impl State {
    pub fn is_running(self) -> bool {
        matches!(self, State::Running(_))
    }
}

/// A service's present or last run. Times are in nanoseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Run {
    pub started_ns: Option<u64>,
    pub finished_ns: Option<u64>,
    pub exit_code: u8,
}

/// A service, as one VM sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Container {
    /// The ID changes with the listing, as Docker creates a new container for new labels.
    pub id: String,
    /// The listing has only the networks that the VM may see.
    pub listing: Listing,
    pub created: u64,
    /// `None`: it waits for a lease.
    pub address: Option<Ipv4Addr>,
    pub hostname: Option<String>,
    /// Whether the container is in that very VM.
    pub is_own: bool,
    /// The published ports of its VM.
    pub published: Vec<Ports>,
    pub state: State,
    pub run: Run,
}

/// An ID in Docker's form.
pub fn id_of(text: &str) -> String {
    [0, 1].map(|seed| format!("{:032x}", xxh3_128_with_seed(text.as_bytes(), seed))).concat()
}

/// The services of one VM at one moment.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    pub services: BTreeMap<String, (State, Run)>,
    pub lan_address: Option<Ipv4Addr>,
    /// The generation in which its replica has answered.
    answered_in: Option<u64>,
}

impl Observation {
    /// The next one, with each service's state and what is known of its start and its exit code.
    fn next(&self, row: &Row, observe: impl Fn(&Listing) -> (State, Option<u64>, Option<u8>)) -> Self {
        let service = |listing: &Listing| {
            let (state, started_ns, exit_code) = observe(listing);
            let (before, mut run) = self.services.get(&listing.service).copied().unwrap_or_default();
            // After a failover, the replica knows only the boot.
            run.started_ns = run.started_ns.max(started_ns);
            run.exit_code = if state.is_running() { 0 } else { exit_code.unwrap_or(run.exit_code) };
            if before.is_running() && !state.is_running() {
                run.finished_ns = Some(wall_clock_ns());
            }
            (listing.service.clone(), (state, run))
        };
        Observation { services: row.services.iter().map(service).collect(), ..*self }
    }

    /// Observes the VM again. `None`: that is not possible now.
    pub async fn renew(self, name: &str, vm: &Vm, row: &Row) -> Option<Self> {
        let is_over = vm.stays_down() || vm.is_lost_for_good();
        let is_new = vm.last_winner().is_none() && vm.replicas.iter().all(|replica| replica.generation == 0);
        if is_over || vm.has_ended() || is_new {
            let placement = vm.placement.as_ref().map(|placement| &placement.is);
            let has_failed = vm.is_lost_for_good() || placement.is_some_and(|it| it.has_crashed());
            let code = placement.and_then(|it| exit_code(it.ended.as_ref()?)).or(has_failed.then_some(LOST));
            // A pod's success says nothing about a service that has ended before.
            let (state, code) = (if is_over { State::Exited } else { State::Restarting }, code.filter(|it| *it != 0));
            return Some(self.next(row, |_| (state, None, code)));
        }
        let (runner, spec) = (vm.runner()?, &vm.spec.as_ref()?.is);
        let is_pod = !spec.guest.as_ref()?.program().containers.is_empty();
        let is_supervised = is_pod || spec.program().is_supervised();
        let records_suffice = !is_supervised && !row.services.iter().any(|it| it.has_health_check);
        let by_records = || records_suffice.then(|| self.next(row, |_| (State::Running(None), None, None)));
        if records_suffice && self.answered_in == Some(vm.generation()) && spec.address().is_none() {
            return by_records();
        }
        let answer = runner.port().status(STATUS_TIMEOUT).await.ok();
        let answer = answer.filter(|it| it.vm == name && matches!(it.role, Role::Primary | Role::Unprotected));
        let Some(status) = answer else { return by_records() };
        let booted_ns = status.storing.as_ref().map(|storing| storing.boot).filter(|ns| *ns != 0);
        let next = self.next(row, |listing| {
            let running = |health: Option<Health>| {
                State::Running(health.or(listing.has_health_check.then_some(Health::Starting)))
            };
            match status.services.iter().find(|it| it.name == listing.service) {
                Some(it) if it.is_running => {
                    (running(if is_pod { it.health } else { status.health }), it.started_ns.or(booted_ns), None)
                }
                Some(it) => {
                    let state = if it.is_restarting { State::Restarting } else { State::Exited };
                    (state, it.started_ns, it.end.as_deref().and_then(exit_code))
                }
                None if is_pod => (State::Exited, None, None),
                None => (running(status.health), booted_ns, None),
            }
        });
        Some(Observation { lan_address: status.address, answered_in: booted_ns.and(Some(vm.generation())), ..next })
    }
}
