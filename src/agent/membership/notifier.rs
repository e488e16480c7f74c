//! Runs this machine's notifier while it has somewhere to send to. That is a process of its own, so that no receiver can
//! delay the daemon, and a cluster without one costs only a watch at the arbiters.

use std::convert::Infallible;
use std::io::{self, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, anyhow};
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::local_system::background_io::Background;
use lockstep_cluster::local_system::supervisor::{Launch, Lifetime, Supervised, installed_program};
use lockstep_cluster::records::notifications::Settings;
use lockstep_transport::roster;
use tokio::process::Command;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::local::{NOTIFY_OPTIONS, notifications_path};

const ARGUMENTS: [&str; 2] = ["cluster", "notifier"];
/// The time between two polls at the process, and before a retry.
const PAUSE: Duration = Duration::from_secs(2);

/// Makes the daemon look for [`NOTIFY_OPTIONS`] again.
pub(crate) static RELOAD: Notify = Notify::const_new();

/// This machine's copy of the settings, with which it can report that it has booted without a majority.
pub(crate) fn cached_settings() -> Settings {
    std::fs::read(notifications_path()).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Keeps `settings` equal to the arbiters' record, for ever.
pub async fn follow(sessions: &Sessions, settings: &watch::Sender<Settings>) {
    let path = Settings::path(sessions);
    loop {
        let (_, session) = sessions.any(None).await;
        let until_changed = async {
            let (stat, watcher) = session.client.check_and_watch_stat(&path).await?;
            settings.send_replace(match stat {
                Some(_) => serde_json::from_slice(&session.client.get_data(&path).await?.0)?,
                None => Settings::default(),
            });
            anyhow::Ok(watcher.changed().await)
        };
        tokio::select! {
            result = until_changed => match result {
                Ok(_) => continue,
                Err(error) => tracing::info!("cannot read the settings of notifications: {error:#}"),
            },
            () = session.gone() => {}
        }
        sleep(PAUSE).await;
    }
}

/// The process.
pub struct Notifier(Supervised);

impl Notifier {
    pub fn new() -> Self {
        Notifier(Supervised::new(PAUSE, None))
    }

    /// Keeps it, and the machine's copy, in line with the settings, for ever.
    pub async fn keep(&mut self, mut changes: watch::Receiver<Settings>) -> Infallible {
        let (mut cached, mut caching, mut running) = (cached_settings(), Background::default(), None);
        loop {
            let settings = changes.borrow_and_update().clone();
            let wanted = (settings.url.is_some() || Path::new(NOTIFY_OPTIONS).exists()).then(|| settings.clone());
            if running != wanted {
                self.stop().await;
                running = wanted;
            }
            if running.is_some() {
                self.start(&settings);
            }
            if cached != settings || caching.is_busy() {
                let new = settings.clone();
                let write = move || {
                    roster::write_durably(&notifications_path(), &serde_json::to_vec(&new)?, 0o600).map(|()| new)
                };
                cached = caching.run(write).and_then(Result::ok).unwrap_or(cached);
            }
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = RELOAD.notified() => {}
                () = sleep(PAUSE), if running.is_some() || cached != settings || caching.is_busy() => {}
            }
        }
    }

    /// Starts it, unless it runs.
    fn start(&mut self, settings: &Settings) {
        let (arguments, prepare) = (ARGUMENTS.map(String::from), |command: &mut Command| hand_over(settings, command));
        let launch =
            Launch { arguments: &arguments, lifetime: Lifetime::EndsWithParent, is_realtime: false, prepare: &prepare };
        if let Err(error) = self.0.keep(|| launch.start(|| {})) {
            note!("cannot start the notifier: {error}");
        }
    }

    /// Ends it, but does not wait for a thread that a hung disk keeps.
    pub async fn stop(&mut self) {
        let _ = timeout(PAUSE, self.0.stop()).await;
        *self = Self::new();
    }
}

/// Gives a notifier its settings, where no other user and no log sees them.
fn hand_over(settings: &Settings, command: &mut Command) -> io::Result<()> {
    let (reader, mut writer) = io::pipe()?;
    // They are smaller than a pipe's buffer.
    writer.write_all(&serde_json::to_vec(settings)?)?;
    let filter = std::env::var("LOCKSTEP_LOG").map(|filter| ("LOCKSTEP_LOG", format!("{filter},ureq=off")));
    command.stdin(reader).envs(filter.ok());
    Ok(())
}

/// Sends a test in the environment in which the notifier runs. Returns whether this machine's own program got it.
pub async fn test(settings: &Settings) -> anyhow::Result<bool> {
    let mut command = Command::new(installed_program());
    command.args(ARGUMENTS).arg("--test").current_dir("/").envs(lockstep_transport::environment());
    hand_over(settings, &mut command)?;
    let child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().context("cannot start the notifier")?;
    let result: Result<bool, String> = serde_json::from_slice(&child.wait_with_output().await?.stdout)
        .context("its notifier has failed (journalctl -u lockstep-cluster)")?;
    result.map_err(|error| anyhow!(error))
}
