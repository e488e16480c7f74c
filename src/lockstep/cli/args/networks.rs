//! Docker's options for the networks of a VM.

use anyhow::{bail, ensure};
use lockstep_hypervisor::net::user::membership::{Networks, check_alias, check_network};
use lockstep_spec::launch::NetworkChoice;

use super::pull::IMAGE;

/// A value of `--network`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Choice {
    Bridge,
    None,
    /// A network, and the VM's aliases in it.
    Named(String, Vec<String>),
}

fn choice(text: &str) -> Result<Choice, String> {
    let (name, aliases) = match text {
        "bridge" => return Ok(Choice::Bridge),
        "none" => return Ok(Choice::None),
        _ if text == "host" || text.starts_with("container:") => {
            return Err("a guest has a network stack of its own: use bridge, none, a network, or --address dhcp".into());
        }
        _ if !text.contains('=') => (text, Vec::new()),
        _ => {
            let values = |key| text.split(',').filter_map(|part| part.strip_prefix(key)).collect::<Vec<&str>>();
            match (&values("name=")[..], values("alias=")) {
                (&[name], aliases) if aliases.len() + 1 == text.split(',').count() => (name, aliases),
                _ => return Err("write name=NETWORK, and then any number of ,alias=NAME".into()),
            }
        }
    };
    check_network(name)?;
    aliases.iter().copied().try_for_each(check_alias)?;
    Ok(Choice::Named(name.into(), aliases.into_iter().map(String::from).collect()))
}

/// The networks of a VM.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct NetworkChoiceArgs {
    /// Join this network (`lockstep network`), in which VMs reach each other by name; may be given several times
    ///
    /// `name=NETWORK,alias=NAME` gives the VM another name in that network.
    ///
    /// `none`: give the IMAGE no network card. `bridge` is its default: the network without root, and without other VMs.
    #[arg(long, value_name = "NETWORK", value_parser = choice)]
    #[arg(requires_if("none", IMAGE))]
    network: Vec<Choice>,
    /// Another name of the VM in its networks; may be given several times
    #[arg(long, value_name = "NAME", requires = "network")]
    #[arg(value_parser = |name: &str| check_alias(name).map(|()| name.to_owned()))]
    network_alias: Vec<String>,
}

impl NetworkChoiceArgs {
    pub(in crate::cli) fn is_given(&self) -> bool {
        !self.network.is_empty()
    }

    /// Whether a network between VMs is named.
    pub fn is_member(&self) -> bool {
        self.network.iter().any(|choice| matches!(choice, Choice::Named(..)))
    }

    /// What they ask for.
    pub fn choice(&self) -> anyhow::Result<NetworkChoice> {
        let mut networks = Networks::new();
        for choice in &self.network {
            match choice {
                Choice::Named(name, aliases) => {
                    networks
                        .entry(name.clone())
                        .or_default()
                        .extend(aliases.iter().chain(&self.network_alias).cloned());
                }
                _ if self.network.len() > 1 => {
                    bail!("`--network bridge` and `--network none` go with no other network")
                }
                Choice::Bridge | Choice::None => {
                    ensure!(self.network_alias.is_empty(), "--network-alias needs the name of a network (--network)");
                }
            }
        }
        Ok(match self.network.first() {
            None => NetworkChoice::Unnamed,
            Some(Choice::Bridge) => NetworkChoice::Alone,
            Some(Choice::None) => NetworkChoice::Offline,
            Some(Choice::Named(..)) => NetworkChoice::Member(networks),
        })
    }
}
