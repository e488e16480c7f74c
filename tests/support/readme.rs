//! The cluster that the README's four commands make: PostgreSQL on three hosts, and an operator who forwards its port.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::computers::{Computers, Layout};
use crate::registry::{Image, Registry};

/// The hosts. The first is 10.0.1.1, and so on; the operator's computer `you` is the fourth.
pub const HOSTS: [&str; 3] = ["a", "b", "c"];
/// A pause between the transactions of [tellers](crate::net::tellers) that leaves the hosts most of two processors.
pub const PAUSE: Duration = Duration::from_millis(500);

/// What the three machines are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Equal hosts.
    Plain,
    /// Two hosts, and `c` as their witness. The VM has no machine log.
    Witness,
    /// Hosts with different processors, so every pair verifies its outputs. Not with [`Layout::Booted`].
    Unequal,
}

impl Shape {
    /// How many of [`HOSTS`] run VMs.
    pub fn hosts(self) -> usize {
        HOSTS.len() - usize::from(self == Shape::Witness)
    }
}

/// Makes the cluster with this program on all computers, and protects the VM `db` with more `options`.
pub fn cluster(program: &Path, options: &str) -> Computers {
    cluster_in(Layout::RoutedWithSystemd, Shape::Plain, program, options)
}

/// The same in this layout and shape.
pub fn cluster_in(layout: Layout, shape: Shape, program: &Path, options: &str) -> Computers {
    let registry = Registry::start();
    registry.push("postgres:17", &Image::postgres());
    let names = [&HOSTS[..], &["you"]].concat();
    let mut computers = Computers::up(layout, &names);
    names.iter().for_each(|computer| computers.install(computer, program));
    computers.reach_registry("a", &registry);
    for (model, host) in (1..).zip(HOSTS).filter(|_| shape == Shape::Unequal) {
        computers.run(host, &format!("echo {model} >/etc/cpu-model"));
    }
    let join = computers.start("a", "lockstep cluster init").line_with("lockstep cluster join");
    computers.run("b", &join);
    computers.run("c", &if shape == Shape::Witness { format!("{join} --witness") } else { join.clone() });
    let database = "-p 5432:5432 -v data:/var/lib/postgresql/data -e POSTGRES_HOST_AUTH_METHOD=trust";
    computers.run("a", &format!("lockstep protect db {database} {options} postgres:17"));
    computers.run("you", &join.replace(" join ", " login "));
    // Unlike a terminal's command, it has no time limit.
    computers.run("you", "setsid --fork lockstep forward db 5432 </dev/null >/mnt/forward.log 2>&1");
    computers
}

/// What `cluster status --json` tells the operator. It must answer in every state of the cluster.
#[track_caller]
pub fn status(computers: &Computers) -> Value {
    let command = "timeout 60 lockstep cluster status --json 2>/mnt/status.log || cat /mnt/status.log";
    let output = computers.start("you", command).ends().unwrap();
    let json = output.lines().next().and_then(|line| serde_json::from_str(line).ok());
    json.unwrap_or_else(|| panic!("`cluster status` has no answer: {output}"))
}

/// Whether a status says that nothing is wrong, and that the loss of any host would be survived.
pub fn is_whole(status: &Value) -> bool {
    let are_up = status["machines"].as_array().is_some_and(|all| all.iter().all(|machine| machine["state"] == "up"));
    are_up && status["survives"] == 1 && status["trouble"].as_array().is_some_and(Vec::is_empty)
}

/// The operator's `vms --json` of the database. `None`: the command fails.
pub fn database(computers: &Computers) -> Option<Value> {
    let output = computers.start("you", "lockstep vms --json 2>/dev/null").ends().ok()?;
    Some(serde_json::from_str(&output).expect("one VM"))
}

/// Whether the cluster is whole, and the database has its backup and all its copies.
pub fn has_healed(computers: &Computers) -> bool {
    is_whole(&status(computers))
        && database(computers).is_some_and(|vm| vm["condition"] == "protected" && vm["degraded"] != true)
}
