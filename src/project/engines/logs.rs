//! Prints the output of containers in the form of that of VMs. `docker compose logs --follow` would never end.

use std::cell::Cell;
use std::io::{self, Write};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lockstep_docker::client::{Container, time_option};
use lockstep_hypervisor::output;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_operations::logs::show::Showing;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::Command;

use super::containers::POLL_INTERVAL;
use crate::Stack;

/// A longer line is broken.
const LONGEST_LINE: u64 = 1 << 20;
/// After the time of `--until`, a silence of this length ends the output.
const SILENCE: Duration = Duration::from_secs(2);

/// `copied_at` is set after each line.
async fn copy_lines(
    from: impl AsyncRead + Unpin,
    prefix: &str,
    mut to: impl Write,
    copied_at: &Cell<Instant>,
) -> anyhow::Result<()> {
    let mut from = BufReader::new(from);
    loop {
        let mut line = prefix.as_bytes().to_vec();
        if (&mut from).take(LONGEST_LINE).read_until(b'\n', &mut line).await? == 0 {
            return Ok(());
        }
        line.extend((!prefix.is_empty() && !line.ends_with(b"\n")).then_some(b'\n'));
        to.write_all(&line).and(to.flush()).map_err(output::failed)?;
        copied_at.set(Instant::now());
    }
}

/// Prints until the container stops. Returns whether `docker logs` has succeeded.
async fn show(id: &str, showing: &Showing) -> anyhow::Result<bool> {
    let mut command = Command::new("docker");
    let follows = showing.awaits_more();
    command.arg("logs").args(follows.then_some("--follow")).args(showing.has_times.then_some("--timestamps"));
    command.args(showing.tail.map(|lines| format!("--tail={lines}")));
    command.args(showing.since_ns.map(|ns| time_option("since", ns)));
    command.args(showing.until_ns.map(|ns| time_option("until", ns)));
    command.arg(id).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().context("cannot start `docker`")?;
    let (lines, errors) = child.stdout.take().zip(child.stderr.take()).expect("they are piped");
    let copied_at = Cell::new(Instant::now());
    let copy = futures_util::future::try_join(
        copy_lines(lines, &showing.prefix, io::stdout(), &copied_at),
        copy_lines(errors, &showing.prefix, io::stderr(), &copied_at),
    );
    // Docker would go on until the container writes a line that is too new.
    let time_is_up = async {
        while showing.awaits_more() || copied_at.get().elapsed() < SILENCE {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        copied = copy => copied?,
        () = time_is_up, if follows && showing.until_ns.is_some() => return Ok(true),
    };
    // Ctrl-C reaches it too, while an attached `up` goes on.
    Ok(child.wait().await?.code().is_none_or(|code| code == 0 || code > 128))
}

impl Stack<'_> {
    /// If it follows, then also across restarts, until no container of this name runs.
    pub(super) async fn logs_of_container(
        &self,
        service: &str,
        container: &Container,
        mut showing: Showing,
    ) -> anyhow::Result<()> {
        let (name, mut id) = (&container.name, container.id.clone());
        loop {
            let has_succeeded = show(&id, &showing).await?;
            (showing.since_ns, showing.tail) = (Some(wall_clock_ns()), None);
            ensure!(has_succeeded, "Docker does not give the output of `{name}`");
            if !showing.awaits_more() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.containers(&[service.into()]).await?.into_iter().find(|(_, it)| it.name == *name) {
                Some((_, now)) if now.state.running => id = now.id,
                // Its last lines may have come after an interruption.
                Some((_, now)) => return show(&now.id, &Showing { follows: false, ..showing }).await.map(drop),
                None => return Ok(()),
            }
        }
    }
}
