//! Tests a log on real processes of storage nodes. They are killed alone, in pairs and all at once, while one host
//! after the other writes. Nothing that was durable is missing afterwards.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_arbiter::SharedValueError;
use lockstep_kernels::random::Random;
use lockstep_store::machine_log::client::{ConfigurationRegister, LogAccess, MachineLog, Progress};
use lockstep_store::machine_log::configuration::{Configuration, Member, Replicas};
use lockstep_store::machine_log::server::Logs;
use lockstep_store::machine_log::writer::Settings;
use lockstep_store::machine_log::{Addresses, NodeId};
use lockstep_store::wire::{Caller, Hello, read};
use lockstep_transport::accept::Acceptor;
use lockstep_transport::{Listener, Service};
use tokio::io::BufReader;
use tokio::sync::watch;
use tokio::time::sleep;

/// The number of the log.
const LOG: u64 = 7;

/// The variable with the directory of a node, for its process.
const NODE: &str = "LOCKSTEP_LOG_NODE";

/// Each node writes its address to a file that is named after its identity.
fn addresses(base: &Path) -> Addresses {
    let base = base.to_owned();
    Arc::new(move |node: NodeId| fs::read_to_string(base.join(format!("{}.address", node.0))).ok())
}

/// The process of a node.
fn storage_node(directory: PathBuf) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let listener = Listener::bind("127.0.0.1:0", Service::Storage).await.unwrap();
        let base = directory.parent().unwrap();
        let logs = Arc::new(Logs::open(&directory.join("logs"), addresses(base)).unwrap());
        fs::write(directory.join("new"), listener.local_addr().unwrap().to_string()).unwrap();
        fs::rename(directory.join("new"), base.join(format!("{}.address", logs.identity().0))).unwrap();
        let mut acceptor = Acceptor::new("hosts");
        let greet = |stream, _| async move {
            let mut stream = BufReader::new(stream);
            let (Hello { caller: Caller::MachineLog { node, log }, .. }, _) = read(&mut stream).await.ok()? else {
                return None;
            };
            Some(((node, log), stream))
        };
        loop {
            let (wanted, stream) = acceptor.next(|| listener.accept(), greet).await;
            let logs = logs.clone();
            tokio::spawn(async move { logs.serve(wanted, stream).await });
        }
    });
}

/// Three nodes. Each has a process while it runs.
struct Nodes {
    base: tempfile::TempDir,
    processes: Vec<Option<Child>>,
}

impl Nodes {
    fn start() -> Nodes {
        let mut nodes = Nodes { base: tempfile::tempdir().unwrap(), processes: vec![None, None, None] };
        (0..3).for_each(|node| nodes.restart(node));
        nodes
    }

    fn restart(&mut self, node: usize) {
        let directory = self.base.path().join(node.to_string());
        fs::create_dir_all(&directory).unwrap();
        let process = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "nodes::a_flipped_bit_is_repaired_from_another_node"])
            .env(NODE, directory)
            .stdout(Stdio::null())
            .spawn();
        self.processes[node] = Some(process.unwrap());
    }

    fn kill(&mut self, node: usize) {
        if let Some(mut process) = self.processes[node].take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        (0..3).for_each(|node| self.kill(node));
    }
}

struct Register(Mutex<Configuration>);

impl ConfigurationRegister for Register {
    fn read(&self) -> Result<Configuration, SharedValueError> {
        Ok(self.0.lock().unwrap().clone())
    }

    fn set(&self, next: Configuration) -> Result<Configuration, SharedValueError> {
        let mut held = self.0.lock().unwrap();
        if next.epoch == held.epoch + 1 {
            *held = next;
        }
        Ok(held.clone())
    }
}

/// A host with the content of its log: one number for each entry.
struct Host {
    log: MachineLog,
    content: Vec<u64>,
    progress: watch::Receiver<Progress>,
}

impl Host {
    /// Wins a generation, and reads the log.
    async fn take_over(access: &LogAccess, generation: u64) -> Host {
        let log = access.recover(generation).await.unwrap();
        let end = log.recovered().end;
        let mut reader = access.read(log.configuration().token(), log.configuration(), 0, end);
        let mut content = vec![];
        while let Some(batch) = reader.next().await.unwrap() {
            assert_eq!(batch.first, content.len() as u64);
            content.extend(batch.bytes.chunks(8).map(|entry| u64::from_le_bytes(entry.try_into().unwrap())));
        }
        assert_eq!(content.len() as u64, end);
        Host { progress: log.progress(), log, content }
    }

