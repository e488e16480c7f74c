//! Tests that bulk data on a slow link costs no VM its primary or its backup, and no volume a copy.
//! `scripts/campaign link` sets the variables for other links and more data.

use std::collections::BTreeSet;
use std::time::Instant;

use serde_json::{Value, json};
use support::computers::Computers;
use support::registry::{Image, Registry};
use support::{count_from, eventually};

const HOSTS: [&str; 3] = ["a", "b", "c"];
const MEMORY_MIB: u64 = 300;
/// More is read in several passes. The guest cannot cache such a file.
const MAX_FILE_MIB: u64 = 512;
/// Columns of `/proc/net/dev`.
const RECEIVED: u8 = 2;
const SENT: u8 = 10;

struct Site(Computers);

impl Site {
    #[track_caller]
    fn ask(&self, command: &str) -> Vec<Value> {
        let output = self.0.run("you", &format!("lockstep {command} --json 2>/dev/null"));
        output.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }

    /// Limits both directions of each host's link.
    fn throttle(&self, mbit_per_s: u64, queue_ms: u64) {
        let bucket = format!("root tbf rate {mbit_per_s}mbit burst 128kb latency {queue_ms}ms");
        for host in HOSTS {
            self.0.run(host, &format!("tc qdisc replace dev eth0 {bucket}"));
            self.0.on_router(&format!("tc qdisc replace dev {host}-eth0 {bucket}"));
        }
    }

    /// The generations of both VMs once they are protected, and the volume's memberships. Each loss changes one of them.
    #[track_caller]
    fn generations(&self) -> ([u64; 2], BTreeSet<String>) {
        let is_protected = |vm: &Value| vm["condition"] == "protected";
        let vms =
            eventually("the VMs are protected", || Some(self.ask("vms")).filter(|it| it.iter().all(is_protected)));
        let volume = self.ask("volume status data");
        let members = volume[0]["volume"]["chain"]["members"].as_array().unwrap().iter().map(Value::to_string);
        ([0, 1].map(|vm| vms[vm]["generation"].as_u64().unwrap()), members.collect())
    }

    /// A counter of a host's link.
    fn mib(&self, host: &str, column: u8) -> u64 {
        self.0.run(host, &format!("awk '/eth0/ {{ print ${column} }}' /proc/net/dev")).trim().parse::<u64>().unwrap()
            >> 20
    }

    /// Runs a command that may replace so many of `bulk`'s backups. Returns its output, and the MiB that `a` has sent.
    #[track_caller]
    fn survives(&self, command: &str, new_backups: u64) -> (String, u64) {
        let (([bulk, other], members), before, began) = (self.generations(), self.mib("a", SENT), Instant::now());
        let output = self.0.run("you", command);
        let (took, after) = (began.elapsed(), self.generations());
        let sent = self.mib("a", SENT) - before;
        println!("{sent} MiB sent in {took:.1?}: {command}");
        assert_eq!(
            after,
            ([bulk + new_backups, other], members),
            "{}",
            self.0.run("you", "lockstep events bulk; lockstep events other")
        );
        (output, sent)
    }
}

/// Beside 16 other transfers at 100 Mbit/s, one record takes longer than a node's lease, and than a client's time-out.
#[test]
fn a_slow_write_is_not_multiplied_and_costs_no_copy() {
    const MIB: u64 = 3;
    let site = Site(Computers::cluster(&HOSTS, 3));
    site.0.run("a", "lockstep volume create slow --size 8M");
    let status = || site.0.run("a", "lockstep volume status slow || true");
    let before = eventually("the chain is whole", || Some(status()).filter(|it| it.contains("3 of 3 copies")));
    // With the client there, each link carries the data once.
    let tail = Vec::from_iter(before.lines().find(|line| line.contains(" tail ")).unwrap().split_whitespace());
    let (address, _) = tail[1].split_once(':').unwrap();
    let has_tail = |host: &&str| site.0.run(host, "ip address").contains(&format!(" {address}/"));
    let client = HOSTS.into_iter().find(has_tail).unwrap();
    for host in HOSTS {
        site.0.run(host, "tc qdisc replace dev eth0 root tbf rate 6mbit burst 16kb latency 100ms");
    }

    let write = format!(
        "cd /root; jq -r '.members[].authority' /etc/lockstep/cluster.json >ca-cert.pem
         for file in cert key; do cp /etc/lockstep/keys.pem client-$file.pem; done
         timeout 120 qemu-io --object tls-creds-x509,id=keys,endpoint=client,dir=. -c 'write 0 {MIB}M' --image-opts \
             driver=nbd,host={address},port=10809,export=slow,tls-creds=keys,tls-hostname=storage.lockstep"
    );
    let sent_before = site.mib(client, SENT);
    site.0.run(client, &write);
    let sent = site.mib(client, SENT) - sent_before;
    println!("{sent} MiB sent for a write of {MIB}");
    assert_eq!(status().lines().next(), before.lines().next(), "the epoch has changed");
    assert!((MIB..2 * MIB).contains(&sent));
}

#[test]
fn writes_reads_and_a_transfer_cost_no_replica() {
    let total_mib = count_from("LOCKSTEP_FILL_MIB", 24);
    let file_mib = total_mib.min(MAX_FILE_MIB);
    let registry = Registry::start();
    let script = "trap exit TERM; while sleep 0.2; do echo alive; done";
    registry.push("talker:1", &Image::busybox(json!({ "Cmd": ["/bin/sh", "-c", script] })));
    let mut site = Site(Computers::cluster(&["a", "b", "c", "you"], 3));
    site.0.reach_registry("you", &registry);
    for vm in ["bulk -v data:/data --primary a --backup b", "other --primary b --backup a"] {
        site.0.run("you", &format!("lockstep protect {vm} -m {MEMORY_MIB} talker:1"));
    }
    site.throttle(count_from("LOCKSTEP_MBIT", 100), count_from("LOCKSTEP_QUEUE_MS", 500));

    let write = format!("dd if=/dev/urandom bs=1M count={file_mib} 2>/dev/null | tee /data/file | md5sum; sync");
    let (digest, _) = site.survives(&format!("lockstep exec bulk -- sh -ec '{write}'"), 0);

    // This empties its cache.
    site.0.run("you", "lockstep restart bulk");
    site.generations();
    site.0.run("you", "lockstep place bulk --primary a --backup b");
    let read = "lockstep exec bulk -- sh -c 'md5sum </data/file'";
    let (received, relayed) = (site.mib("a", RECEIVED), site.mib("b", SENT));
    for _ in 0..total_mib.div_ceil(file_mib) {
        let (output, sent_mib) = site.survives(read, 0);
        assert_eq!(output, digest);
        assert!(sent_mib >= file_mib / 2, "the file was cached");
    }
    let (received, relayed) = (site.mib("a", RECEIVED) - received, site.mib("b", SENT) - relayed);
    assert!(received < relayed, "the primary has fetched {received} MiB, and the standby has relayed {relayed}");

    // The transfer includes what it has cached. A large file is read from the volume again meanwhile.
    assert_eq!(
        site.survives(&format!("{read} & lockstep place bulk --backup c >/dev/null 2>&1; wait $!"), 1).0,
        digest
    );
}
