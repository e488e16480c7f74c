//! The paths of the cluster's nodes in an ensemble's tree.

use lockstep_arbiter::names::{escape, unescape, vm_path};

/// The paths below a root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Paths {
    root: String,
}

impl Paths {
    /// The paths below `root`, which is empty or an absolute path without a `/` at its end.
    pub fn below(root: &str) -> Self {
        Paths { root: root.into() }
    }

    /// The parent of the VMs' nodes.
    pub fn vms(&self) -> String {
        format!("{}/vms", self.root)
    }

    /// The node of a VM, the parent of all its data.
    pub fn vm(&self, vm: &str) -> String {
        vm_path(&self.root, vm)
    }

    /// The register of a VM.
    pub fn register(&self, vm: &str) -> String {
        lockstep_arbiter::names::register_path(&self.root, vm)
    }

    /// The parent of the nodes of a VM's replicas.
    pub fn replicas(&self, vm: &str) -> String {
        format!("{}/sides", vm_path(&self.root, vm))
    }

    /// The node with a VM's events.
    pub fn events(&self, vm: &str) -> String {
        lockstep_arbiter::names::events_path(&self.root, vm)
    }

    /// The node with a VM's specification.
    pub fn spec(&self, vm: &str) -> String {
        format!("{}/spec", vm_path(&self.root, vm))
    }

    /// The node with a VM's placement.
    pub fn placement(&self, vm: &str) -> String {
        format!("{}/placement", vm_path(&self.root, vm))
    }

    /// The parent of the reservations. Each host on which something was placed has one.
    pub fn reservations(&self) -> String {
        format!("{}/reservations", self.root)
    }

    /// The reservation of a host. It changes with every placement on the host.
    pub(crate) fn reservation(&self, host: &str) -> String {
        format!("{}/{}", self.reservations(), node_of(host))
    }

    /// The node with the record of the removed VMs.
    pub fn removed(&self) -> String {
        lockstep_arbiter::names::removed_path(&self.root)
    }

    /// The node with the networks between VMs.
    pub fn networks(&self) -> String {
        format!("{}/networks", self.root)
    }

    /// The parent of the hosts' nodes.
    pub fn hosts(&self) -> String {
        format!("{}/hosts", self.root)
    }
}

/// Whether a path may be that of a [specification](Paths::spec) or a [placement](Paths::placement).
pub(crate) fn is_spec_or_placement(path: &str) -> bool {
    path.ends_with("/spec") || path.ends_with("/placement")
}

/// The name of the node of a host, or of a replica on that host.
pub fn node_of(host: &str) -> String {
    escape(host)
}

/// The name of such a node if another process uses the host's own name. (`~` has no other meaning: readers take the
/// names from the records.)
pub(crate) fn second_node_of(host: &str, process: &str) -> String {
    format!("{}~{process}", escape(host))
}

/// The host of a node below [`Paths::hosts`] or [`Paths::reservations`]. Not for names from [`second_node_of`].
pub(crate) fn host_of(node: &str) -> String {
    unescape(node)
}

/// The VM of a node below [`Paths::vms`].
pub(crate) fn vm_of(node: &str) -> String {
    unescape(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tree_is_where_the_documentation_says() {
        let paths = Paths::below("/lockstep");
        assert_eq!(paths.register("vm 1"), "/lockstep/vms/vm%201/generation");
        assert_eq!(paths.replicas("vm"), "/lockstep/vms/vm/sides");
        assert_eq!((paths.vms().as_str(), paths.hosts().as_str()), ("/lockstep/vms", "/lockstep/hosts"));
        assert_eq!(paths.placement("vm"), "/lockstep/vms/vm/placement");
        assert_eq!(paths.reservation("a/b"), "/lockstep/reservations/a%2Fb");
        let paths = Paths::below("");
        assert_eq!(paths.vms(), "/vms");
        assert_eq!((node_of("a/b"), second_node_of("a/b", "07")), ("a%2Fb".into(), "a%2Fb~07".into()));
        assert_eq!(vm_of("vm%201"), "vm 1");
    }
}
