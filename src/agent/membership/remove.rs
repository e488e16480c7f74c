//! Moves everything away from a host, and takes it out of the roster.
//!
//! Each step follows from the state of the cluster, so the command can be interrupted and repeated.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::records::placement::{Placement, Wish};
use lockstep_cluster::scheduling::filter::{Fitting, Wanted};
use lockstep_cluster::scheduling::times::Times;
use lockstep_cluster::state::writer::{Placing, Writer};
use lockstep_cluster::state::{Condition, View, Vm};
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::runtime;
use lockstep_operations::volumes::COPIES;
use lockstep_store::chain::config::NodeId;
use lockstep_store::machine_log::repair::lost_nodes;
use lockstep_store::wire::DiskHealth;
use lockstep_transport::roster::{Kind, Member};
use tokio::time::{Instant, sleep};

use super::copies;
use super::local::{self, Membership};
use super::port::{self, Answer};
use super::record::{Arbiters, Record};
use super::survey::Survey;

/// Time between two polls at the cluster.
const PAUSE: Duration = Duration::from_millis(250);
/// How long the arbiters may be silent while their group changes, and how long the logs are waited for at the end.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How often the agents are asked to move a VM.
const ATTEMPTS: u32 = 3;

/// Removes the member with this name, or `cancel`s its removal. Prints the result.
pub fn run(name: &str, cancel: bool) -> anyhow::Result<()> {
    let me = Membership::required()?;
    let arbiters = Arbiters::open()?;
    runtime()?.block_on(async {
        let survey = Survey::take(&arbiters, &me.id).await?;
        if let Some(error) = survey.error {
            return Err(error.context(
                "a removal needs a majority of the arbiters. Start their hosts; if those are lost for good, run \
                 `lockstep cluster recover` on a host that is left",
            ));
        }
        let Some(member) = survey.roster.members.get(name).cloned() else {
            let was_removed = survey.roster.removed.values().any(|removed| removed == name);
            ensure!(was_removed && !cancel, "the cluster has no member {name} (lockstep cluster status)");
            return Ok(print(&format!("{name} was removed already\n"))?);
        };
        let mut removal = Removal { arbiters, me, name, member, copies: BTreeMap::new(), attempts: BTreeMap::new() };
        if cancel {
            ensure!(removal.member.is_leaving, "{name} is not being removed");
            removal.mark(false).await?;
            return Ok(print(&format!("{name} stays in the cluster\n"))?);
        }
        if removal.member.kind != Kind::Operator {
            removal.check(&survey).with_context(|| format!("{name} is not removed"))?;
            if survey.roster.machines().count() > 1 {
                removal.mark(true).await?;
                if let Err(error) = removal.drain().await {
                    let stays =
                        if removal.mark(false).await.is_ok() { "stays in the cluster" } else { "is not removed" };
                    return Err(error.context(format!("{name} {stays}")));
                }
            }
        }
        lockstep_docker::links::orders::forget_host(&removal.arbiters.sessions, &survey.view, name).await?;
        removal.revoke(&survey).await?;
        print(&format!("{name} is removed, and its keys no longer work\n"))?;
        match (removal.member.id == removal.me.id, removal.member.kind) {
            (true, Kind::Operator) => local::forget_cluster(),
            (false, Kind::Host) => removal.wait_for_logs().await,
            _ => Ok(()),
        }
    })
}

struct Removal<'a> {
    arbiters: Arbiters,
    me: Membership,
    name: &'a str,
    member: Member,
    /// The volumes that are being moved, and how many copies each shall have.
    copies: BTreeMap<String, usize>,
    /// How often each VM was asked to move.
    attempts: BTreeMap<String, u32>,
}

