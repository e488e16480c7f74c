//! Which card `--net`, `--network`, `--publish` and a container image imply.

use anyhow::ensure;
use lockstep_hypervisor::net::user::membership::{Membership, Networks};
use lockstep_hypervisor::net::user::publish::Ports;

use super::{Card, Launch};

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
    /// These networks between VMs.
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
        let card = card.or(self.card.take());
        self.card = match choice {
            NetworkChoice::Unnamed => card.or_else(|| (is_for_container || !ports.is_empty()).then(Card::user)),
            NetworkChoice::Alone => card.filter(|card| card.membership().is_none()).or_else(|| Some(Card::user())),
            NetworkChoice::Member(networks) => Some(Card::member(Membership::new(vm, networks))),
            NetworkChoice::Offline => {
                ensure!(ports.is_empty(), "--publish needs a network: omit `--network none`");
                None
            }
        };
        if !ports.is_empty() {
            self.ports = ports;
        }
        Ok(())
    }
}
