//! Checks a plan and sends its images while Docker still runs the services, so that little can fail after their stop.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use lockstep_cluster::local_system::ports::open;
use lockstep_cluster::scheduling::filter::{Fitting, PlacementError, PlacementErrors, Wanted, on_host};
use lockstep_cluster::scheduling::times::Times;
use lockstep_cluster::state::View;
use lockstep_docker::client::Port;
use lockstep_hypervisor::net::user::publish::{Ports, Protocol};
use lockstep_operations::protect::Mode;
use lockstep_spec::VmSpec;

use super::super::Stack;
use super::Plan;

/// What the containers have that are about to stop.
#[derive(Default)]
pub(crate) struct DockerUsage {
    /// Of this computer.
    pub ports: Vec<Port>,
    /// The bytes that each service uses.
    pub memory: BTreeMap<String, u64>,
}

/// Fails unless the hosts have room for all replicas of these VMs at once.
fn check_placement(view: &View, mut vms: Vec<(&String, VmSpec)>) -> anyhow::Result<()> {
    let (times, agents) =
        (Times::default(), view.hosts.iter().filter_map(|(name, it)| Some((name, it.record.as_ref()?))));
    let mut hosts = Vec::from_iter(agents.map(|(name, agent)| {
        (agent.capacity_mib.saturating_sub(on_host(view, name).values().sum()), name, agent.capacity_mib)
    }));
    vms.sort_by_key(|(_, spec)| Reverse(spec.memory_mib));
    for (vm, spec) in &vms {
        let (wanted_mib, mut chosen, mut refusals) = (spec.counted_mib(spec.memory_mib), Vec::new(), Vec::new());
        hosts.sort_by_key(|(free_mib, ..)| Reverse(*free_mib));
        for (free_mib, host, capacity_mib) in &mut hosts {
            let lack = PlacementError::Capacity { free_mib: *free_mib, capacity_mib: *capacity_mib, wanted_mib };
            let fits = Fitting { view, times: &times }.fits(&Wanted { vm, spec, other: None }, host);
            match fits.and(if *free_mib < wanted_mib { Err(lack) } else { Ok(()) }) {
                Ok(()) if chosen.len() as u32 <= spec.standbys => {
                    *free_mib -= wanted_mib;
                    chosen.push(*host);
                }
                Ok(()) => {}
                Err(why) => refusals.push((host.to_string(), why)),
            }
        }
        ensure!(!chosen.is_empty(), "no host can run `{vm}`: {}", PlacementErrors(refusals));
        ensure!(
            chosen.len() as u32 > spec.standbys,
            "no host can run the standby of `{vm}`: {}",
            if refusals.is_empty() {
                "add one, or set `x-lockstep: {backups: 0}`".into()
            } else {
                PlacementErrors(refusals).to_string()
            }
        );
    }
    Ok(())
}

impl Plan<'_> {
    /// The caller then provides the `arriving` volumes, and all for directories, and links the `networks`.
    pub(crate) async fn rehearse(
        &mut self,
        stack: &Stack<'_>,
        (arriving, networks): (BTreeSet<String>, BTreeSet<String>),
        in_use: &DockerUsage,
    ) -> anyhow::Result<()> {
        (self.arriving, self.arriving_networks) = (Some(arriving), networks);
        Box::pin(self.prepare_files(&stack.managed)).await?;
        self.check_links(stack).await?;
        self.check(stack).await?;
        self.check_storage(stack).await?;
        self.check_ports_beside(stack, &in_use.ports)?;
        self.prepare_schedule(stack).await?;
        self.complete_settings(stack).await?;
        self.choose_ports(stack)?;
        let (mut vms, view) = (Vec::new(), stack.managed.view()?);
        for settings in self.vms().filter(|settings| !view.vms.contains_key(&settings.vm)) {
            let (request, vm) = (settings.request(Mode::Create)?, &settings.vm);
            let spec = request
                .preview(&stack.managed)
                .await
                .map(|preview| preview.wanted)
                .with_context(|| format!("service `{}`", settings.service.name))?;
            let used_mib = self.members(vm).filter_map(|it| in_use.memory.get(it)).sum::<u64>().div_ceil(1 << 20);
            ensure!(
                used_mib <= spec.memory_mib,
                "`{}` uses {used_mib} MiB of memory in Docker, and its VM would have {}: raise `mem_limit`",
                Vec::from_iter(self.members(vm).map(String::as_str)).join("` with `"),
                spec.memory_mib
            );
            vms.push((vm, spec));
        }
        stack.managed.renewed().await?;
        check_placement(&*stack.managed.view()?, vms)
    }

    /// Leaves the containers that stay in Docker as they are.
    pub(crate) fn keep_containers(&mut self) {
        self.in_docker.are_kept = true;
    }

    /// Whether a move has just brought all volumes that start as copies. Reading the directories again would prolong its
    /// outage.
    pub(super) fn has_all_copies(&self) -> bool {
        let mut seeded =
            self.project.volumes.values().filter(|it| it.initial_contents.is_some() || it.host_directory.is_some());
        self.arriving.as_ref().is_some_and(|arriving| seeded.all(|volume| arriving.contains(&volume.name)))
    }

    /// Fails if this computer is the only host, and has a port taken that the containers will not give back.
    fn check_ports_beside(&self, stack: &Stack<'_>, held: &[Port]) -> anyhow::Result<()> {
        let (view, here) = (stack.managed.view()?, nix::unistd::gethostname()?);
        if stack.lone.is_none() && !view.hosts.keys().all(|host| here == host.as_str()) {
            return Ok(());
        }
        let as_ports = |it: &Port| {
            Ports::one(
                it.address.filter(|ip| !ip.is_unspecified()),
                it.number,
                1,
                if it.is_udp { Protocol::Udp } else { Protocol::Tcp },
            )
        };
        for settings in self.services.iter().filter(|settings| !view.vms.contains_key(&settings.vm)) {
            for port in settings.fixed_ports().filter(|port| !held.iter().any(|it| as_ports(it).collides_with(port))) {
                let opened = open(&port, settings.service.address.as_ref());
                opened.with_context(|| format!("`{}` cannot publish {port}", settings.service.name))?;
            }
        }
        Ok(())
    }
}
