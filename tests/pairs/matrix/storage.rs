//! The storage nodes of a cluster, one on each host: the volume `v`, which is the VM's disk, and the VM's log.

use std::path::Path;
use std::time::Duration;

use lockstep_hypervisor::status::{LogNodePart, LogNodeStatus, Role, Status};
use lockstep_testbed::process::run;
use lockstep_testbed::site::{Machine, NAMES, channel_address};
use lockstep_testbed::store::nbd_with_keys;
use serde_json::Value;
use support::{TIMEOUT, eventually};

use super::HOSTS;
use super::cluster::{Cluster, VM};
use super::fault::{Injection, Parts};

/// The options of `lockstep protect` for a VM whose disk and log are on the storage nodes.
pub const STORED: &str = "--disk chain://v --log-quorum 2/3";

impl Cluster {
    /// Creates the volume with this program, and copies an image to it.
    #[track_caller]
    pub fn create_volume(&self, program: &Path, image: &Path) {
        let create = format!("volume create v --size {} --chain 1,2,3", image.metadata().expect("an image").len());
        // A node is in the catalogue a moment after its agent has started.
        eventually("the volume is created", || {
            self.agents.lockstep_at(program, &create).unwrap().status.success().then_some(())
        });
        let [keys, volume] = self.nbd(0);
        let image = image.display();
        self.qemu_img(&format!("convert {keys} -n --target-is-zero -f raw --target-image-opts {image} {volume}"));
    }

    /// Ends the guest, and gives it the time to unmount its disk.
    #[track_caller]
    pub fn stop_vm(&self) {
        self.does(&format!("stop {VM} --grace {}", TIMEOUT.as_secs()));
    }

    /// Copies the volume to a file. Checks that all nodes have the same bytes, and that the file system is sound.
    #[track_caller]
    pub fn read_volume(&self, image: &Path) {
        let (image, [keys, volume]) = (image.display(), self.nbd(0));
        self.qemu_img(&format!("convert {keys} --image-opts -O raw {volume} {image}"));
        for host in 1..HOSTS {
            let [keys, volume] = self.nbd(host);
            self.qemu_img(&format!("compare {keys} --image-opts {volume} driver=raw,file.filename={image}"));
        }
        run(&format!("/usr/sbin/e2fsck -fn {image}")).unwrap();
    }

    fn nbd(&self, host: usize) -> [String; 2] {
        nbd_with_keys(&channel_address(host), &self.path(Machine::Host(host), "")).unwrap()
    }

    #[track_caller]
    fn qemu_img(&self, arguments: &str) {
        run(&format!("ip netns exec {} qemu-img {arguments}", self.site.switch())).unwrap();
    }

    /// Kills a machine, and empties its disk. Only the program and the logs for people stay.
    #[track_caller]
    pub fn wipe(&mut self, machine: Machine) {
        self.inject(Injection::Kill(machine));
        std::fs::remove_dir_all(self.path(machine, "data")).expect("the data are removed");
        let Machine::Host(host) = machine else { return };
        let logs = self.logs(host);
        let files = self.agents.data(NAMES[host]).read_dir().expect("the agent's directory").flatten();
        for path in files.map(|file| file.path()).filter(|path| !logs.contains(path)) {
            std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path)).expect("it is removed");
        }
    }

    /// Waits until a host runs the guest. A restore replays minutes of the log, which takes as long as the machine is
    /// busy, so the time limit begins anew whenever the replay has come further.
    #[track_caller]
    pub fn runs_the_guest(&self) {
        let mut exits = 0;
        loop {
            let (is_live, further) = eventually("a host runs the guest, or replays its log", || {
                let all: Vec<Status> = (0..HOSTS).filter_map(|host| self.status(host)).collect();
                let is_live = all.iter().any(|status| matches!(status.role, Role::Primary | Role::Unprotected));
                let further = all.iter().map(|status| status.instant_exits).max()?;
                (is_live || further > exits).then_some((is_live, further))
            });
            if is_live {
                return;
            }
            exits = further;
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Waits until the cluster is [complete](Cluster::whole), and each node has the volume and the log.
    #[track_caller]
    pub fn heals(&self) -> Parts {
        let (mut missing, mut durable) = (String::new(), None);
        let healed = lockstep_testbed::eventually("the cluster heals", || {
            let parts = self.whole().and_then(|parts| {
                self.has_log(parts.hosts[0], &mut durable)?;
                self.has_volume()?;
                Ok(parts)
            });
            parts.map_err(|why| missing = why).ok()
        });
        healed.unwrap_or_else(|error| panic!("{error}: {missing}"))
    }

    /// Whether each node has the entries that were `durable` at the first call.
    fn has_log(&self, primary: usize, durable: &mut Option<u64>) -> Result<(), String> {
        let log = self.status(primary).and_then(|status| status.machine_log).ok_or("the primary reports no log")?;
        let durable = *durable.get_or_insert(log.durable_entries);
        let keeps = |node: &LogNodeStatus| {
            node.node.is_some() && node.is_reachable && node.part == LogNodePart::Keeps && node.entries >= Some(durable)
        };
        if log.nodes.len() == HOSTS && log.nodes.iter().all(keeps) { Ok(()) } else { Err(format!("the log: {log:?}")) }
    }

    /// Whether each node is a complete member of the chain that the catalogue has.
    fn has_volume(&self) -> Result<(), String> {
        let output = self.agents.lockstep("volume status v --json").map_err(|error| error.to_string())?;
        let status: Value =
            serde_json::from_slice(&output.stdout).map_err(|_| String::from_utf8_lossy(&output.stderr))?;
        let (chain, list) = (&status["volume"]["chain"], |value: &Value| value.as_array().cloned().unwrap_or_default());
        let has_all = |node: &&Value| {
            node["state"]["chain"] == *chain && node["state"]["status"]["standing"].get("Complete").is_some()
        };
        let complete = list(&chain["members"]).iter().filter(|member| member["complete"] == true).count();
        let agreed = list(&status["nodes"]).iter().filter(has_all).count();
        if (complete, agreed) == (HOSTS, HOSTS) { Ok(()) } else { Err(format!("the volume: {status}")) }
    }
}
