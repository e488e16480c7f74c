//! `lockstep inspect`: prints all that is known about VMs and images.

use std::process::ExitCode;

use anyhow::Context;
use lockstep_admin::lookup::{Access, NoSuchVm, Scope, Target};
use serde_json::Value;

use super::args::hosts::LookupArgs;
use super::several::for_each;

/// Print the settings and the state of VMs or pulled images, as a JSON array.
///
/// A VM has the fields of `lockstep vms --json`, not Docker's. Unlike there, its commands and health checks are not
/// masked. One of `run -d` has its exit status in `run`.
#[derive(Clone, Debug, clap::Args)]
pub struct InspectArgs {
    /// Their names
    #[arg(value_name = "VM|IMAGE", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    lookup: LookupArgs,
}

/// Runs `lockstep inspect`.
pub fn run(args: InspectArgs) -> anyhow::Result<ExitCode> {
    let (scope, mut objects) = (args.lookup.scope(), Vec::new());
    let status = for_each(&args.names, async |name| {
        let missing = || format!("there is no VM or image `{name}` (lockstep ps -a, lockstep images)");
        objects.push(match vm(&scope, name).await? {
            Some(vm) => vm,
            None => super::image::inspect(name)?.with_context(missing)?,
        });
        Ok(ExitCode::SUCCESS)
    })?;
    super::print(&format!("{:#}\n", Value::from(objects)))?;
    Ok(status)
}

async fn vm(scope: &Scope, name: &str) -> anyhow::Result<Option<Value>> {
    match scope.find(name, Access::Read).await {
        // `redis:7` looks like a console port.
        Ok(Target::Ports(_)) => Ok(None),
        Ok(target) => Ok(target.observe().await?.map(|(listing, name)| listing.details(&name))),
        Err(error) if error.is::<NoSuchVm>() => Ok(None),
        Err(error) => Err(error),
    }
}
