//! `lockstep cluster status`: says whether the services are up, and which losses the cluster would survive now.

use std::fmt::Write;
use std::process::ExitCode;
use std::sync::Arc;

use lockstep_cluster::state::Vm;
use lockstep_health::headline::{Detail, Headline};
use lockstep_health::{
    Assessment, Finding, MachineState, Observation, Severity, Subject, assess, brief, observe_own_cluster,
};
use lockstep_hypervisor::output::visible;
use lockstep_hypervisor::process::runtime;
use lockstep_spec::protection::Quorum;
use lockstep_transport::roster::{Kind, Roster};
use serde::Serialize;
use serde_json::json;

use crate::cli::tables::Table;
use crate::cli::{FAILED, print};

/// The most commands of advice that the text has.
const MAX_ADVICE: usize = 3;

/// The word that JSON has for a value, or a dash.
fn word(value: impl Serialize) -> String {
    json!(value).as_str().unwrap_or("-").into()
}

/// What the command prints.
struct Report {
    roster: Arc<Roster>,
    seen: Observation,
    health: Assessment,
}

impl Report {
    fn operators(&self) -> Vec<&str> {
        let operators = self.roster.members.iter().filter(|(_, member)| member.kind == Kind::Operator);
        operators.map(|(name, _)| name.as_str()).collect()
    }

    /// What does not work now.
    fn outages(&self) -> impl Iterator<Item = &Finding> {
        self.health.findings.iter().filter(|finding| finding.severity() == Severity::Outage)
    }

    /// The commands that give VMs the logs that they would get if they were new. Only a boot begins a log.
    fn advice(&self) -> Vec<String> {
        let has_agent = |name: &str| self.seen.view.hosts.get(name).is_some_and(|host| host.record.is_some());
        let hosts = self.roster.machines().filter(|(name, member, _)| has_agent(name) && !member.is_leaving).count();
        let advise = |(name, vm): (&String, &Vm)| {
            let spec = &vm.spec.as_ref().filter(|_| vm.runner().is_some())?.is;
            let next = spec.at_next_boot();
            let quorum = Quorum::default_for(hosts, next.method, next.disk_spec())?;
            let has_fewer = spec.log.is_none_or(|log| log.quorum.nodes() < quorum.nodes());
            (has_fewer && next.guest.is_some()).then(|| format!("lockstep update {name} --log-quorum {quorum}"))
        };
        self.seen.view.vms.iter().filter_map(advise).collect()
    }

    fn table(&self) -> Table<6> {
        let mut table = Table::new(["NAME", "ADDRESS", "ROLE", "STATE", "ARBITER", "IF IT IS LOST NOW"]);
        for (name, member, address) in self.roster.machines() {
            let machine = &self.health.machines[name];
            let loss = match &machine.if_lost[..] {
                _ if self.seen.error.is_some() || machine.state == MachineState::Down => "-".into(),
                [] => "survived".into(),
                harm => brief::harms(harm),
            };
            let (role, state, arbiter) = (word(member.kind), word(machine.state), word(machine.arbiter));
            table.row([name.clone(), address.to_string(), role, state, arbiter, loss]);
        }
        table
    }

    fn text(&self) -> String {
        let Headline { text: services, cause, step, details, .. } = self.health.headline(&self.seen);
        let mut text = format!("{}\n", visible(&services));
        text.extend(cause.map(|cause| format!("Cause: {}\n", visible(&cause))));
        text.extend(step.map(|step| format!("To do: {}\n", visible(&step))));
        let _ = write!(text, "\n{}", self.table());
        text += match self.health.survives {
            0 if self.seen.error.is_some() => "Without a majority of the arbiters, no VM fails over.\n",
            0 if self.roster.machines().count() < 3 => {
                "The cluster does not survive every loss of a host. That takes three hosts, or two and a witness.\n"
            }
            0 => "The cluster does not survive every loss of a host now.\n",
            1 => "The cluster survives the loss of any one host.\n",
            _ => "The cluster survives the loss of any two hosts.\n",
        };
        for Detail { severity, text: line } in details {
            let _ = writeln!(text, "{}{}", if severity == Severity::Outage { "now: " } else { "" }, visible(&line));
        }
        if !self.operators().is_empty() {
            let _ = writeln!(text, "operators: {}", self.operators().join(", "));
        }
        let running = self.seen.view.vms.iter().filter(|(_, vm)| vm.runner().is_some()).map(|(name, _)| name.as_str());
        let without_log: Vec<&str> = running.filter(|vm| !self.seen.catalogue.logs.contains_key(*vm)).collect();
        if !without_log.is_empty() {
            let names = brief::names(&without_log);
            let _ = writeln!(text, "A power failure of all hosts ends the VMs without a log: {names}.");
        }
        let advice = self.advice();
        if !advice.is_empty() {
            text += "With these hosts, VMs can have a log that survives more. This boots them again:\n";
            text.extend(advice.iter().take(MAX_ADVICE).map(|command| format!("  {command}\n")));
            if advice.len() > MAX_ADVICE {
                let _ = writeln!(text, "  and {} more (--json has them all)", advice.len() - MAX_ADVICE);
            }
        }
        text
    }

    fn json(&self) -> serde_json::Value {
        let machines = self.roster.machines().map(|(name, member, address)| {
            let machine = &self.health.machines[name];
            let faults = self.health.about(Subject::Machine(name.clone())).map(|finding| finding.problem.to_string());
            json!({
                "name": name,
                "address": address,
                "role": member.kind,
                "state": machine.state,
                "arbiter": machine.arbiter,
                "disks": machine.disks,
                "faults": faults.collect::<Vec<_>>(),
                "if_lost": machine.if_lost,
            })
        });
        json!({
            "headline": self.health.headline(&self.seen),
            "machines": machines.collect::<Vec<_>>(),
            "operators": self.operators(),
            "trouble": self.outages().map(ToString::to_string).collect::<Vec<_>>(),
            "findings": self.health.findings,
            "advice": self.advice(),
            "survives": self.health.survives,
        })
    }
}

/// Runs `lockstep cluster status`.
pub fn run(json: bool, check: bool) -> anyhow::Result<ExitCode> {
    let seen = runtime()?.block_on(observe_own_cluster())?;
    let report = Report { roster: seen.roster.clone().unwrap_or_default(), health: assess(&seen), seen };
    print(&if json { format!("{}\n", report.json()) } else { report.text() })?;
    let fails = report.seen.error.is_some() || (check && report.health.has_trouble());
    Ok(if fails { ExitCode::from(FAILED) } else { ExitCode::SUCCESS })
}
