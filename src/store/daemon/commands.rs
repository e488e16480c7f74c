//! A thread that carries out the commands to the storage of one volume, in their order. A read only waits for commands
//! that were given before it.

use std::future::Future;
use std::io;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::task::spawn_blocking;

use crate::blocks::access::StoredVolume;
use crate::blocks::error::StoreError;
use crate::chain::storage::{Command, Storage};

/// A part of the memory for incoming data. It is given back when this is dropped.
pub type Memory = Option<OwnedSemaphorePermit>;

/// See the module.
pub struct Commands {
    queue: mpsc::Sender<(Command, Memory)>,
    given: u64,
    done: watch::Receiver<u64>,
    thread: JoinHandle<()>,
}

impl Commands {
    /// Starts the thread. After an error of the storage it calls `failed`, and ends.
    pub fn start(storage: Arc<StoredVolume>, failed: impl FnOnce(StoreError) + Send + 'static) -> io::Result<Self> {
        let (queue, commands) = mpsc::channel();
        let (told, done) = watch::channel(0);
        let work = move || {
            for (command, memory) in commands {
                if let Err(error) = storage.give(command) {
                    return failed(error);
                }
                drop(memory);
                told.send_modify(|done| *done += 1);
            }
        };
        let thread = thread::Builder::new().name("volume".into()).spawn(work)?;
        Ok(Commands { queue, given: 0, done, thread })
    }

    /// Adds a command.
    pub fn give(&mut self, command: Command, memory: Memory) {
        self.given += 1;
        // If the thread has ended, the node is about to end too.
        let _ = self.queue.send((command, memory));
    }

    /// Waits until everything that was given before this call is done. `false`: the storage has failed.
    pub fn done(&self) -> impl Future<Output = bool> + Send + 'static {
        let (given, mut done) = (self.given, self.done.clone());
        async move { done.wait_for(|done| *done >= given).await.is_ok() }
    }

    /// Ends the thread after the commands that it has.
    pub async fn end(self) {
        drop(self.queue);
        let _ = spawn_blocking(|| self.thread.join()).await;
    }
}
