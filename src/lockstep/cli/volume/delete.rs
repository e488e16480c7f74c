//! `lockstep volume delete` for a volume of storage nodes.

use anyhow::bail;
use lockstep_operations::volumes;

use super::{CatalogueArgs, local};

/// Deletes a volume, unless a VM needs it.
pub(super) async fn run(args: &CatalogueArgs, name: String, force: bool) -> anyhow::Result<()> {
    let known = args.read().await?;
    if !known.newest().catalogue.volumes.contains_key(&name) && local::has(&name) {
        bail!("the storage nodes have no volume `{name}`, but this host has: add --local");
    }
    volumes::delete(&args.arbiter, &known, &name, force).await
}