impl Removal<'_> {
    /// Refuses a removal that would lose something.
    fn check(&self, survey: &Survey) -> anyhow::Result<()> {
        let name = self.name;
        for (vm_name, vm) in &survey.view.vms {
            self.wish(&survey.view, vm_name, vm)?;
        }
        let (node, usable) = (survey.node_of(&self.member), self.usable_nodes(survey));
        for (volume, record) in &survey.catalogue.volumes {
            let Some(node) = node.filter(|node| copies::complete(record).any(|copy| copy == *node)) else { continue };
            ensure!(
                copies::complete(record).any(|copy| survey.nodes.contains_key(&copy)),
                "no host that answers has the newest data of the volume {volume}: start one that has (lockstep cluster \
                 status). If their disks are lost, {}",
                record.last_resort(volume, true)
            );
            let can_be_copied = survey.nodes.contains_key(&node) && !usable.is_empty();
            ensure!(
                can_be_copied || copies::complete(record).any(|copy| usable.contains(&copy)),
                "no other host that answers has the volume {volume}, or can get it. Start or add the hosts for that, \
                 or give its data up: lockstep volume delete {volume}"
            );
        }
        let log_node = node.map(|node| survey.catalogue.nodes[&node].log_node);
        for (vm, log) in &survey.catalogue.logs {
            let keeps_it =
                log.configuration.members().any(|member| log_node.is_some_and(|it| member.node.shares_disk(it)));
            ensure!(
                !keeps_it || survey.has_quorums_without(log, node),
                "too few hosts could save the state of {vm}. Start or add hosts, or stop that VM and give its log up: \
                 lockstep history {vm} --delete"
            );
        }
        let mut others = survey.roster.machines().filter(|(other, ..)| *other != name).peekable();
        if others.peek().is_none() {
            let vm = survey.view.vms.keys().next();
            return vm
                .map_or(Ok(()), |vm| bail!("it is the last host, and has the records of {vm}: lockstep forget {vm}"));
        }
        ensure!(
            others.any(|(other, ..)| survey.daemons.contains(other)),
            "no other host answers that could run the arbiter: start one, or remove those first"
        );
        Ok(())
    }

    /// The other storage nodes that take writes, those with the fewest volumes first.
    fn usable_nodes(&self, survey: &Survey) -> Vec<NodeId> {
        let own = survey.node_of(&self.member);
        let usable = survey.nodes.iter().filter(|(node, disk)| **disk == DiskHealth::Ok && Some(**node) != own);
        let mut usable: Vec<NodeId> = usable.map(|(node, _)| *node).collect();
        let volumes = || survey.catalogue.volumes.values();
        usable.sort_by_key(|node| volumes().filter(|volume| volume.nodes.contains(node)).count());
        usable
    }

    /// Where a VM should go. `None`: it can do without the host as it is.
    fn wish(&self, view: &View, name: &str, vm: &Vm) -> anyhow::Result<Option<Wish>> {
        let Some(runner) = vm.runner().filter(|_| vm.replicas.iter().any(|replica| replica.host == self.name)) else {
            return Ok(None);
        };
        let runs_there = runner.host == self.name;
        let Some(spec) = vm.spec.as_ref().map(|spec| &spec.is).filter(|spec| spec.standbys > 0) else {
            ensure!(
                !runs_there,
                "{name} runs there, and cannot be moved: stop it, or `lockstep protect {name} --backups 1`"
            );
            return Ok(None);
        };
        let mut others = view.clone();
        others.hosts.remove(self.name);
        let times = Times::default();
        let beside = |other| Fitting { view: &others, times: &times }.choose(&Wanted { vm: name, spec, other }, None);
        let primary = match vm.standbys().find(|replica| replica.host != self.name) {
            _ if !runs_there => runner.host.clone(),
            Some(standby) => standby.host.clone(),
            None => {
                beside(None).map_err(|why| anyhow::anyhow!("no other host can run {name} ({why}): stop it first"))?
            }
        };
        let standby = beside(Some(&primary)).ok();
        Ok((runs_there || standby.is_some()).then(|| Wish { primary: primary.clone(), standby }))
    }

    /// Says in the roster whether the host leaves. Its agent takes no VMs then, and its arbiter is replaced.
    async fn mark(&self, is_leaving: bool) -> anyhow::Result<()> {
        let mark = |record: &mut Record| {
            let members = &mut record.roster.members;
            let other = members.iter().find(|(_, other)| other.is_leaving && other.id != self.member.id);
            if let Some((other, _)) = other.filter(|_| is_leaving) {
                bail!("{other} is being removed: first finish that (lockstep cluster remove {other}), or --cancel it");
            }
            members.get_mut(self.name).context("it was removed meanwhile")?.is_leaving = is_leaving;
            Ok(())
        };
        self.arbiters.change(mark).await
    }

    /// Waits until the host has nothing that the cluster needs.
    async fn drain(&mut self) -> anyhow::Result<()> {
        let (mut told, mut answered) = (Vec::new(), Instant::now());
        loop {
            let mut survey = Survey::take(&self.arbiters, &self.me.id).await?;
            match survey.error.take() {
                Some(error) if answered.elapsed() > TIMEOUT => return Err(error),
                Some(_) => {}
                None => {
                    answered = Instant::now();
                    let member = survey.roster.members.get(self.name).filter(|member| member.is_leaving);
                    let member = member.context("another command has finished or cancelled the removal")?;
                    let mut left = self.move_vms(&survey).await?;
                    left.extend(self.move_volumes(&survey).await);
                    left.extend(member.seat.map(|_| "the arbiter".to_owned()));
                    if left.is_empty() {
                        return self.check(&survey);
                    }
                    for what in left {
                        if !told.contains(&what) {
                            note!("moving {what} away from {}", self.name);
                            told.push(what);
                        }
                    }
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Asks the agents to move the host's VMs. Returns those that are not settled yet.
    async fn move_vms(&mut self, survey: &Survey) -> anyhow::Result<Vec<String>> {
        let agent = survey.view.hosts.get(self.name).and_then(|host| host.record.as_ref());
        // Until then, the agents could choose the host again.
        let is_closed = agent.is_none_or(|agent| agent.capacity_mib == 0);
        let mut left = Vec::from_iter((!is_closed).then(|| "new VMs".to_owned()));
        for (name, vm) in &survey.view.vms {
            let wish = self.wish(&survey.view, name, vm)?;
            let Some((spec, placement)) = vm.spec.as_ref().zip(vm.placement.as_ref()) else { continue };
            let is_there = vm.replicas.iter().any(|replica| replica.host == self.name);
            let is_busy = vm.condition() == Condition::Joining || placement.is.wish.is_some();
            let is_moving = is_busy && (is_there || self.attempts.contains_key(name));
            // It may be taking over there, or booting.
            let is_undecided = is_there && vm.runner().is_none();
            if wish.is_some() || is_moving || is_undecided {
                left.push(format!("VM {name}"));
            }
            if wish.is_none() || !is_closed || is_busy || vm.condition() != Condition::Protected {
                continue;
            }
            let attempts = self.attempts.entry(name.clone()).or_default();
            ensure!(*attempts < ATTEMPTS, "{name}: {}", placement.is.note.as_deref().unwrap_or("it does not move"));
            let wanted = Placement { wish, note: None, ..placement.is.clone() };
            let (instead_of, spec_version) = (Some(placement.version), spec.version);
            let placing = Placing { vm: name, instead_of, spec_version, placement: &wanted, added: BTreeMap::new() };
            // The next poll shows whether it was written.
            if let Ok(written) = Writer::new(self.arbiters.sessions.clone()).place(&placing).await {
                *attempts += u32::from(written == lockstep_cluster::state::writer::Written::Done);
            }
        }
        Ok(left)
    }

    /// Takes the next step for each of the host's volumes. Returns those that are not moved yet.
    async fn move_volumes(&mut self, survey: &Survey) -> Vec<String> {
        let Some(node) = survey.node_of(&self.member) else { return Vec::new() };
        for (name, volume) in survey.catalogue.volumes.iter().filter(|(_, volume)| volume.nodes.contains(&node)) {
            // An interrupted removal may have added the new node already.
            let is_extra = self.member.is_leaving && volume.nodes.len() > COPIES;
            self.copies.entry(name.clone()).or_insert(volume.nodes.len() - usize::from(is_extra));
        }
        let (wanted, usable, is_alive) =
            (self.copies.clone(), self.usable_nodes(survey), survey.nodes.contains_key(&node));
        let step = async {
            let known = self.arbiters.catalogue().await?;
            let step = known.change(move |new| {
                let mut left = Vec::new();
                for (name, volume) in &mut new.catalogue.volumes {
                    if wanted
                        .get(name)
                        .is_some_and(|wanted| !copies::move_away(volume, node, is_alive, &usable, *wanted))
                    {
                        left.push(name.clone());
                    }
                }
                Ok(left)
            });
            anyhow::Ok(step.await?)
        };
        let left = step.await.unwrap_or_else(|_| self.copies.keys().cloned().collect());
        left.into_iter().map(|name| format!("volume {name}")).collect()
    }

    /// Takes the member out of the roster.
    async fn revoke(&self, survey: &Survey) -> anyhow::Result<()> {
        let revoke = |record: &mut Record| {
            if let Some((_, member)) = record.roster.with_id(&self.member.id) {
                let is_last = record.roster.machines().count() == 1;
                ensure!(member.seat.is_none() || is_last, "{} has got an arbiter meanwhile: try again", self.name);
                record.roster.remove(self.name);
                record.tokens.clear();
            }
            Ok(())
        };
        let Err(error) = self.arbiters.change(revoke).await else { return Ok(()) };
        // A member that removes itself may be cut off before it gets the answer.
        let answers = port::ask_all(&survey.roster, &self.me.id).await;
        let is_refused = answers.values().any(|answer| matches!(answer, Answer::Removed));
        let has_heard =
            lockstep_transport::roster::known().is_some_and(|now| now.removed.contains_key(&self.member.id));
        let has_left = !local::keys_path().exists();
        if has_heard || (self.member.id == self.me.id && (is_refused || has_left)) { Ok(()) } else { Err(error) }
    }

    /// Waits until the logs that the host kept have other nodes, if there are any.
    async fn wait_for_logs(&self) -> anyhow::Result<()> {
        copies::unlist_removed(&self.arbiters).await?;
        let (known, began) = (self.arbiters.catalogue().await?, Instant::now());
        loop {
            let newest = known.newest();
            let catalogue = &newest.catalogue;
            let short = catalogue.logs.iter().filter(|(_, log)| !lost_nodes(catalogue, &log.configuration).is_empty());
            let (coming, lacking): (Vec<_>, Vec<_>) =
                short.partition(|(_, log)| log.configuration.replicas.members().len() <= catalogue.nodes.len());
            if coming.is_empty() || began.elapsed() > TIMEOUT {
                coming.iter().for_each(|(vm, _)| note!("the log of {vm} is still being copied to another host"));
                lacking.iter().for_each(|(vm, _)| note!("the log of {vm} lacks a copy until another host joins"));
                return Ok(());
            }
            sleep(PAUSE).await;
            known.renew().await?;
        }
    }
}
