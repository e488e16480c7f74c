//! Three storage nodes on this machine.

use std::path::PathBuf;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

use anyhow::Context as _;
use serde_json::Value;
use tempfile::TempDir;

use super::eventually;
use super::pair::words;
use super::process::{Process, lockstep};
use super::site::{Machine, Namespace, Site, arbiter_address};

/// A storage node.
pub struct Node {
    /// The node's process.
    pub process: Process,
    /// The directory of its data.
    pub data: PathBuf,
    /// The node's address, without a port.
    pub address: String,
}

impl Node {
    /// Starts node `id` on loopback.
    pub fn start(id: usize, data: PathBuf, arbiter: &str) -> anyhow::Result<Self> {
        Self::at(address(), None, id, data, arbiter, "")
    }

    fn at(
        address: String,
        namespace: Option<&Namespace>,
        id: usize,
        data: PathBuf,
        arbiter: &str,
        more: &str,
    ) -> anyhow::Result<Self> {
        let options = format!("store --id {id} --listen {address}:7720 --arbiter {arbiter} {more} --data");
        let options = words(&options).into_iter().chain([data.display().to_string()]);
        Ok(Node { process: Process::lockstep("storage node", namespace, options)?, data, address })
    }
}

/// Three storage nodes with a directory as their arbiter.
pub struct Store {
    /// The nodes.
    pub nodes: Vec<Node>,
    /// The arbiter's URI.
    pub arbiter: String,
    /// A directory for the nodes and for whoever uses them.
    pub files: TempDir,
}

/// An address of this machine that nobody else uses. All of 127.0.0.0/8 is on loopback.
pub fn address() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(1);
    let (process, count) = (std::process::id(), COUNT.fetch_add(1, SeqCst));
    format!("127.{}.{}.{count}", 1 + process / 250 % 250, 1 + process % 250)
}

/// The options with which `qemu-img` reaches the volume `v` at a node on another host: its keys, which are written to
/// `directory`, and the image.
#[cfg(feature = "tls")]
pub fn nbd_with_keys(address: &str, directory: &std::path::Path) -> anyhow::Result<[String; 2]> {
    super::keys::write_for_qemu(directory)?;
    let server = format!("file.driver=nbd,file.host={address},file.port=10809,file.export=v");
    Ok([
        format!("--object tls-creds-x509,id=keys,endpoint=client,dir={}", directory.display()),
        format!("driver=raw,{server},file.tls-creds=keys,file.tls-hostname=storage.lockstep"),
    ])
}

impl Store {
    /// Starts the nodes, and creates the volume `v` on all of them. They are on loopback, or on the arbiters' machines
    /// of a site.
    pub fn start(site: Option<&Site>, files: TempDir, size: &str) -> anyhow::Result<Self> {
        Self::start_with(site, files, size, "")
    }

    /// Like `start`, with more options for each node.
    pub fn start_with(site: Option<&Site>, files: TempDir, size: &str, options: &str) -> anyhow::Result<Self> {
        let arbiter = files.path().join("arbiter");
        std::fs::create_dir(&arbiter).context("cannot create a directory")?;
        let arbiter = arbiter.display().to_string();
        let start = |id: usize| {
            let data = files.path().join(format!("node-{id}"));
            match site {
                Some(site) => {
                    let machine = site.namespace(Machine::Arbiter(id - 1));
                    Node::at(arbiter_address(id - 1), Some(&machine), id, data, &arbiter, options)
                }
                None => Node::at(address(), None, id, data, &arbiter, options),
            }
        };
        let nodes = (1..=3).map(start).collect::<anyhow::Result<Vec<Node>>>()?;
        nodes.iter().try_for_each(|node| node.process.address("NBD at").map(drop))?;
        let store = Store { nodes, arbiter, files };
        // A node is in the catalogue a moment after it listens.
        eventually("the volume is created", || store.volume(&format!("create v --size {size} --chain 1,2,3")).ok())?;
        Ok(store)
    }

    /// Runs `lockstep volume`, and returns what it prints.
    pub fn volume(&self, arguments: &str) -> anyhow::Result<String> {
        self.command(&format!("volume {arguments}"))
    }

    /// Runs a command that uses the catalogue, and returns what it prints.
    pub fn command(&self, arguments: &str) -> anyhow::Result<String> {
        let arguments = words(&format!("{arguments} --arbiter {}", self.arbiter));
        Process::start("command", lockstep(arguments), None)?.succeeds()
    }

    /// Starts another node.
    pub fn add(&mut self) -> anyhow::Result<()> {
        let id = self.nodes.len() + 1;
        self.nodes.push(Node::start(id, self.files.path().join(format!("node-{id}")), &self.arbiter)?);
        Ok(())
    }

    /// Where a node serves the volume `v` by NBD.
    pub fn nbd(&self, node: usize) -> String {
        format!("nbd://{}/v", self.nodes[node].address)
    }

    /// The options of `qemu-img` for the same from another host. The keys are in `directory`.
    #[cfg(feature = "tls")]
    pub fn nbd_with_keys(&self, node: usize, directory: &std::path::Path) -> anyhow::Result<[String; 2]> {
        nbd_with_keys(&self.nodes[node].address, directory)
    }

    /// Waits until this many nodes have the whole volume `v`.
    pub fn has_copies(&self, copies: usize) -> anyhow::Result<()> {
        eventually(&format!("{copies} nodes have the whole volume"), || {
            let line: Value = serde_json::from_str(&self.volume("status v --json").ok()?).ok()?;
            let members = line["volume"]["chain"]["members"].as_array()?;
            (members.iter().filter(|member| member["complete"] == true).count() == copies).then_some(())
        })
    }
}
