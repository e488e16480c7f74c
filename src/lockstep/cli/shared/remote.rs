//! Shared by the subcommands that connect to a console port: finds the hosts of a machine by their addresses or by the
//! VM's name.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::Arbiter;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::follow::Following;
use lockstep_cluster::view::View;
use lockstep_machine::os::task;
use tokio::sync::watch;

use super::cluster::{ClusterArgs, look_through};
use super::local_vms;
use super::own_cluster::HINT;

/// Time between two reads of a register that does not report its changes.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Checks that an argument is `HOST:PORT`.
pub fn address(text: &str) -> Result<String, String> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(text.to_owned()),
        _ => Err("write it as HOST:PORT, for example 127.0.0.1:7701".to_owned()),
    }
}

/// Checks that an argument is `HOST:PORT` or can be the name of a VM.
fn address_or_vm(text: &str) -> Result<String, String> {
    if text.contains(':') { address(text) } else { Ok(text.to_owned()) }
}

/// The hosts of a machine.
#[derive(Clone, Debug, clap::Args)]
pub struct Hosts {
    /// Name of the VM (of `run` on this host, or with `--arbiter` or LOCKSTEP_ARBITER); or the console port of its host, or of both hosts:
    /// HOST:PORT or HOST:PORT,HOST:PORT
    #[arg(value_name = "VM|ADDR", required = true, value_delimiter = ',', value_parser = address_or_vm)]
    machine: Vec<String>,
    /// The VM's arbiter, which knows where the VM runs: DIR, zk://HOST,… or etcd://HOST,…
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    arbiter: Option<ArbiterUri>,
}

/// For a command whose machine is a part of another argument.
#[derive(Clone, Debug, clap::Args)]
pub struct LookupArgs {
    /// The VM's arbiter, which knows where the VM runs: DIR, zk://HOST,… or etcd://HOST,…
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    arbiter: Option<ArbiterUri>,
}

impl LookupArgs {
    /// The hosts of a machine that is named as for [`Hosts`].
    pub fn hosts(&self, machine: &str) -> anyhow::Result<Hosts> {
        let parts =
            machine.split(',').map(|part| address_or_vm(part).map_err(|why| anyhow::anyhow!("`{part}`: {why}")));
        Ok(Hosts { machine: parts.collect::<anyhow::Result<_>>()?, arbiter: self.arbiter.clone() })
    }
}

/// The console ports of a machine's hosts, now and after each change.
pub type Consoles = watch::Receiver<Vec<String>>;

impl Hosts {
    /// A machine with a single host, which has this console port.
    pub fn at(address: String) -> Self {
        Hosts { machine: vec![address], arbiter: None }
    }

    /// The VM with this name.
    pub fn of(vm: &str, arbiter: &ArbiterUri) -> Self {
        Hosts { machine: vec![vm.into()], arbiter: Some(arbiter.clone()) }
    }

    /// The VM's name and its arbiter, if the user has given a name that is not that of a VM of `run`.
    pub fn named(&self) -> anyhow::Result<Option<(&str, &ArbiterUri)>> {
        let Some(name) = self.machine.iter().find(|part| !part.contains(':')) else { return Ok(None) };
        ensure!(self.machine.len() == 1, "one VM's name, or the addresses of its hosts");
        match &self.arbiter {
            Some(arbiter) => Ok(Some((name, arbiter))),
            None if local_vms::find(name)?.is_some() => Ok(None),
            None => bail!(
                "`{name}` is not HOST:PORT, and you run no VM of that name here; to find a VM by its name, use --arbiter \
                 URI (or LOCKSTEP_ARBITER). {HINT}"
            ),
        }
    }

    /// The VM's arbiter.
    pub fn arbiter(&self) -> anyhow::Result<&ArbiterUri> {
        self.arbiter.as_ref().context("no arbiter given: use --arbiter URI or LOCKSTEP_ARBITER")
    }

    /// Console ports of the machine's hosts. The host that runs it comes first.
    pub async fn addresses(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.follow().await?.borrow().clone())
    }

    /// The same, updated when the machine moves.
    pub async fn follow(&self) -> anyhow::Result<Consoles> {
        let Some((name, uri)) = self.named()? else {
            let address = |part: &String| Ok(local_vms::find(part)?.unwrap_or_else(|| part.clone()));
            return Ok(watch::channel(self.machine.iter().map(address).collect::<anyhow::Result<_>>()?).1);
        };
        let cluster = ClusterArgs { arbiter: uri.clone() };
        if let ArbiterUri::ZooKeeper(_) = uri {
            let sessions = cluster.open()?;
            let view = look_through(&sessions).await?;
            if !view.vms.contains_key(name)
                && let Some(address) = local_vms::find(name)?
            {
                return Ok(watch::channel(vec![address]).1);
            }
            ensure!(view.vms.contains_key(name), "there is no VM `{name}` in {uri} (lockstep vms)");
            let (sender, consoles) = watch::channel(consoles_in(&view, name));
            ensure!(!consoles.borrow().is_empty(), "no host runs `{name}` (lockstep vms)");
            task::spawn(follow_the_view(sessions, name.to_owned(), sender));
            return Ok(consoles);
        }
        let (arbiter, _) =
            lockstep_arbiter::open(uri).with_context(|| format!("cannot ask {uri} where `{name}` runs"))?;
        let claim = arbiter.read(name)?.with_context(|| format!("there is no VM `{name}` in {uri}"))?;
        let control =
            claim.control.with_context(|| format!("{uri} has no address of it on host {}", claim.host_name))?;
        let (sender, consoles) = watch::channel(vec![control]);
        let name = name.to_owned();
        // The reads are on a thread, because storage can be slow.
        std::thread::Builder::new()
            .name("register".into())
            .spawn(move || follow_the_register(&arbiter, &name, &sender))?;
        Ok(consoles)
    }
}

/// Console ports of a VM's hosts. The host that runs it comes first.
fn consoles_in(view: &View, name: &str) -> Vec<String> {
    view.vms.get(name).into_iter().flat_map(|vm| &vm.sides).map(|side| side.control.clone()).collect()
}

/// Publishes a changed list. An empty list is ignored, because the last known host may be the first to come back.
fn send_if_new(sender: &watch::Sender<Vec<String>>, now: Vec<String>) {
    sender.send_if_modified(|consoles| !now.is_empty() && std::mem::replace(consoles, now.clone()) != now);
}

async fn follow_the_view(sessions: Arc<Sessions>, name: String, sender: watch::Sender<Vec<String>>) {
    let following = Following::start(sessions);
    let mut views = following.views();
    loop {
        tokio::select! {
            () = sender.closed() => return,
            changed = views.changed() => match changed {
                Ok(()) => {
                    let now = views.borrow_and_update().as_ref().ok().map(|seen| consoles_in(&seen.view, &name));
                    send_if_new(&sender, now.unwrap_or_default());
                }
                Err(_) => return,
            }
        }
    }
}

fn follow_the_register(arbiter: &Arc<dyn Arbiter>, name: &str, sender: &watch::Sender<Vec<String>>) {
    while !sender.is_closed() {
        std::thread::sleep(LOOK_EVERY);
        let held = arbiter.read(name).ok().flatten();
        send_if_new(sender, held.and_then(|claim| claim.control).into_iter().collect());
    }
}
