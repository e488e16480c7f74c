//! The last lines of a VM's output, or of one of the services that share it.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::anyhow;
use lockstep_cluster::state::{View, Vm};
use lockstep_machine::machine::interface::Stream;
use lockstep_operations::console_output::ConsoleOutput;
use lockstep_operations::logs::tail::Tail;
use lockstep_operations::logs::{Listing, Reader};
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use super::source::Latest;
use super::{Refused, find, unavailable};

const MAX_LINES: usize = 200;
const MAX_BYTES: usize = 64 << 10;
/// How long the hosts may take to give the output.
const TIMEOUT: Duration = Duration::from_secs(5);
/// So many services are followed. The output of any other is read from its start.
const MAX_TAILS: usize = 8;

/// A service: its VM's name, the `id` that tells that VM from an earlier one, and its own name.
type Key = (String, Option<u32>, String);

/// See the module.
#[derive(Default)]
pub struct Outputs {
    latest: Latest<Result<Value, String>>,
    /// The service that was asked for last comes first.
    tails: Mutex<VecDeque<(Key, Tail)>>,
}

impl Outputs {
    /// The last lines, as parts of one stream each.
    pub async fn of(&self, view: &View, name: &str, service: Option<&str>) -> Result<Value, Refused> {
        let vm = find(view, name, service)?;
        let read = async {
            match service {
                Some(service) => self.of_service(view, name, vm, service).await,
                None => of_vm(view, name, vm).await,
            }
        };
        let read = async {
            let read = timeout(TIMEOUT, read).await.unwrap_or_else(|_| Err(anyhow!("its hosts do not answer")));
            read.map_err(|error| format!("{error:#}"))
        };
        self.latest.get(&format!("{name:?} {service:?}"), read).await.map_err(unavailable)
    }

    async fn of_service(&self, view: &View, name: &str, vm: &Vm, service: &str) -> anyhow::Result<Value> {
        let listing = listing(view, name).await?;
        let key = (name.to_owned(), vm.spec.as_ref().and_then(|spec| spec.is.id), service.to_owned());
        let mut tails = self.tails.lock().await;
        let known = tails.iter().position(|(other, _)| *other == key).and_then(|index| tails.remove(index));
        tails.push_front(known.unwrap_or_else(|| (key, Tail::new(name, service, MAX_LINES))));
        tails.truncate(MAX_TAILS);
        let (_, tail) = &mut tails[0];
        tail.update(&listing).await?;
        Ok(parts(tail.lines()))
    }
}

/// Fails if no host answers.
async fn listing(view: &View, name: &str) -> anyhow::Result<Listing> {
    let listing = Listing::of(view, name).await;
    if let (0, Some((host, why))) = (listing.answers, listing.failures.first()) {
        anyhow::bail!("{host}: {why}");
    }
    Ok(listing)
}

async fn of_vm(view: &View, name: &str, vm: &Vm) -> anyhow::Result<Value> {
    let pieces = if vm.spec.as_ref().is_some_and(|spec| spec.is.guest.is_some()) {
        Reader::new(name).tail(&listing(view, name).await?, MAX_LINES, MAX_BYTES).await?
    } else {
        let consoles: Vec<String> = vm.replicas.iter().map(|replica| replica.control.clone()).collect();
        anyhow::ensure!(vm.runner().is_some(), "no host runs it");
        ConsoleOutput::attach_to(Some(name), watch::channel(consoles).1, MAX_LINES).await?.1
    };
    Ok(parts(pieces.iter().map(|piece| (piece.stream, &piece.bytes[..]))))
}

/// The end of some output. Neighbours of one stream are joined, because a character may reach over two of them.
fn parts<'a>(pieces: impl DoubleEndedIterator<Item = (Stream, &'a [u8])>) -> Value {
    let (mut parts, mut room) = (Vec::<(Stream, Vec<u8>)>::new(), MAX_BYTES);
    for (stream, bytes) in pieces.rev() {
        let bytes = &bytes[bytes.len().saturating_sub(room)..];
        room -= bytes.len();
        match parts.last_mut() {
            Some((later, text)) if *later == stream => drop(text.splice(..0, bytes.iter().copied())),
            _ => parts.extend((!bytes.is_empty()).then(|| (stream, bytes.to_vec()))),
        }
    }
    let part = |(stream, text): &(Stream, Vec<u8>)| {
        let stream = if *stream == Stream::Error { "stderr" } else { "stdout" };
        json!({ "stream": stream, "text": String::from_utf8_lossy(text) })
    };
    parts.iter().rev().map(part).collect()
}
