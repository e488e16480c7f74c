//! A model of the VMs' volumes, as far as the choice of a host depends on them. Each host has a storage node.
//!
//! A write needs all copies of its chain. The chain drops those that its writer cannot use, but never the last one, and
//! takes a node back when that works again. The real protocol has its own simulator, in `src/store/tests/chain`.

use super::world::{WITNESS, World};

/// How many rounds a chain waits for a copy.
const TIMEOUT: u64 = 40;
const COPIES: usize = 3;

#[derive(Default)]
pub(super) struct Volume {
    /// The hosts with a current copy. Empty: the VM has no volume.
    pub chain: Vec<String>,
    stalled_rounds: u64,
}

impl World {
    fn storage_nodes(&self) -> Vec<String> {
        self.hosts().into_iter().filter(|host| host != WITNESS).collect()
    }

    /// Gives each VM a volume.
    pub fn create_volumes(&mut self) {
        let nodes = self.storage_nodes();
        for (index, machine) in self.machines.values_mut().enumerate() {
            machine.volume.chain = nodes.iter().cycle().skip(index).take(COPIES.min(nodes.len())).cloned().collect();
        }
    }

    pub(super) fn can_write(&self, writer: &str, node: &str) -> bool {
        self.is_up(node) && self.parts.carries_data(writer, node) && self.parts.disk(node).is_none()
    }

    /// Whether a guest on this host could open its volume.
    pub(super) fn reaches_volume(&self, host: &str, vm: &str) -> bool {
        let chain = &self.machines[vm].volume.chain;
        chain.is_empty() || chain.iter().any(|node| self.can_write(host, node))
    }

    pub(super) fn repair_chain(&mut self, vm: &str) {
        let machine = &self.machines[vm];
        let writer = machine.runner().map(|proc| &proc.host).filter(|_| !machine.volume.chain.is_empty());
        let Some(writer) = writer.filter(|host| self.is_up(host) && self.reaches_arbiters(host)) else { return };
        let usable = Vec::from_iter(self.storage_nodes().into_iter().filter(|node| self.can_write(writer, node)));
        let Volume { chain, stalled_rounds } = &mut self.machines.get_mut(vm).unwrap().volume;
        if chain.iter().all(|node| usable.contains(node)) {
            *stalled_rounds = 0;
            let newcomer = usable.into_iter().find(|node| !chain.contains(node) && chain.len() < COPIES);
            return chain.extend(newcomer);
        }
        *stalled_rounds += 1;
        if *stalled_rounds > TIMEOUT && chain.iter().any(|node| usable.contains(node)) {
            chain.retain(|node| usable.contains(node));
            self.count("copies that were dropped");
        }
    }
}
