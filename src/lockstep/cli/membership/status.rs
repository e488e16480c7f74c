//! `lockstep cluster status`: lists the members, and says which losses the cluster would survive now.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::bail;
use lockstep_cluster::view::{Condition, View, Vm};
use lockstep_ensemble::peer::message::Group;
use lockstep_replication::ReleaseOn;
use lockstep_store::catalogue::{Catalogue, LogRecord};
use lockstep_store::chain::config::NodeId;
use lockstep_store::wire::DiskHealth;
use lockstep_transport::roster::{self, Kind, Member, Roster};
use serde_json::json;

use super::local::{MEMBER_PORT, Membership, PEER_PORT, STORE_PORT, now_s};
use super::port::{self, Answer, News};
use super::record::Arbiters;
use super::survival::{Dependencies, Quorum, Replicas};
use super::{copies, seats};
use crate::cli::shared::cluster::look_through;
use crate::cli::shared::protection::{self, default_quorum};
use crate::cli::shared::table::Table;
use crate::cli::{FAILED, print};
use crate::process::runtime;

/// A larger difference between two clocks is reported, in seconds.
const CLOCK_DIFFERENCE_S: u64 = 10;

/// What the machines and the arbiters say.
pub struct Survey {
    /// The members.
    pub roster: Arc<Roster>,
    /// The machines whose daemons answer, and by how many seconds their clocks differ from this computer's.
    pub daemons: BTreeMap<String, u64>,
    /// The arbiters that answer.
    groups: BTreeMap<String, Group>,
    /// Why the rest is empty.
    pub error: Option<anyhow::Error>,
    /// The agents and the VMs.
    pub view: View,
    /// The volumes and the logs.
    pub catalogue: Catalogue,
    /// The storage nodes that answer, and the condition of each one's disk.
    pub nodes: BTreeMap<NodeId, DiskHealth>,
}

impl Survey {
    /// Asks all of them, as the member with this ID.
    pub async fn take(arbiters: &Arbiters, id: &str) -> anyhow::Result<Survey> {
        let records = async {
            arbiters.read_patiently().await?;
            let catalogue = arbiters.catalogue().await?.newest().catalogue.clone();
            anyhow::Ok((look_through(&arbiters.sessions).await?, catalogue))
        };
        let ((view, catalogue), error) = match records.await {
            Ok(records) => (records, None),
            Err(error) => (Default::default(), Some(error)),
        };
        let roster = roster::known().unwrap_or_default();
        let began_s = now_s();
        let (answers, groups, nodes) =
            tokio::join!(port::ask_all(&roster, id), seats::groups(&roster), copies::answering(&catalogue));
        match port::news(&roster, &answers) {
            News::Removed => bail!("this computer's keys were removed from the cluster: join or log in again"),
            News::Roster(newer) => roster::adopt(newer),
            News::None | News::Dispute(_) => {}
        }
        let difference = |answer| match answer {
            Answer::Greeting(greeting) => {
                greeting.time_s.abs_diff(greeting.time_s.clamp(began_s, now_s().max(began_s)))
            }
            Answer::Removed => 0,
        };
        let daemons = answers.into_iter().map(|(name, answer)| (name, difference(answer))).collect();
        Ok(Survey { roster, daemons, groups, error, view, catalogue, nodes })
    }

    /// The storage node of a member.
    pub fn node_of(&self, member: &Member) -> Option<NodeId> {
        copies::node_at(&self.catalogue, member.address?)
    }

    /// Whether a host's agent runs.
    pub fn has_agent(&self, name: &str) -> bool {
        self.view.hosts.get(name).is_some_and(|host| host.record.is_some())
    }

    /// The hosts of those of these nodes that answer.
    fn hosts_of(&self, is_wanted: impl Fn(NodeId) -> bool) -> Vec<String> {
        let has = |member| self.node_of(member).is_some_and(|node| self.nodes.contains_key(&node) && is_wanted(node));
        self.roster.members.iter().filter(|(_, member)| has(member)).map(|(name, _)| name.clone()).collect()
    }

    /// The quorums that a log needs.
    pub fn quorums(&self, log: &LogRecord) -> Vec<Quorum> {
        let sets = [&log.configuration.replicas].into_iter().chain(&log.configuration.next);
        sets.map(|set| {
            let keeps = |node| set.members().iter().any(|member| member.node == self.catalogue.nodes[&node].log_node);
            Quorum {
                machines: self.hosts_of(|node| keeps(node) && self.nodes[&node] == DiskHealth::Ok),
                needed: set.write_quorum(),
            }
        })
        .collect()
    }

    /// The newest group that an arbiter knows.
    fn group(&self) -> Option<&Group> {
        self.groups.values().max_by_key(|group| (group.term, group.applied))
    }

