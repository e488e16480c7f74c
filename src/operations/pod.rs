//! Starts, stops, replaces and asks for the containers of a pod: a VM that services share, or whose kernel supervises its
//! only one. The kernel carries the orders out.

mod old_guests;

use std::time::Duration;

use anyhow::Context;
use lockstep_abi::exec::pod::{self, Phase};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::state::Vm;
use lockstep_hypervisor::console::exec::order::{Order, OrderError};
use lockstep_image::roots::RootId;
use lockstep_spec::VmSpec;
use lockstep_spec::program::Container;
use lockstep_spec::supervised::Versions;
use tokio::time::Instant;

use super::orders::{Managed, STARTED_AFTER};
use super::{attach, roots, services};

/// How long a guest may take to answer. It may be paused.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between two polls at a container.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The state of a container.
pub type Status = pod::Status<String>;

/// The containers of the guest that runs, or else of the next one. A VM of one service has none.
pub fn containers(vm: &Vm) -> Vec<Container> {
    if vm.stays_down() { vm.next_program() } else { vm.program() }.containers.clone()
}

/// Whether a container neither runs nor is about to.
pub fn is_at_rest(status: &Status) -> bool {
    matches!(status.phase, Phase::Created | Phase::Exited)
}

/// Whether a container has ended with an error since it was ordered to start.
pub fn has_failed(status: &Status) -> bool {
    status.ends_in_a_row > 0 && status.exit_status != 0
}

/// What is wrong if a container could not get a port.
pub fn conflict(status: &Status) -> Option<String> {
    let (port, other) = status.conflict.as_ref()?;
    Some(format!("`{}` and `{other}` share a VM, and both want port {port}", status.name))
}

/// How a container has ended.
pub fn end(status: &Status) -> String {
    let why = conflict(status).map(|conflict| format!(": {conflict}")).unwrap_or_default();
    format!("exited with status {}{why}", status.exit_status)
}

/// The state of a service among `all` of its VM.
pub fn find(all: Vec<Status>, vm: &str, service: &str) -> anyhow::Result<Status> {
    let found = all.into_iter().find(|status| status.name == service);
    found.with_context(|| format!("`{vm}` gets `{service}` at its next boot: {COMPOSE} up -d"))
}

/// The pod in a VM that runs.
#[derive(Clone, Copy)]
pub struct Pod<'a> {
    /// The cluster.
    pub managed: &'a Managed,
    /// The VM's name.
    pub vm: &'a str,
}

/// The settings and the files of a container, in the form that a guest takes.
pub struct Definition {
    /// An image that is attached.
    image: RootId,
    words: String,
}

fn nanoseconds(time: Duration) -> u64 {
    time.as_nanos().try_into().unwrap_or(u64::MAX)
}

