//! The keeper's thread: it copies the guest's memory, and writes recordings.

use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};

use anyhow::Context;
use lockstep_machine::log::file::LogWriter;
use lockstep_machine::machine::Machine;
use lockstep_machine::machine::pages::Pages;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_os::priority::set_ordinary_priority;

use super::directory::{self, Name};
use super::snapshots::{Changes, Snapshots};
use super::stretch::{BOOT, Cause, Recording, Work};
use super::{Keeper, Saved, Shared};
use crate::console_port::wire::Answer;

/// The state of that thread.
pub struct Worker {
    shared: Arc<Shared>,
    boot: Arc<Boot>,
    pages: Pages,
    directory: PathBuf,
    most_recordings: u32,
    on_saved: Arc<dyn Fn(Saved) + Send + Sync>,
    snapshots: Option<Snapshots>,
}

impl Worker {
    /// The worker for a machine.
    pub fn new(keeper: &Keeper, machine: &Machine, shared: Arc<Shared>) -> Self {
        Worker {
            shared,
            boot: machine.boot().clone(),
            pages: machine.pages(),
            directory: keeper.directory.clone(),
            most_recordings: keeper.limits.recordings,
            on_saved: keeper.on_saved.clone(),
            snapshots: None,
        }
    }

    /// Works until the machine has ended.
    pub fn run(mut self, inbox: &mpsc::Receiver<Work>) {
        set_ordinary_priority();
        for work in inbox {
            match work {
                Work::Copy => {
                    let changes = self.copy().unwrap_or_else(|error| {
                        self.failed(&error);
                        None
                    });
                    self.shared.stretch().copied(changes);
                }
                Work::Complete(number, last, state) => {
                    let completed = self.snapshots.as_mut().map(|all| all.complete(number, last, state));
                    if let Some(Err(error)) = completed {
                        self.failed(&error);
                        self.shared.stretch().pause();
                    }
                }
                Work::StartAt(number) => self.snapshots.iter_mut().for_each(|all| all.start_at(number)),
                Work::Clear => self.snapshots = None,
                Work::Save(recording) => {
                    self.save(recording);
                    self.shared.stretch().saved();
                }
                Work::End => break,
            }
        }
        // The changes of a last copy would keep the guest's memory allocated.
        self.shared.stretch().copied(None);
    }

    fn copy(&mut self) -> anyhow::Result<Option<Changes>> {
        let snapshots = self.snapshots.take().map_or_else(|| Snapshots::new(&self.directory), Ok)?;
        self.snapshots.insert(snapshots).copy(&self.pages, || !self.shared.has_ended.load(Relaxed))
    }

    /// A snapshot has failed, and later ones would lack its pages.
    fn failed(&mut self, error: &anyhow::Error) {
        let directory = self.directory.display();
        tracing::warn!("cannot keep a snapshot in {directory}, so a crash would have no recording: {error:#}");
        self.snapshots = None;
        self.shared.stretch().lose();
    }

    fn save(&self, recording: Recording) {
        let (incident, reason) = match &recording.cause {
            Cause::Incident(incident) => (Some(incident), incident.to_string()),
            Cause::Request(_) => (None, "an operator asked for it".into()),
        };
        let name = Name::new(recording.wall_ns, recording.length_ns, incident);
        if incident.is_some() && directory::has_enough(&self.directory, &name) {
            return tracing::info!("{reason} again; there are enough recordings of that");
        }
        let answer = match self.write(&recording, &name) {
            Ok(path) => {
                directory::tidy(&self.directory, self.most_recordings as usize, &name);
                (self.on_saved)(Saved { name: name.to_string(), reason });
                Answer { accepted: true, text: format!("saved {}", path.display()) }
            }
            Err(error) => {
                let text = format!("cannot save a recording in {}: {error:#}", self.directory.display());
                tracing::warn!("{reason}; {text}");
                Answer { accepted: false, text }
            }
        };
        if let Cause::Request(reply) = recording.cause {
            // The operator may have left.
            let _ = reply.send(answer);
        }
    }

    fn write(&self, recording: &Recording, name: &Name) -> anyhow::Result<PathBuf> {
        let file = directory::create(&self.directory)?;
        let mut log = match recording.snapshot {
            BOOT => LogWriter::new(file.as_file(), &self.boot)?,
            number => {
                let mut log = LogWriter::from_state(file.as_file(), &self.boot)?;
                self.snapshots.as_ref().context("its snapshot is lost")?.write(number, &mut log)?;
                log
            }
        };
        recording.batches.iter().try_for_each(|batch| log.append_encoded(batch.first, batch.count, &batch.bytes))?;
        log.close()?;
        file.as_file().sync_all()?;
        let path = self.directory.join(name.to_string());
        file.persist(&path)?;
        Ok(path)
    }
}
