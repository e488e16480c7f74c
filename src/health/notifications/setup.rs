//! Changes, shows and tests the settings of notifications. Each function returns the lines for the operator.

use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use futures_util::future::join_all;
use lockstep_agent::membership::tasks::Task;
use lockstep_agent::membership::{Membership, NOTIFY_OPTIONS, OwnCluster};
use lockstep_cluster::records::notifications::{Format, MAX_INTERVAL_S, SecretUrl, Settings};
use lockstep_cluster::state::reader;
use lockstep_transport::roster;

use super::ledger::{Check, Ledger};
use super::shared::Shared;

/// What to change. `None` keeps a setting.
#[derive(Debug, Default, PartialEq)]
pub struct Change {
    /// The receiver.
    pub url: Option<SecretUrl>,
    /// With a new URL, the default follows from that.
    pub format: Option<Format>,
    /// The dead man's switch, or that there is none.
    pub ping: Option<Option<SecretUrl>>,
    /// The time between two checks.
    pub interval_s: Option<u64>,
}

/// The notifications of this computer's cluster.
pub struct Setup {
    cluster: OwnCluster,
    shared: Shared,
    settings: Settings,
    version: u64,
    /// The hosts and witnesses, this one first.
    machines: Vec<(String, IpAddr)>,
}

impl Setup {
    /// Reads the settings.
    pub async fn read() -> anyhow::Result<Self> {
        let cluster = OwnCluster::open()?;
        let shared = Shared(cluster.sessions.clone());
        // This outlasts an election.
        reader::read_any(&shared.0).await?;
        let (version, settings) = shared.load(Settings::path(&shared.0)).await?;
        let me = Membership::required()?;
        let mut machines = Vec::from_iter(me.roster.machines().map(|(name, _, address)| (name.clone(), address)));
        machines.sort_by_key(|(name, _)| *name != me.name);
        Ok(Setup { cluster, shared, settings, version, machines })
    }

    /// The settings, who sends, and what could not be delivered.
    pub async fn status(&self) -> anyhow::Result<Vec<String>> {
        let (roster, queue) = (roster::known().unwrap_or_default(), self.shared.notifiers().await?);
        let names = Vec::from_iter(queue.iter().filter_map(|id| Some(roster.with_id(id)?.0.as_str())));
        let mut lines = self.describe();
        lines.push(match names.as_slice() {
            [] if self.settings.url.is_none() => {
                return Ok(vec!["notifications are off: name a URL to get them".into()]);
            }
            [] => "sender: none at the moment".into(),
            [only] => format!("sender: {only}, and no other machine stands by"),
            [first, others @ ..] => format!("sender: {first}, then {}", others.join(", ")),
        });
        let (_, ledger): (_, Ledger) = self.shared.load(self.shared.ledger_path()).await?;
        lines.extend(ledger.backlog().map(|(count, error)| format!("undelivered: {count}, last tried on {error}")));
        lines.extend(ledger.ping_error.filter(|_| self.settings.ping.is_some()));
        Ok(lines)
    }

    fn describe(&self) -> Vec<String> {
        let Settings { url, format, ping, .. } = &self.settings;
        let receiver = url.as_ref().map(|url| format!("{url}, in the format {format}"));
        vec![
            format!(
                "receiver: {}",
                receiver.unwrap_or_else(|| format!("the command in the sender's {NOTIFY_OPTIONS}"))
            ),
            format!("ping: {}", ping.as_ref().map_or("none".into(), SecretUrl::to_string)),
            format!("interval: {}", humantime::format_duration(self.settings.interval())),
        ]
    }

