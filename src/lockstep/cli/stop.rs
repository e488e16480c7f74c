//! `lockstep stop`: ends a guest, by itself or by force.

use std::process::ExitCode;
use std::time::Duration;

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::operations::orders::Managed;
use lockstep_cluster::operations::stop;
use lockstep_hypervisor::control::commands::stop_at;
use lockstep_hypervisor::process::{GRACE, runtime};
use lockstep_hypervisor::units;

use super::args::hosts::Hosts;

/// Stop a machine, on both hosts of a pair.
///
/// A Linux program first gets SIGTERM, and some time to end by itself.
#[derive(Clone, Debug, clap::Args)]
pub struct StopArgs {
    #[command(flatten)]
    hosts: Hosts,
    /// Seconds until a program that does not end by itself is stopped; 0: at once
    #[arg(long, value_name = "SECONDS", value_parser = units::duration, default_value = &*GRACE.as_secs().to_string().leak())]
    grace: Duration,
}

/// Runs `lockstep stop`.
pub fn run(args: StopArgs) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(stop(&args.hosts, args.grace))
}

pub(super) async fn stop(hosts: &Hosts, grace: Duration) -> anyhow::Result<ExitCode> {
    if let Some((name, arbiter @ ArbiterUri::ZooKeeper(_))) = hosts.named()? {
        return stop::stop(name, &Managed::open(arbiter).await?, grace).await;
    }
    stop_at(&hosts.addresses().await?, grace).await.map(|()| ExitCode::SUCCESS)
}
