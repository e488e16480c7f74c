//! Downloads blobs into the store. A download that was interrupted is resumed, also by a later process.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};

use anyhow::{Context, anyhow, ensure};

use super::client::{Client, header};
use super::retry::{Failure, retrying};
use super::{Progress, Report, hash};
use crate::oci::{Descriptor, Digest};
use crate::store::Store;

/// The number of layers that are downloaded at once, as in Docker.
const AT_ONCE: usize = 3;

fn is_intact(path: &Path, blob: &Descriptor) -> bool {
    hash::of_file(path, &blob.digest).is_ok_and(|found| found == blob.digest)
}

/// Gets the layers that the store lacks, except those that it has `listed`.
pub(super) fn get_layers(
    client: &Client,
    store: &Store,
    layers: &[Descriptor],
    listed: &BTreeSet<&Digest>,
    report: Report,
) -> anyhow::Result<()> {
    let distinct: BTreeMap<_, _> = layers.iter().map(|layer| (&layer.digest, layer)).collect();
    let all = distinct.len();
    let needed = distinct.into_values().filter(|layer| !listed.contains(&layer.digest));
    let missing = needed.filter(|layer| !is_intact(&store.blob(&layer.digest), layer));
    let missing: Vec<(&Descriptor, AtomicU64)> = missing.map(|layer| (layer, AtomicU64::new(0))).collect();
    report(Progress::Layers { missing: missing.len(), all, bytes: missing.iter().map(|(layer, _)| layer.size).sum() });
    let (next, has_failed) = (AtomicUsize::new(0), AtomicBool::new(false));
    let work = || {
        while let Some((layer, done)) = missing.get(next.fetch_add(1, Relaxed)).filter(|_| !has_failed.load(Relaxed)) {
            let reached = |bytes| {
                done.store(bytes, Relaxed);
                report(Progress::Downloaded(missing.iter().map(|(_, done)| done.load(Relaxed)).sum()));
            };
            get(client, store, layer, report, &reached).inspect_err(|_| has_failed.store(true, Relaxed))?;
        }
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let workers = [(); AT_ONCE].map(|()| scope.spawn(work));
        workers.map(|worker| worker.join().expect("a download does not panic")).into_iter().collect()
    })
}

/// Gets a blob, unless the store has it. `reached` is told how many of its bytes are here.
pub(super) fn get(
    client: &Client,
    store: &Store,
    blob: &Descriptor,
    report: Report,
    reached: &dyn Fn(u64),
) -> anyhow::Result<()> {
    hash::Hasher::new(blob.digest.parts().0)?;
    let path = store.blob(&blob.digest);
    // Another process may pull the same blob.
    let lock = File::create(path.with_extension("lock")).and_then(|lock| lock.lock().map(|()| lock));
    let _lock = lock.with_context(|| format!("cannot write {}", path.display()))?;
    if is_intact(&path, blob) {
        reached(blob.size);
        return Ok(());
    }
    let partial = path.with_extension("partial");
    let mut file = File::options().append(true).create(true).open(&partial)?;
    let download = |file: &mut File| {
        let mut furthest = 0;
        retrying(report, || resume(client, blob, file, &mut furthest, reached))
            .with_context(|| format!("cannot download {}", blob.digest.short()))?;
        hash::of_file(&partial, &blob.digest)
    };
    let is_resumed = file.metadata()?.len() > 0;
    let mut found = download(&mut file)?;
    if found != blob.digest && is_resumed {
        // What an earlier process left may not have reached the disk.
        file.set_len(0)?;
        found = download(&mut file)?;
    }
    if found != blob.digest {
        fs::remove_file(&partial)?;
    }
    ensure!(found == blob.digest, "the blob {} arrived with the digest {found}", blob.digest);
    Ok(fs::rename(partial, path)?)
}

/// Appends the rest of a blob to `file`. `furthest`: the most bytes that any attempt has reached.
fn resume(
    client: &Client,
    blob: &Descriptor,
    file: &mut File,
    furthest: &mut u64,
    reached: &dyn Fn(u64),
) -> Result<(), Failure> {
    let written = |error| Failure::Permanent(anyhow::Error::new(error).context("cannot write to the store"));
    let mut at = file.metadata().map_err(written)?.len();
    if at >= blob.size {
        return Ok(());
    }
    let response = client.blob(&blob.digest, at)?;
    if response.status() != 206 {
        // The server ignores ranges.
        at = 0;
        file.set_len(0).map_err(written)?;
    } else if !header(&response, "content-range").is_some_and(|range| range.starts_with(&format!("bytes {at}-"))) {
        file.set_len(0).map_err(written)?;
        return Err(Failure::Transient(anyhow!("the registry sent another range than it was asked for"), None));
    }
    let mut body = response.into_body().into_reader().take(blob.size - at);
    let mut buffer = vec![0; 128 << 10];
    while at < blob.size {
        let error = match body.read(&mut buffer) {
            Ok(0) => anyhow!("the connection was closed"),
            Ok(length) => {
                file.write_all(&buffer[..length]).map_err(written)?;
                at += length as u64;
                reached(at);
                continue;
            }
            Err(error) => error.into(),
        };
        let error = error.context(format!("{} broke off after {at} of {} bytes", blob.digest.short(), blob.size));
        let is_further = at > *furthest;
        *furthest = at.max(*furthest);
        return Err(if is_further { Failure::Interrupted(error) } else { Failure::Transient(error, None) });
    }
    Ok(())
}