    fn votes(&self, member: &Member) -> bool {
        let voters = self.group().map_or(&[][..], |group| &group.voters);
        member.seat.is_some_and(|seat| voters.iter().any(|voter| voter.id == seat.number))
    }

    /// Whether any process of a machine is heard from.
    fn lives(&self, name: &str, member: &Member) -> bool {
        self.daemons.contains_key(name)
            || self.groups.contains_key(name)
            || self.view.hosts.contains_key(name)
            || self.node_of(member).is_some_and(|node| self.nodes.contains_key(&node))
    }

    fn dependencies(&self) -> Dependencies {
        let machines = |is_wanted: &dyn Fn(&str, &Member) -> bool| -> Vec<String> {
            let wanted = self.roster.machines().filter(|(name, member, _)| is_wanted(name, member));
            wanted.map(|(name, ..)| name.clone()).collect()
        };
        let replicas = |(name, vm): (&String, &Vm)| {
            let runner = vm.runner()?;
            let backup = runner.peer.clone().filter(|_| vm.condition() == Condition::Protected);
            let log = vm.spec.as_ref().and_then(|spec| spec.is.log.as_ref());
            let is_restorable = log.is_some_and(|log| log.release_on != ReleaseOn::Backup);
            let hosts = [runner.host.clone()].into_iter().chain(backup).collect();
            Some(Replicas { vm: name.clone(), hosts, is_restorable })
        };
        let logs = self.catalogue.logs.iter().filter(|(_, log)| !log.has_ended);
        let holders = |volume| self.hosts_of(|node| copies::complete(volume).any(|complete| complete == node));
        Dependencies {
            machines: machines(&|name, member| self.lives(name, member)),
            agents: machines(&|name, member| self.has_agent(name) && !member.is_leaving),
            arbiters: Quorum {
                machines: machines(&|name, member| self.groups.contains_key(name) && self.votes(member)),
                needed: self.group().map_or(0, |group| group.voters.len()) / 2 + 1,
            },
            vms: self.view.vms.iter().filter_map(replicas).collect(),
            volumes: self.catalogue.volumes.iter().map(|(name, volume)| (name.clone(), holders(volume))).collect(),
            logs: logs.flat_map(|(vm, log)| self.quorums(log).into_iter().map(|nodes| (vm.clone(), nodes))).collect(),
        }
    }

    /// What a machine lacks or should be told, for people.
    fn faults(&self, name: &str, member: &Member) -> Vec<String> {
        if !self.lives(name, member) {
            return vec![format!("it does not answer. If it is gone for good: lockstep cluster remove {name}")];
        }
        let is_host = member.kind == Kind::Host && self.error.is_none();
        let disk = self.node_of(member).and_then(|node| self.nodes.get(&node).copied());
        let difference_s = self.daemons.get(name).copied();
        let silent = |what, port| format!("its {what} does not answer at TCP port {port}");
        let faults = [
            (difference_s.is_none(), silent("daemon (lockstep cluster start)", MEMBER_PORT)),
            (member.seat.is_some() && !self.groups.contains_key(name), silent("arbiter", PEER_PORT)),
            (is_host && disk.is_none(), silent("storage node", STORE_PORT)),
            (is_host && !self.has_agent(name), "its agent does not run".into()),
            (
                disk.is_some_and(|disk| disk != DiskHealth::Ok),
                format!("its disk is {}", disk.unwrap_or(DiskHealth::Ok)),
            ),
            (
                difference_s > Some(CLOCK_DIFFERENCE_S),
                format!("its clock differs from this computer's by {} s", difference_s.unwrap_or(0)),
            ),
            (member.is_leaving, format!("it is being removed: `lockstep cluster remove {name}` goes on, or --cancel")),
        ];
        faults.into_iter().filter_map(|(is_so, text)| is_so.then_some(text)).collect()
    }

