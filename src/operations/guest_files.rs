//! Reads a file of a running guest.

use std::fs::File;
use std::io::{Seek, Write};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_abi::exec::field;
use lockstep_cluster::state::consoles;
use lockstep_hypervisor::console::exec::client::{Output, Process, Wishes};
use lockstep_machine::machine::interface::Stream;
use tokio::sync::watch;
use tokio::time::timeout;

use super::orders::Managed;
use super::volumes::data_directory;

/// How long the guest may be silent.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The [tree](lockstep_abi::exec::tree) at `path` in a `container` of a VM, in a temporary file. An empty `container` is
/// its only one. `None`: there is no such path.
pub async fn read(managed: &Managed, vm: &str, container: &str, path: &str) -> anyhow::Result<Option<File>> {
    let hosts = consoles::follow_registered(vm, &managed.arbiter).await?;
    let mut fields = vec![(field::READ, path.as_bytes()), (field::FOLLOW, b"")];
    fields.extend((!container.is_empty()).then_some((field::CONTAINER, container.as_bytes())));
    let (_wish, wishes) = watch::channel(Wishes::default());
    let Process { mut output, task, .. } = Process::start(Some(vm), hosts, fields, wishes, TIMEOUT)?;
    let mut tree = tempfile::tempfile_in(data_directory("compose")?)?;
    let absent = std::io::Error::from(nix::errno::Errno::ENOENT).to_string();
    while let Some(next) = timeout(TIMEOUT, output.recv()).await.ok().context("the guest may be paused")? {
        match next {
            Output::Bytes(Stream::Output, bytes) => tree.write_all(&bytes)?,
            Output::Bytes(..) => {}
            // The client has put the error's number into the text.
            Output::Failed(text) if text.ends_with(&absent) => return Ok(None),
            Output::Failed(text) => bail!("{text}"),
            Output::Exit(status) => {
                ensure!(status == 0, "the copy was killed in the guest (status {status})");
                tree.rewind()?;
                return Ok(Some(tree));
            }
        }
    }
    task.await??;
    bail!("the guest has hung up")
}
