//! Finds this host's [links to the LAN](lockstep_cluster::scheduling::lan).

use std::collections::BTreeMap;

use lockstep_cluster::scheduling::lan;
use lockstep_cluster::scheduling::lan::LanLink;
use lockstep_cluster::state::View;
use lockstep_hypervisor::net::lan::Interface;

/// The interface behind each label. A replica stays on its first one, even if a search would now find another.
#[derive(Default)]
pub(super) struct Interfaces(BTreeMap<String, String>);

impl Interfaces {
    /// `running`: the VMs that have a replica on this host.
    pub fn links(&mut self, view: &View, running: &[String]) -> BTreeMap<String, LanLink> {
        let in_use = lan::wanted(running.iter().filter_map(|name| view.vms.get(name)));
        self.0.retain(|label, _| in_use.contains_key(label));
        let mut links = BTreeMap::new();
        for (label, address) in lan::wanted(view.vms.values()) {
            let parent = self.0.get(&label).or(address.parent.as_ref()).map(String::as_str);
            let found = Interface::check_privileges().and_then(|()| Interface::find(address.ip, parent));
            self.0.extend(found.iter().map(|interface| (label.clone(), interface.name.clone())));
            links.insert(label, LanLink::new(found));
        }
        links
    }
}