impl Pod<'_> {
    async fn ask(self, order: Order<'_>, more: &[&str]) -> anyhow::Result<String> {
        let vm = self.vm;
        let hosts = self.managed.follow_consoles(vm).await?;
        match order.give_with(more, Some(vm), hosts, ANSWER_TIMEOUT).await {
            Err(OrderError::Refused(text, status)) => Err(old_guests::refusal(vm, order.verb, &text, status)),
            answer => answer.with_context(|| format!("`{vm}` does not answer")),
        }
    }

    fn parse(self, answer: &str) -> anyhow::Result<Vec<Status>> {
        let all = answer.lines().map(Status::parse).collect::<Option<_>>();
        all.with_context(|| format!("the answer of `{}` is not valid", self.vm))
    }

    /// Gives an order, and returns the states of all containers after it.
    pub async fn order(self, verb: &str, container: &str, argument: u64) -> anyhow::Result<Vec<Status>> {
        self.parse(&self.ask(Order { verb, container, argument }, &[]).await?)
    }

    /// The versions that the containers have.
    pub async fn versions(self) -> anyhow::Result<Versions> {
        let answer = self.ask(Order { verb: pod::VERSIONS, ..Order::default() }, &[]).await?;
        Ok(answer.lines().filter_map(|line| line.split_once(' ')).map(|(name, it)| (name.into(), it.into())).collect())
    }

    /// Gives the guest the image of `spec`, which the VM's record must name. Returns a service's definition there.
    pub async fn prepare(self, service: &str, spec: &VmSpec) -> anyhow::Result<Definition> {
        let image = spec.guest.as_ref().and_then(|guest| guest.image.as_ref()).context("it has no image")?.id;
        let words = async { spec.definition(self.vm, service, &roots::files_of(&*self.managed.view()?, spec).await?) };
        let ((), words) = tokio::try_join!(attach::attach(self.managed, self.vm, image), words)?;
        Ok(Definition { image, words })
    }

    /// Adds a container, or gives it another definition. One that runs has `grace` to end, and starts again.
    pub async fn define(self, service: &str, definition: &Definition, grace: Duration) -> anyhow::Result<Status> {
        let order = Order { verb: pod::DEFINE, container: service, argument: nanoseconds(grace) };
        let answer = self.ask(order, &[&definition.image.to_string(), &definition.words]).await?;
        find(self.parse(&answer)?, self.vm, service)
    }

    /// Gives a sole container another [policy](Container::restart).
    pub async fn set_policy(self, policy: Option<&str>) -> anyhow::Result<()> {
        self.ask(Order { verb: pod::POLICY, ..Order::default() }, &[policy.unwrap_or("0")]).await.map(drop)
    }

    /// Stops a container, and deletes it with its files.
    pub async fn remove(self, service: &str, grace: Duration) -> anyhow::Result<()> {
        self.order(pod::REMOVE, service, nanoseconds(grace)).await.map(drop)
    }

    /// Restarts a supervised container, while its new clients wait. Returns its state like [`start`](Self::start).
    pub async fn restart(self, service: &str, grace: Duration) -> anyhow::Result<Status> {
        services::mark(self.managed, self.vm, |started| started.push(service.into())).await?;
        self.watch_start(find(self.order(pod::RESTART, service, nanoseconds(grace)).await?, self.vm, service)?).await
    }

    /// The states of all containers.
    pub async fn statuses(self) -> anyhow::Result<Vec<Status>> {
        self.order(pod::LIST, "", 0).await
    }

    /// The state of one container.
    pub async fn status(self, service: &str) -> anyhow::Result<Status> {
        find(self.statuses().await?, self.vm, service)
    }

    /// Starts a container, now and at later boots. Returns its state at its first end, or after [`STARTED_AFTER`].
    /// `None`: it was running already.
    pub async fn start(self, service: &str) -> anyhow::Result<Option<Status>> {
        services::mark(self.managed, self.vm, |started| started.push(service.into())).await?;
        if self.status(service).await?.phase == Phase::Running {
            return Ok(None);
        }
        self.watch_start(find(self.order(pod::START, service, 0).await?, self.vm, service)?).await.map(Some)
    }

    /// Follows a container that has just started, until its first end or for [`STARTED_AFTER`].
    pub async fn watch_start(self, mut status: Status) -> anyhow::Result<Status> {
        let since = Instant::now();
        while status.phase == Phase::Running && status.ends_in_a_row == 0 && since.elapsed() < STARTED_AFTER {
            tokio::time::sleep(POLL_INTERVAL).await;
            status = self.status(&status.name).await?;
        }
        Ok(status)
    }

    /// Keeps a container from starting at later boots.
    pub async fn unmark(self, service: &str) -> anyhow::Result<()> {
        services::mark(self.managed, self.vm, |started| started.retain(|other| other != service)).await
    }

    /// Stops a container, whose program has `grace` to end. Returns the states of all.
    pub async fn stop(self, service: &str, grace: Duration) -> anyhow::Result<Vec<Status>> {
        self.order(pod::STOP, service, nanoseconds(grace)).await
    }
}
