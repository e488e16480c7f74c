//! A console client that records everything it receives, with times.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lockstep_hypervisor::console::client::{Client, Options, What};
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::Status;
use lockstep_os::task::Runtime;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::Namespace;
use tokio::sync::{mpsc, watch};

use crate::{eventually, within};

/// A connection to a live host.
#[derive(Clone, Debug)]
pub struct Attachment {
    /// The time of the connection.
    pub at: Instant,
    /// The host's console port.
    pub address: String,
    /// Its generation.
    pub generation: u64,
    /// The position of the output that follows.
    pub position: u64,
}

/// Everything that a client has received.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// The guest's console output from its first byte on.
    pub output: Vec<u8>,
    /// The time of each part of the output, and the position after it.
    pub pieces: Vec<(Instant, u64)>,
    /// The connections to live hosts.
    pub attached: Vec<Attachment>,
    /// Lost connections: time, address, reason.
    pub lost: Vec<(Instant, String, String)>,
    /// The reason and exit code when the guest ended.
    pub ended: Option<(String, u8)>,
    /// Errors that no client should get: gaps, output at a wrong position, the loss of all hosts.
    pub troubles: Vec<String>,
}

impl Seen {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.output).into_owned()
    }

    /// The time of the first new output from `generation`. Repeated output does not count.
    pub fn first_output_in(&self, generation: u64) -> Option<Instant> {
        let attached = self.attached.iter().find(|attachment| attachment.generation == generation)?;
        self.pieces.iter().find(|(at, end)| *at >= attached.at && *end > attached.position).map(|(at, _)| *at)
    }
}

/// A client with its own thread.
pub struct Console {
    seen: Arc<Mutex<Seen>>,
    keys: Option<mpsc::UnboundedSender<Vec<u8>>>,
    thread: Option<JoinHandle<()>>,
}

fn runtime() -> Runtime {
    Runtime::single_threaded().expect("a runtime")
}

impl Console {
    /// Connects to the host in `addresses` that runs the machine. Output begins with the first byte.
    pub fn attach(addresses: &[String], namespace: Option<&Namespace>) -> Console {
        Self::follow(watch::channel(addresses.into()).1, namespace)
    }

    /// The same for hosts that may change.
    pub fn follow(hosts: watch::Receiver<Vec<String>>, namespace: Option<&Namespace>) -> Console {
        let seen: Arc<Mutex<Seen>> = Arc::default();
        let (keys, mut typed) = mpsc::unbounded_channel::<Vec<u8>>();
        let options = Options { hosts, first_attach: None, ..Options::new([""; 0]) };
        let account = seen.clone();
        let work = move || {
            runtime().block_on(async {
                let mut client = Client::start(None, options).expect("a client starts");
                let keyboard = client.keyboard();
                let mut typing = tokio::spawn(async move {
                    while let Some(bytes) = typed.recv().await {
                        if keyboard.send(&bytes).await.is_err() {
                            // The client has ended. Ignore input until the test drops the sender.
                            while typed.recv().await.is_some() {}
                        }
                    }
                });
                loop {
                    tokio::select! {
                        biased;
                        // The test has dropped the sender of input.
                        _ = &mut typing => return,
                        event = client.next() => match event {
                            Some(event) => note(&mut lock(&account), event.at, event.what),
                            None => { let _ = typing.await; return }
                        },
                    }
                }
            });
        };
        let thread = within(namespace, || std::thread::spawn(work));
        Console { seen, keys: Some(keys), thread: Some(thread) }
    }

    /// Waits until it has a connection to a live host. A host that ends before that leaves it nothing to see.
    #[track_caller]
    pub fn attached(self) -> Console {
        self.sees("the console is attached", |seen| (!seen.attached.is_empty()).then_some(()));
        self
    }

    /// Sends input to the guest.
    pub fn type_bytes(&self, bytes: &[u8]) {
        let keys = self.keys.as_ref().expect("taken away only by drop");
        assert!(keys.send(bytes.to_vec()).is_ok(), "the client's thread is gone");
    }

    /// What it has received. No more is added while the guard exists.
    pub fn seen(&self) -> MutexGuard<'_, Seen> {
        lock(&self.seen)
    }

    /// Waits until `enough` returns a value for what it has received.
    #[track_caller]
    pub fn sees<T>(&self, what: &str, mut enough: impl FnMut(&Seen) -> Option<T>) -> T {
        eventually(what, || {
            let seen = self.seen();
            assert!(seen.troubles.is_empty(), "while waiting for {what}: {:?}\n{}", seen.troubles, seen.text());
            enough(&seen)
        })
    }

    /// Waits until `text` is in the output.
    #[track_caller]
    pub fn shows(&self, text: &str) {
        self.sees(&format!("the console shows {text:?}"), |seen| seen.text().contains(text).then_some(()));
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        drop(self.keys.take());
        if let Some(thread) = self.thread.take() {
            let failed = thread.join().is_err();
            assert!(!failed || std::thread::panicking(), "the client panicked");
        }
        if std::thread::panicking() {
            let seen = self.seen();
            let tail = seen.output.len().saturating_sub(2000);
            eprintln!("---- a console saw {} bytes, the last of them:", seen.output.len());
            eprintln!("{}", String::from_utf8_lossy(&seen.output[tail..]));
            eprintln!("---- attached {:?}\nlost {:?}\nended {:?}", seen.attached, seen.lost, seen.ended);
        }
    }
}

fn lock(seen: &Mutex<Seen>) -> MutexGuard<'_, Seen> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

fn note(seen: &mut Seen, at: Instant, what: What) {
    match what {
        What::Attached { address, generation, position, .. } => {
            seen.attached.push(Attachment { at, address, generation, position });
        }
        What::Lost { address, reason } => seen.lost.push((at, address, reason.to_string())),
        What::Waiting { .. } | What::Unusable { .. } => {}
        What::Output { position, bytes } => {
            if position != seen.output.len() as u64 {
                seen.troubles.push(format!("output at {position}, {} was next", seen.output.len()));
            }
            seen.output.extend(bytes);
            let end = seen.output.len() as u64;
            seen.pieces.push((at, end));
        }
        What::Gap { from, to } => seen.troubles.push(format!("output from {from} to {to} is gone")),
        What::Ended(ended) => seen.ended = Some((ended.reason, ended.code)),
        What::Failed(error) => seen.troubles.push(error.to_string()),
    }
}

/// The status of the host at `address`. `None`: it does not answer.
pub fn status(address: &str, namespace: Option<&Namespace>) -> Option<Status> {
    within(namespace, || runtime().block_on(request::status(address, Duration::from_secs(5))).ok())
}

/// Waits until `wanted` returns a value for a replica's status. Panics if the replica ends.
#[track_caller]
pub fn reports<T: Send>(replica: &Process, what: &str, wanted: impl FnMut(&Status) -> Option<T> + Send) -> T {
    within(replica.namespace(), || runtime().block_on(replica.reports(what, wanted))).unwrap()
}
