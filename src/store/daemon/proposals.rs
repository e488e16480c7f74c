//! Writes the proposals of all managers of a node to the catalogue, many in one change.
//!
//! The catalogue is one value, so each change costs the arbiters as much as all volumes together, and makes every other
//! change under way fail. When a host dies, all its chains change at once. If each did so by itself, the work would grow
//! with the cube of their number.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::catalogue::{Catalogue, CatalogueError, Known};
use crate::chain::config::Config;
use crate::marks::Marks;

/// Changes one volume's record, and returns the chain that it has then. It changes nothing if it fails.
type Change = Box<dyn FnMut(&mut Catalogue) -> Result<Config, CatalogueError> + Send>;

enum Request {
    Change(Change, oneshot::Sender<Config>),
    Marks(oneshot::Sender<Arc<Marks>>),
}

/// The managers' way to the arbiter. Each of them has at most one request under way.
pub(super) struct Proposals(mpsc::UnboundedSender<Request>);

impl Proposals {
    /// Also returns the task that talks to the arbiter.
    pub fn new(known: Known) -> (Self, impl Future<Output = ()>) {
        let (sender, requests) = mpsc::unbounded_channel();
        (Proposals(sender), serve(known, requests))
    }

    /// Makes a change, and returns the volume's chain. `None`: the arbiter does not answer, or the volume is deleted.
    pub async fn change(
        &self,
        change: impl FnMut(&mut Catalogue) -> Result<Config, CatalogueError> + Send + 'static,
    ) -> Option<Config> {
        self.ask(|answer| Request::Change(Box::new(change), answer)).await
    }

    /// Reads the marks, in a request that begins after this call. `None`: the arbiter does not answer.
    pub async fn marks(&self) -> Option<Arc<Marks>> {
        self.ask(Request::Marks).await
    }

    async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Option<T> {
        let (answer, answered) = oneshot::channel();
        self.0.send(request(answer)).ok()?;
        answered.await.ok()
    }
}

async fn serve(known: Known, mut requests: mpsc::UnboundedReceiver<Request>) {
    while let Some(first) = requests.recv().await {
        // The timers of all volumes expire together, so the other managers are about to decide too.
        yield_now().await;
        let (mut changes, mut readers) = (Vec::new(), Vec::new());
        for request in std::iter::once(first).chain(std::iter::from_fn(|| requests.try_recv().ok())) {
            match request {
                Request::Change(change, answer) => changes.push((change, answer)),
                Request::Marks(answer) => readers.push(answer),
            }
        }
        let began = Instant::now();
        if !changes.is_empty()
            && let Err(error) = write(&known, changes).await
        {
            tracing::warn!(error = &error as &dyn std::error::Error, "the catalogue cannot be changed now");
        }
        let took = began.elapsed();
        if !readers.is_empty()
            && let Err(error) = read_marks(&known, readers).await
        {
            tracing::warn!(error = &error as &dyn std::error::Error, "the marks cannot be read now");
        }
        // The pause leaves half of the time to other writers. The slower the arbiters are, the larger is the next batch.
        sleep(took).await;
    }
}

async fn write(known: &Known, batch: Vec<(Change, oneshot::Sender<Config>)>) -> Result<(), CatalogueError> {
    let (mut changes, answers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
    let chains =
        known.change(move |new| Ok(Vec::from_iter(changes.iter_mut().map(|change| change(&mut new.catalogue).ok()))));
    for (answer, chain) in answers.into_iter().zip(chains.await?) {
        if let Some(chain) = chain {
            // The volume's task may have ended.
            let _ = answer.send(chain);
        }
    }
    Ok(())
}

async fn read_marks(known: &Known, readers: Vec<oneshot::Sender<Arc<Marks>>>) -> Result<(), CatalogueError> {
    let marks = Arc::new(known.held_marks().await?);
    readers.into_iter().for_each(|reader| drop(reader.send(marks.clone())));
    Ok(())
}
