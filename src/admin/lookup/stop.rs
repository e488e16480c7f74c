//! Stops several VMs at once, as `docker stop` does.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::control::commands::{PATIENCE, Ports};
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::Role;
use lockstep_operations::orders::Managed;

use super::{Access, Scope, Target};

impl Scope {
    /// Stops the VMs that these words name, and returns the result for each VM.
    pub async fn stop(&self, words: &[String], grace: Duration) -> Vec<anyhow::Result<ExitCode>> {
        let (mut targets, mut ports) = (Vec::new(), Vec::new());
        for (_, word) in words.iter().enumerate().filter(|(at, word)| !words[..*at].contains(word)) {
            match self.find(word, Access::Control).await {
                Ok(Target::Ports(addresses)) if words.len() > 1 => ports.extend(addresses),
                found => targets.push((found, !word.contains(':'))),
            }
        }
        targets.extend(by_vm(ports).await.into_iter().map(|addresses| (Ok(Target::Ports(addresses)), false)));
        let stops = targets.into_iter().map(|(it, by_name)| async move { self.stop_one(&it?, by_name, grace).await });
        join_all(stops).await
    }

    async fn stop_one(&self, target: &Target, by_name: bool, grace: Duration) -> anyhow::Result<ExitCode> {
        match target {
            Target::Registered { name, arbiter: arbiter @ ArbiterUri::ZooKeeper(_) } => {
                return lockstep_operations::stop::stop(name, &Managed::open(arbiter).await?, grace).await;
            }
            Target::Run(run) if by_name && self.cluster.is_some() => {
                note!("`{}` is a VM of `lockstep run` on this machine, not of the cluster", run.label());
                run.stop(Some(run.label()), grace).await?;
            }
            Target::Run(run) => run.stop(None, grace).await?,
            Target::Registered { .. } | Target::Ports(_) => {
                Ports { addresses: &target.addresses().await?, vm: target.registered_name() }.stop(None, grace).await?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Groups console ports by their VMs, because `stop ADDR ADDR` may also name both hosts of a pair.
async fn by_vm(addresses: Vec<String>) -> Vec<Vec<String>> {
    let answers = join_all(addresses.iter().map(|address| request::status(address, PATIENCE))).await;
    let (mut groups, mut silent) = (BTreeMap::<_, Vec<String>>::new(), Vec::new());
    let runners =
        Vec::from_iter(answers.iter().flatten().filter(|it| matches!(it.role, Role::Primary | Role::Unprotected)));
    for (address, answer) in addresses.iter().zip(&answers) {
        match answer {
            Ok(status) => {
                let alone_at = status.arbiter.is_none().then_some(address);
                // Arbiters tell only namesakes apart, since the hosts of one pair may spell theirs differently.
                let has_namesake = runners.iter().filter(|it| it.arbiter.is_some() && it.vm == status.vm).count() > 1;
                let arbiter = status.arbiter.as_ref().filter(|_| has_namesake).map(|it| it.location.clone());
                groups.entry((status.vm.clone(), arbiter, alone_at)).or_default().push(address.clone());
            }
            Err(_) => silent.push(address.clone()),
        }
    }
    // A port that does not answer may be a pair's lost host. Otherwise it gets its own error.
    let pair = groups.iter_mut().find(|((.., alone_at), _)| alone_at.is_none());
    pair.into_iter().for_each(|(_, hosts)| hosts.append(&mut silent));
    groups.into_values().chain([silent]).filter(|group| !group.is_empty()).collect()
}
