//! A store of three nodes in this process, with real disks and connections.

use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_arbiter::{SharedValue, SharedValueError};
use lockstep_store::catalogue::{Catalogue, Known};
use lockstep_store::chain::storage::Version;
use lockstep_store::daemon::{DaemonError, Plan, run};
use lockstep_transport::{Listener, Service};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

/// An arbiter in memory: a value, and the marks beside it.
#[derive(Default)]
pub struct Arbiter(Mutex<Option<(u64, Vec<u8>)>>, Mutex<Option<Arc<Arbiter>>>);

impl Arbiter {
    pub fn forget_marks(&self) {
        self.1.lock().unwrap().take();
    }
}

impl SharedValue for Arbiter {
    fn sibling(&self, _: &str) -> Option<Arc<dyn SharedValue>> {
        Some(self.1.lock().unwrap().get_or_insert_default().clone())
    }

    fn read(&self) -> Result<Option<(u64, Vec<u8>)>, SharedValueError> {
        Ok(self.0.lock().unwrap().clone())
    }

    fn set(&self, number: u64, value: &[u8]) -> Result<bool, SharedValueError> {
        let mut held = self.0.lock().unwrap();
        let is_next = held.as_ref().map_or(0, |(number, _)| *number) + 1 == number;
        if is_next {
            *held = Some((number, value.into()));
        }
        Ok(is_next)
    }
}

/// A node in this process.
pub struct Node {
    pub id: u32,
    pub data: TempDir,
    /// `None`: it does not run.
    runtime: Option<Runtime>,
}

impl Node {
    pub fn start(&mut self, register: Arc<dyn SharedValue>) {
        self.start_at("127.0.0.1:0".into(), register);
    }

    pub fn start_at(&mut self, address: String, register: Arc<dyn SharedValue>) {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (id, data) = (self.id, self.data.path().to_path_buf());
        runtime.spawn(async move {
            let ended = run_node(id, data, &address, register).await;
            panic!("node {id} has ended: {ended:?}");
        });
        self.runtime = Some(runtime);
    }

    /// Copies the files of a node that does not run.
    pub fn image(&self) -> TempDir {
        let image = TempDir::new().unwrap();
        assert!(Command::new("cp").arg("-aT").args([self.data.path(), image.path()]).status().unwrap().success());
        image
    }

    /// Ends it as a crash would, except that its files keep what was written.
    pub fn kill(&mut self) {
        self.runtime.take().unwrap().shutdown_timeout(Duration::from_secs(10));
        // The store's own threads end a moment later.
        while lockstep_store::blocks::store::Store::is_in_use(self.data.path()) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Runs a node at this address until it fails.
pub async fn run_node(
    id: u32,
    data: PathBuf,
    address: &str,
    register: Arc<dyn SharedValue>,
) -> Result<(), DaemonError> {
    let listen = async |address| {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    };
    let ((listener, address), nbd) = (listen(address).await, listen("127.0.0.1:0").await);
    let listener = (Listener::new(listener, Service::Storage).unwrap(), address);
    let plan = Plan { id, data, site: String::new(), archive: None, listener, nbd, register };
    run(plan, |_, _| async {}, std::future::pending()).await
}

/// Three nodes.
pub struct Store {
    pub arbiter: Arc<Arbiter>,
    pub nodes: Vec<Node>,
}

impl Store {
    pub fn start() -> Self {
        Self::start_on(["127.0.0.1"; 3])
    }

    pub fn start_on(hosts: [&str; 3]) -> Self {
        let arbiter: Arc<Arbiter> = Arc::default();
        let mut store = Store { arbiter, nodes: Vec::new() };
        hosts.into_iter().for_each(|host| store.add_on(host));
        store
    }

    /// Starts another node.
    pub fn add(&mut self) {
        self.add_on("127.0.0.1");
    }

    fn add_on(&mut self, host: &str) {
        let id = self.nodes.len() as u32 + 1;
        let mut node = Node { id, data: TempDir::new().unwrap(), runtime: None };
        node.start_at(format!("{host}:0"), self.arbiter.clone());
        self.nodes.push(node);
    }

    pub async fn known(&self) -> Known {
        let known = Known::read(self.arbiter.clone()).await.unwrap();
        tokio::spawn(known.clone().follow(Duration::from_millis(100)));
        known
    }
}

/// The mark of a node: the progress of its disk.
pub async fn node_mark(known: &Known, node: u64) -> Version {
    known.mark(known.newest().catalogue.nodes[&node].log_node.0).await.unwrap()
}

/// Waits until the catalogue is as wanted.
pub async fn until(known: &Known, what: &str, is_so: impl Fn(&Catalogue) -> bool) {
    let mut changes = known.changes();
    let waited = timeout(Duration::from_secs(60), changes.wait_for(|newest| is_so(&newest.catalogue))).await;
    assert!(waited.is_ok(), "{what}: {:?}", known.newest());
}
