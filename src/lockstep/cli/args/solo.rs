//! The options of `run` and `record` besides those of the machine.

use std::sync::{Arc, Mutex};

use lockstep_operations::networks::local::Joined;

use super::http::HttpArgs;
use super::keep::{KeepArgs, Keeping};
use super::limits::LimitArgs;
use super::overwrite::Overwrite;

/// Options of `run` and `record` besides those of the machine.
#[derive(Clone, Debug, clap::Args)]
pub struct SoloArgs {
    /// Also serve the console and `lockstep status` on this address
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    pub control: String,
    /// Do not show the console on this terminal
    #[arg(long)]
    pub detached: bool,
    #[command(flatten)]
    pub docker: DockerArgs,
    #[command(flatten)]
    pub overwrite: Overwrite,
    #[command(flatten)]
    pub http: HttpArgs,
    #[command(flatten)]
    pub keep: KeepArgs,
    #[command(flatten)]
    pub limits: LimitArgs,
    #[arg(skip)]
    pub keeping: Option<Keeping>,
}

/// The options of `docker run` that concern the command itself.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct DockerArgs {
    /// Run in the background, and print the console port. After its end, `lockstep ps -a` has its exit status and
    /// `lockstep logs` its output
    #[arg(short, long)]
    pub detach: bool,
    /// As in Docker; the program always gets standard input
    #[arg(short, long)]
    pub interactive: bool,
    /// Give a Linux program a terminal as its output, even if lockstep's own is none
    #[arg(short, long)]
    pub tty: bool,
    /// Keep neither output nor status after the end of -d. Do not warn that a VOLUME without -v is lost then
    #[arg(long)]
    pub rm: bool,
    /// The VM's place in the networks of this host, until its card takes it.
    #[arg(skip)]
    pub(in crate::cli) joined: Arc<Mutex<Option<Joined>>>,
}