    /// Stores the change, if a machine can send a test with it.
    pub async fn change(mut self, change: Change) -> anyhow::Result<Vec<String>> {
        let (old, Change { url, format, ping, interval_s }) = (self.settings, change);
        ensure!(interval_s.is_none_or(|it| (1..=MAX_INTERVAL_S).contains(&it)), "--interval must be from 1s to 1h");
        ensure!(format.is_none() || url.is_some() || old.url.is_some(), "--format needs a URL");
        let (had_url, url) = (old.url.is_some(), url.filter(|url| Some(url) != old.url.as_ref()));
        self.settings = Settings {
            format: format.or(url.as_ref().map(Format::of)).unwrap_or(old.format),
            url: url.or(old.url),
            ping: ping.unwrap_or(old.ping),
            interval_s: interval_s.or(old.interval_s),
        };
        let tested = self.test_on_any().await?;
        if !had_url {
            self.begin_ledger().await?;
        }
        self.store().await?;
        self.change_ledger(Ledger::forget_failures).await?;
        for (name, error) in self.reload().await {
            note!("warning: {name} cannot send notifications now: {error:#}");
        }
        Ok([self.describe(), tested].concat())
    }

    /// Forgets the URLs.
    pub async fn turn_off(mut self) -> anyhow::Result<Vec<String>> {
        self.settings = Settings::default();
        self.store().await?;
        Ok(vec![format!("notifications are off, except on machines with {NOTIFY_OPTIONS}")])
    }

    /// Has every machine send a test. Returns the result of each.
    pub async fn test_on_all(&self) -> Vec<anyhow::Result<String>> {
        // The test names the machines that do not answer.
        self.reload().await;
        join_all(self.machines.iter().map(async |machine| Ok(self.test_on(machine).await?.1))).await
    }

    /// A machine's own program does not test the URL, so the next machine is asked too.
    async fn test_on_any(&self) -> anyhow::Result<Vec<String>> {
        let (mut lines, mut errors, mut is_proven) = (Vec::new(), Vec::new(), false);
        for machine in &self.machines {
            match self.test_on(machine).await {
                Ok((is_program, line)) => {
                    lines.push(line);
                    is_proven = !is_program || self.settings.url.is_none();
                }
                Err(error) => errors.push(format!("{error:#}")),
            }
            if is_proven {
                errors.iter().for_each(|error| note!("warning: {error}"));
                return Ok(lines);
            }
        }
        ensure!(!errors.is_empty(), "no machine would use the URL, because each has a command in {NOTIFY_OPTIONS}");
        bail!("nothing was changed, because the test has failed: {}", errors.join("; "))
    }

    /// Returns whether the machine's own program got the test, and a line that says so.
    async fn test_on(&self, (name, address): &(String, IpAddr)) -> anyhow::Result<(bool, String)> {
        let task = Task::TestNotifier(Box::new(self.settings.clone()));
        let is_program = self.cluster.request(*address, task).await.with_context(|| name.clone())?;
        Ok((is_program, format!("{name} has sent a test{}", if is_program { " to its own command" } else { "" })))
    }

    /// Returns the machines whose daemons are down or too old.
    async fn reload(&self) -> Vec<(String, anyhow::Error)> {
        let asked = self.machines.iter().map(async |(name, address)| {
            Some((name.clone(), self.cluster.request(*address, Task::ReloadNotifier).await.err()?))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Makes all findings and all later events news, also those before the first check.
    async fn begin_ledger(&self) -> anyhow::Result<()> {
        if self.settings.url.is_none() && !self.shared.notifiers().await?.is_empty() {
            return Ok(());
        }
        let mut ledger = Ledger::default();
        ledger.update(&Check { histories: self.shared.read_cluster().await?.1, ..Check::default() });
        self.change_ledger(|old| *old = ledger.clone()).await
    }

    async fn change_ledger(&self, change: impl Fn(&mut Ledger)) -> anyhow::Result<()> {
        loop {
            let (version, old): (_, Ledger) = self.shared.load(self.shared.ledger_path()).await?;
            let mut new = old.clone();
            change(&mut new);
            if new == old || self.shared.replace(self.shared.ledger_path(), version, &new).await? {
                return Ok(());
            }
        }
    }

    async fn store(&self) -> anyhow::Result<()> {
        let is_stored = self.shared.replace(Settings::path(&self.shared.0), self.version, &self.settings).await?;
        ensure!(is_stored, "another command has changed the settings meanwhile: run this one again");
        Ok(())
    }
}