    /// Appends as many batches of up to `entries` entries.
    fn append(&mut self, random: &mut Random, batches: u64, entries: u64) {
        for _ in 0..batches {
            let entries: Vec<u64> = (0..random.range(entries / 2, entries)).map(|_| random.next_u64()).collect();
            let bytes: Vec<u8> = entries.iter().flat_map(|entry| entry.to_le_bytes()).collect();
            self.log.append(entries.len() as u32, bytes.into());
            self.content.extend(entries);
        }
    }

    async fn all_is_durable(&mut self) {
        let end = self.content.len() as u64;
        self.progress.wait_for(|progress| progress.durable == Some(end)).await.unwrap();
    }

    /// What this host may have told to clients.
    fn durable(&self) -> &[u64] {
        &self.content[..self.progress.borrow().durable.unwrap_or(0) as usize]
    }
}

/// A log on three nodes.
async fn log_on(nodes: &Nodes) -> LogAccess {
    let identity = |file: fs::DirEntry| {
        let node = file.file_name().to_str()?.strip_suffix(".address")?.parse().ok()?;
        Some(Member { node: NodeId(node), site: String::new() })
    };
    let members = || fs::read_dir(nodes.base.path()).unwrap().filter_map(|file| identity(file.unwrap()));
    while members().count() < 3 {
        sleep(Duration::from_millis(10)).await;
    }
    let first = Configuration::first(Replicas::new(members().collect(), 2).unwrap());
    LogAccess {
        log: LOG,
        addresses: addresses(nodes.base.path()),
        register: Arc::new(Register(Mutex::new(first))),
        settings: Settings::default(),
    }
}

#[test]
fn a_flipped_bit_is_repaired_from_another_node() {
    // The nodes of all tests begin here.
    if let Some(directory) = std::env::var_os(NODE) {
        return storage_node(directory.into());
    }
    let nodes = Nodes::start();
    let directory = nodes.base.path().join(format!("0/logs/{LOG:016x}"));
    let segment = || {
        let files = fs::read_dir(&directory).into_iter().flatten().map(|file| file.unwrap().path());
        files.filter(|path| path.extension().is_some_and(|extension| extension == "log")).max()
    };
    let read = || segment().and_then(|path| fs::read(path).ok()).unwrap_or_default();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut host = Host::take_over(&log_on(&nodes).await, 1).await;
        // A single batch: most of the file is its content.
        host.append(&mut Random::new(1), 1, 2000);
        while read().len() < 8000 {
            sleep(Duration::from_millis(10)).await;
        }
        let good = read()[4000];
        let file = fs::OpenOptions::new().write(true).open(segment().unwrap()).unwrap();
        file.write_all_at(&[good ^ 1], 4000).unwrap();
        while read()[4000] != good {
            sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn nothing_durable_is_missing_whichever_processes_are_killed() {
    let mut nodes = Nodes::start();
    let rounds = std::env::var("LOCKSTEP_ROUNDS").map_or(3, |rounds| rounds.parse().unwrap());
    let mut random = Random::new(rounds);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let access = log_on(&nodes).await;
        let mut earlier: Option<Host> = None;
        for generation in 1..=rounds {
            let mut host = Host::take_over(&access, generation).await;
            if let Some(mut earlier) = earlier.take() {
                // It was at work until now, and learns it from the nodes.
                earlier.append(&mut random, 1, 20);
                earlier.progress.wait_for(|progress| progress.fenced.is_some()).await.unwrap();
                let durable = earlier.durable();
                assert_eq!(host.content.get(..durable.len()), Some(durable), "generation {generation}");
            }
            // A recovery that copies for long leaves the rest to the writer. Until then the log needs all that have it.
            host.progress.wait_for(|progress| progress.durable.is_some()).await.unwrap();
            let one = random.range(0, 3) as usize;
            let other = (one + 1) % 3;
            host.append(&mut random, 200, 20);
            nodes.kill(one);
            host.append(&mut random, 200, 20);
            host.all_is_durable().await;
            nodes.kill(other);
            host.append(&mut random, 20, 20);
            nodes.restart(other);
            host.all_is_durable().await;
            nodes.restart(one);
            host.append(&mut random, 200, 20);
            (0..3).for_each(|node| nodes.kill(node));
            (0..3).for_each(|node| nodes.restart(node));
            println!("generation {generation}: {} entries, {} durable", host.content.len(), host.durable().len());
            earlier = Some(host);
        }
    });
}