    fn state(&self, name: &str, member: &Member) -> &'static str {
        match (self.lives(name, member), member.is_leaving) {
            (false, _) => "down",
            (true, true) => "leaving",
            (true, false) if self.faults(name, member).is_empty() => "up",
            (true, false) => "impaired",
        }
    }

    fn arbiter(&self, member: &Member) -> Option<&'static str> {
        let leads = self.group().and_then(|group| group.leader).map(|leader| leader.id) == Some(member.seat?.number);
        Some(match (self.votes(member), leads && self.error.is_none()) {
            (true, true) => "leader",
            (true, false) => "voter",
            (false, _) => "changing",
        })
    }

    fn operators(&self) -> Vec<&str> {
        let operators = self.roster.members.iter().filter(|(_, member)| member.kind == Kind::Operator);
        operators.map(|(name, _)| name.as_str()).collect()
    }

    /// What does not work now.
    fn trouble(&self, dependencies: &Dependencies) -> Vec<String> {
        if let Some(error) = &self.error {
            return vec![format!("{error:#}")];
        }
        let is_due = |vm: &Vm| vm.placement.as_ref().is_some_and(|placement| placement.is.ended.is_none());
        let down = self.view.vms.iter().filter(|(_, vm)| vm.runner().is_none() && is_due(vm));
        down.map(|(name, _)| format!("VM {name} does not run (lockstep vms)")).chain(dependencies.harm(&[])).collect()
    }

    /// The commands that give VMs the logs that they would get if they were new. Only a boot begins a log.
    fn advice(&self, dependencies: &Dependencies) -> Vec<String> {
        let advise = |(name, vm): (&String, &Vm)| {
            let spec = &vm.spec.as_ref().filter(|_| vm.runner().is_some())?.is;
            let next = spec.at_next_boot();
            let quorum = default_quorum(dependencies.agents.len(), next.method, next.disk.as_deref())?;
            let nodes = |quorum: &str| quorum.parse().ok().map(|quorum: protection::Quorum| quorum.nodes);
            let has_fewer = spec.log.as_ref().and_then(|log| nodes(&log.quorum)) < nodes(quorum);
            (has_fewer && next.guest.is_some()).then(|| format!("lockstep update {name} --log-quorum {quorum}"))
        };
        self.view.vms.iter().filter_map(advise).collect()
    }

    fn tolerance(&self, dependencies: &Dependencies) -> usize {
        if self.error.is_some() { 0 } else { dependencies.tolerance() }
    }

    fn text(&self) -> String {
        let dependencies = self.dependencies();
        let mut table = Table::new(["NAME", "ADDRESS", "ROLE", "STATE", "ARBITER", "IF IT IS LOST NOW"]);
        let mut below = String::new();
        for (name, member, address) in self.roster.machines() {
            let loss = match dependencies.harm(&[name]) {
                _ if self.error.is_some() || !self.lives(name, member) => "-".into(),
                harm if harm.is_empty() => "survived".into(),
                harm => harm.join("; "),
            };
            let role = if member.kind == Kind::Host { "host" } else { "witness" };
            let (state, arbiter) = (self.state(name, member), self.arbiter(member).unwrap_or("-"));
            table.row([name.clone(), address.to_string(), role.into(), state.into(), arbiter.into(), loss]);
            below.extend(self.faults(name, member).iter().map(|fault| format!("{name}: {fault}\n")));
        }
        if !self.operators().is_empty() {
            let _ = writeln!(below, "operators: {}", self.operators().join(", "));
        }
        below.extend(self.trouble(&dependencies).iter().map(|trouble| format!("now: {trouble}\n")));
        below += match self.tolerance(&dependencies) {
            0 if self.error.is_some() => "Without a majority of the arbiters, no VM fails over: start their hosts.\n",
            0 if self.roster.machines().count() < 3 => {
                "The cluster does not survive every loss of a host. That takes three hosts, or two and a witness.\n"
            }
            0 => "The cluster does not survive every loss of a host now.\n",
            1 => "The cluster survives the loss of any one host.\n",
            _ => "The cluster survives the loss of any two hosts.\n",
        };
        let without_log = dependencies.vms.iter().filter(|vm| !self.catalogue.logs.contains_key(&vm.vm));
        let without_log: Vec<&str> = without_log.map(|vm| vm.vm.as_str()).collect();
        if !without_log.is_empty() {
            let _ =
                writeln!(below, "A power failure of all hosts ends the VMs without a log: {}.", without_log.join(", "));
        }
        let advice = self.advice(&dependencies);
        if !advice.is_empty() {
            below += "With these hosts, VMs can have a log that survives more. This boots them again:\n";
            below.extend(advice.iter().map(|command| format!("  {command}\n")));
        }
        format!("{table}{below}")
    }

    fn json(&self) -> serde_json::Value {
        let dependencies = self.dependencies();
        let machines = self.roster.machines().map(|(name, member, address)| {
            json!({
                "name": name,
                "address": address,
                "role": member.kind,
                "state": self.state(name, member),
                "arbiter": self.arbiter(member),
                "faults": self.faults(name, member),
                "if_lost": dependencies.harm(&[name]),
            })
        });
        json!({
            "machines": machines.collect::<Vec<_>>(),
            "operators": self.operators(),
            "trouble": self.trouble(&dependencies),
            "advice": self.advice(&dependencies),
            "survives": self.tolerance(&dependencies),
        })
    }
}

/// Runs `lockstep cluster status`.
pub fn run(json: bool) -> anyhow::Result<ExitCode> {
    let me = Membership::required()?;
    let survey = runtime()?.block_on(Survey::take(&Arbiters::open()?, &me.id))?;
    print(&if json { format!("{}\n", survey.json()) } else { survey.text() })?;
    Ok(if survey.error.is_some() { ExitCode::from(FAILED) } else { ExitCode::SUCCESS })
}
