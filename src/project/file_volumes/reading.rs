//! Reads the volume of a mounted file, which a guest may be writing.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use lockstep_abi::exec::pod::SYNC;
use lockstep_backup::snapshots::{Kind, Settings, Snapshots};
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_ext4::{FileSystem, is_blank};
use lockstep_tree::kept_file::State;
use lockstep_tree::read_only::Device;
use tokio::time::timeout;

use crate::Stack;

/// How long a comparison may delay a command.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Calls `read` with a volume as of one moment, on a thread that may block. `None`: it is blank.
pub(crate) async fn with_volume<T: Send + 'static>(
    stack: &Stack<'_>,
    volume: &str,
    read: impl FnOnce(&mut FileSystem<Device>) -> anyhow::Result<Option<T>> + Send + 'static,
) -> anyhow::Result<Option<T>> {
    let snapshots = Snapshots::open(&stack.managed.writer.sessions).await?;
    let volumes = BTreeSet::from([volume.to_owned()]);
    let snapshot = snapshots.take_with(&stack.owner(), Kind::Backup, &Settings::default(), &volumes).await?;
    let result = async {
        let device = snapshots.open_volume(&snapshot, volume).await?.into_device();
        let mut own = device.clone();
        let result = on_a_thread(move || match is_blank(&mut own)? {
            true => Ok(None),
            false => read(&mut FileSystem::mount(own, true)?),
        });
        let result = result.await;
        device.check().and(result)
    };
    let result = result.await;
    snapshots.delete(&snapshot).await.unwrap_or_else(|left| note!("warning: {left:#}"));
    result
}

/// See [`State::read`].
pub(super) async fn state(stack: &Stack<'_>, volume: &str, expected: Option<&str>) -> anyhow::Result<Option<State>> {
    for (name, vm) in stack.managed.view()?.vms.iter().filter(|(_, vm)| vm.runner().is_some()) {
        if vm.spec.as_ref().is_some_and(|spec| spec.is.volumes().contains(volume)) {
            // A paused guest does not answer, and its volume then has an earlier version.
            _ = stack.order(name, SYNC, "", 0).await;
        }
    }
    let expected = expected.map(str::to_owned);
    let read = with_volume(stack, volume, move |system| State::read(system, expected.as_deref()));
    timeout(TIMEOUT, Box::pin(read)).await.ok().context("the volume does not answer")?
}
