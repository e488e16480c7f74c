//! Which card `--net`, `--network`, `--publish` and a container image imply.

use anyhow::{bail, ensure};
use lockstep_hypervisor::net::user::membership::{Membership, Networks};
use lockstep_hypervisor::net::user::publish::Ports;

use super::Launch;
use crate::address::{Address, OpenPorts, is_only_at};
use crate::card::{Card, Link};

/// The values of `--network`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum NetworkChoice {
    /// There are none.
    #[default]
    Unnamed,
    /// `bridge`: a card without other VMs.
    Alone,
    /// `none`: no card.
    Offline,
    /// A member of these networks between VMs.
    Member(Networks),
}

/// What the user says about a VM's network.
#[derive(Clone, Debug, Default)]
pub struct Network {
    /// `--net`.
    pub card: Option<Card>,
    /// `--network`.
    pub choice: NetworkChoice,
    /// `--publish`.
    pub ports: Vec<Ports>,
    /// Whether a container image is named.
    pub is_for_container: bool,
}

impl Launch {
    /// Gives the VM `vm` the card and the ports that `network` names or implies, and keeps the rest.
    pub fn connect(&mut self, vm: &str, network: Network) -> anyhow::Result<()> {
        let Network { card, choice, ports, is_for_container } = network;
        if let Some(card) = card.as_ref().filter(|_| choice != NetworkChoice::Unnamed) {
            self.join_with_routed(card)?;
        }
        let card = card.filter(|_| choice == NetworkChoice::Unnamed);
        let needs_card = is_for_container || !ports.is_empty() || self.options.vm.address.is_some();
        let card = card.or(self.card.take());
        self.card = match choice {
            NetworkChoice::Unnamed => card.or_else(|| needs_card.then(Card::user)),
            NetworkChoice::Alone => card.filter(|card| card.membership().is_none()).or_else(|| Some(Card::user())),
            NetworkChoice::Member(networks) => Some(Card::member(Membership::new(vm, networks))),
            NetworkChoice::Offline => {
                ensure!(ports.is_empty(), "--publish needs a network: omit `--network none`");
                None
            }
        };
        if !ports.is_empty() {
            self.ports = ports;
            self.options.vm.open_ports.clear();
        }
        match &self.options.vm.address {
            Some(address) if self.options.vm.open_ports.is_empty() && self.options.program.containers.is_empty() => {
                self.options.vm.open_ports = OpenPorts::of(address, &self.ports);
                self.ports.retain(|ports| !is_only_at(address, ports));
            }
            Some(_) => {}
            None => (self.options.vm.open_ports, self.options.program.opens_all_ports) = Default::default(),
        }
        Ok(())
    }

    /// Beside networks, the address of `--net routed=` becomes an `--address`. All its ports stay open.
    fn join_with_routed(&mut self, card: &Card) -> anyhow::Result<()> {
        let Link::Routed(ip) = card.link else { bail!("--network goes with no --net but routed=IP: use --address") };
        ensure!(*card == Card::for_agents(&format!("routed={ip}"))?, "with --network, --net takes only routed=IP");
        self.options.vm.address = Some(Address { ip: Some(ip), is_routed: true, ..Address::default() });
        self.options.program.opens_all_ports = true;
        Ok(())
    }
}
