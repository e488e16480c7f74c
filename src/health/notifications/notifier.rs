//! The notifier's process, which a machine's daemon starts with the settings on its standard input.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use lockstep_agent::membership::{DATA, Membership, OwnCluster};
use lockstep_cluster::local_system::background_io::Background;
use lockstep_cluster::records::notifications::Settings;
use lockstep_hypervisor::output::{messages, print};
use lockstep_hypervisor::process::runtime;
use lockstep_transport::roster;
use tokio::time::sleep;

use super::delivery;
use super::item::{Event, Item};
use super::ledger::{Check, Ledger, Undelivered};
use super::message::Message;
use super::round::{Environment, Notifier, Unavailable};
use super::shared::Shared;
use crate::{Finding, Problem, Subject, assess, observe};

/// The file in [`DATA`] with the machine's own ledger, so that the majority's return is reported after a reboot too.
const OWN_LEDGER: &str = "notified.json";

fn now_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

fn read_settings() -> anyhow::Result<Settings> {
    serde_json::from_reader(std::io::stdin()).context("only a host's daemon runs this command")
}

fn message<'a>(me: &'a Membership, items: &'a [Item]) -> Message<'a> {
    Message { cluster: &me.roster.cluster, sender: &me.name, now_ms: now_ms(), items }
}

/// Sends a test and a ping, and prints the result for the daemon.
pub fn test() -> anyhow::Result<()> {
    let (settings, me) = (read_settings()?, Membership::required()?);
    let text = format!("This is a test from {}. Failovers, problems and their ends will arrive here", me.name);
    let result = runtime()?.block_on(async {
        let is_program =
            delivery::deliver(&settings, &message(&me, &[Item::notice(Event::Test, now_ms(), text)])).await?;
        delivery::ping(&settings).await.map(|()| is_program)
    });
    print(&serde_json::to_string(&result.map_err(|error| format!("{error:#}")))?)?;
    Ok(())
}

/// Runs until a signal ends the process.
pub fn run() -> anyhow::Result<()> {
    messages::write_in_background();
    let (settings, me) = (read_settings()?, Membership::required()?);
    let interval_ms = settings.interval().as_millis() as u64;
    let machine = Machine { settings, me, shared: Shared(OwnCluster::open()?.sessions) };
    let file = || Path::new(DATA).join(OWN_LEDGER);
    let mut saved: Ledger = serde_json::from_slice(&std::fs::read(file()).unwrap_or_default()).unwrap_or_default();
    let (mut notifier, mut saving) = (Notifier::with(saved.clone()), Background::default());
    runtime()?.block_on(async {
        // It takes its place in the queue at once.
        let _ = machine.is_sender().await;
        loop {
            // All machines have their rounds at the same times, so a change of the sender does not hasten the checks.
            sleep(Duration::from_millis(interval_ms - now_ms() % interval_ms)).await;
            notifier.round(&machine).await;
            if saved != notifier.own {
                let own = notifier.own.clone();
                let write = move || roster::write_durably(&file(), &serde_json::to_vec(&own)?, 0o600).map(|()| own);
                if let Some(Ok(written)) = saving.run(write) {
                    saved = written;
                }
            }
        }
    })
}

struct Machine {
    settings: Settings,
    me: Membership,
    shared: Shared,
}

fn unavailable(error: anyhow::Error) -> Unavailable {
    tracing::info!("the notifier cannot use the arbiters: {error:#}");
    Unavailable
}

impl Environment for Machine {
    fn now_ms(&self) -> u64 {
        now_ms()
    }

    async fn is_sender(&self) -> Result<bool, Unavailable> {
        // This may be a clone, whose original is in the queue with the same ID.
        if self.me.lacks_address() {
            return self.shared.notifiers().await.map(|_| false).map_err(unavailable);
        }
        self.shared.is_first(&self.me.id).await.map_err(unavailable)
    }

    async fn resign(&self) {
        if self.shared.leave(&self.me.id).await.map_err(unavailable).is_ok() {
            let _ = self.is_sender().await;
        }
    }

    async fn load(&self) -> Result<(u64, Ledger), Unavailable> {
        self.shared.load(self.shared.ledger_path()).await.map_err(unavailable)
    }

    async fn replace(&self, version: u64, ledger: &Ledger) -> Result<bool, Unavailable> {
        self.shared.replace(self.shared.ledger_path(), version, ledger).await.map_err(unavailable)
    }

    async fn check(&self) -> Result<Check, Box<Item>> {
        let (view, histories) = match self.shared.read_cluster().await {
            Ok((view, histories)) => (Ok(Arc::new(view)), histories),
            Err(error) => (Err(format!("{error:#}")), Default::default()),
        };
        let (health, at_ms) = (assess(&observe(&self.shared.0, view).await), now_ms());
        for finding in &health.findings {
            if let Problem::NoRecords { silent, .. } = &finding.problem {
                // The others may have a majority without this machine.
                let error = "it reaches no majority of the arbiters, without which no VM fails over. Check its network, \
                             and `lockstep cluster status` there";
                let problem = Problem::NoRecords { error: error.into(), silent: silent.clone() };
                let finding = Finding { subject: Subject::Machine(self.me.name.clone()), problem };
                return Err(Box::new(Item::of_finding(&finding, at_ms)));
            }
        }
        Ok(Check { at_ms, findings: Item::of_findings(&health, at_ms), histories })
    }

    fn fits(&self, items: &[Item]) -> bool {
        message(&self.me, items).fits(self.settings.format)
    }

    async fn deliver(&self, items: &[Item]) -> Result<(), Undelivered> {
        delivery::deliver(&self.settings, &message(&self.me, items)).await.map(drop).map_err(|error| {
            note!("a notification was not delivered: {error:#}");
            Undelivered { is_refused: error.is::<delivery::Refusal>(), error: format!("{}: {error:#}", self.me.name) }
        })
    }

    async fn ping(&self) -> Result<(), String> {
        delivery::ping(&self.settings).await.map_err(|error| format!("{error:#}")).inspect_err(|error| note!("{error}"))
    }
}
