//! Moves the routed address of a VM to this host when the VM goes live here.
//!
//! A late or wrong route misleads packets, but endangers no VM: only the live replica reads its TAP device, and its
//! packets pass the output gate.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_cluster::state::{View, Vm};
use lockstep_os::task;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::timeout;

use super::plug;

/// How long the command may take.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The first pause after a failure. It doubles, up to the next.
const RETRY: Duration = Duration::from_millis(250);
/// Time between two commands that succeed. The repetition corrects a late command of the VM's previous host.
const REPEAT: Duration = Duration::from_secs(60);

/// The routed addresses of the VMs that have a process on this host.
#[derive(Default)]
pub(super) struct Routes {
    pub command: Option<String>,
    movers: BTreeMap<(String, Ipv4Addr), Mover>,
}

/// The task for one address. It withdraws the address when this is dropped.
struct Mover {
    /// The generation in which the VM runs here.
    live: watch::Sender<Option<u64>>,
    failure: watch::Receiver<Option<String>>,
}

#[derive(Clone)]
struct Route {
    command: String,
    host: String,
    vm: String,
    address: Ipv4Addr,
}

fn routed_address(vm: &Vm) -> Option<Ipv4Addr> {
    vm.spec.as_ref()?.is.routed_address()
}

impl Routes {
    /// Follows the VMs that are `running` on the host `me`.
    pub fn follow(&mut self, view: &View, me: &str, running: &[String]) {
        let Some(command) = &self.command else { return };
        // A VM that is no longer managed keeps its address while it runs.
        self.movers.retain(|(name, address), _| {
            running.contains(name) && view.vms.get(name).and_then(routed_address).is_none_or(|now| now == *address)
        });
        for name in running {
            let Some(address) = view.vms.get(name).and_then(routed_address) else { continue };
            self.movers.entry((name.clone(), address)).or_insert_with(|| {
                let ((live, lives), (failed, failure)) = (watch::channel(None), watch::channel(None));
                task::spawn(
                    Route { command: command.clone(), host: me.into(), vm: name.clone(), address }.keep(lives, failed),
                );
                Mover { live, failure }
            });
        }
        for ((name, _), mover) in &self.movers {
            // The records of a replica that still runs may be missing for a while. Generation 0 is before the boot.
            if let Some(runner) = view.vms.get(name).and_then(Vm::runner).filter(|runner| runner.generation > 0) {
                let live = (runner.host == me).then_some(runner.generation);
                mover.live.send_if_modified(|before| std::mem::replace(before, live) != live);
            }
        }
    }

    /// Why addresses could not be moved, by VM.
    pub fn failures(&self) -> impl Iterator<Item = (String, String)> {
        self.movers.iter().filter_map(|((vm, _), mover)| Some((vm.clone(), mover.failure.borrow().clone()?)))
    }
}

impl Route {
    async fn keep(self, mut live: watch::Receiver<Option<u64>>, failure: watch::Sender<Option<String>>) {
        let device = plug::device_of(&self.host, &self.vm);
        let (mut announced, mut retry) = (None, RETRY);
        loop {
            let is_over = live.has_changed().is_err();
            let now = live.borrow_and_update().filter(|_| !is_over);
            let result = match now {
                Some(generation) => {
                    announced = now;
                    async {
                        plug::route(&device, self.address).await?;
                        self.run("up", generation).await
                    }
                    .await
                }
                None => {
                    plug::unroute(&device, self.address).await;
                    match announced.take() {
                        Some(generation) => self.run("down", generation).await,
                        None => Ok(()),
                    }
                }
            };
            let pause = if result.is_ok() { REPEAT } else { retry };
            retry = if result.is_ok() { RETRY } else { (2 * retry).min(REPEAT) };
            let text = result.err().map(|error| format!("{error:#}"));
            text.iter().for_each(|text| note!("`{}`: {text}", self.vm));
            failure.send_replace(text.filter(|_| now.is_some()));
            if is_over {
                return;
            }
            let _ = timeout(pause, live.changed()).await;
        }
    }

    async fn run(&self, action: &str, generation: u64) -> anyhow::Result<()> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &self.command]).stdin(Stdio::null()).process_group(0);
        command.env("LOCKSTEP_ROUTE", action).env("LOCKSTEP_ADDRESS", self.address.to_string());
        command.env("LOCKSTEP_VM", &self.vm).env("LOCKSTEP_HOST", &self.host);
        command.env("LOCKSTEP_GENERATION", generation.to_string());
        let mut child = command.spawn().context("cannot start --route-command")?;
        let status = timeout(TIMEOUT, child.wait()).await;
        if let Some(group) = child.id() {
            // It must not take effect after a later one.
            let _ = killpg(Pid::from_raw(group as i32), Signal::SIGKILL);
        }
        let what = format!("--route-command for {} ({action})", self.address);
        let status = status.ok().with_context(|| format!("{what} took longer than {} s", TIMEOUT.as_secs()))??;
        ensure!(status.success(), "{what} has failed with {status}");
        Ok(())
    }
}
