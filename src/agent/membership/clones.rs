//! Finds out whether another machine already is the member that one claims to be. A clone of a host's VM has its keys,
//! and an older copy of its data.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use futures_util::future::{join, join_all};

use super::local::{self, DATA};
use super::port::{self, Claim};

/// What a clone's daemon waits for.
pub const AWAITED: &str = "a decision: another machine runs with this one's keys, so one is a clone of the other. Shut \
                           the clone down. If that is the other one, then restart this one's unit lockstep-cluster";

/// This file says that the running daemon has found another machine in its place.
fn mark() -> PathBuf {
    Path::new(DATA).join("is-clone")
}

/// Tells the commands on this machine. An error only costs them the explanation.
pub fn set_mark(is_clone: bool) {
    let _ = if is_clone { std::fs::write(mark(), "") } else { std::fs::remove_file(mark()) };
}

/// Whether this machine's daemon has found that.
pub fn is_marked() -> bool {
    mark().exists() && local::has_daemon()
}

/// Whether this computer or one of the `machines` reaches another machine in the claimed place. The claimant itself may
/// have no route to it.
pub async fn is_held(claim: &Claim, machines: &[IpAddr], id: &str) -> bool {
    let asked = machines.iter().map(|machine| port::ask_for_holder(*machine, id, claim));
    let (here, answers) = join(port::finds_holder(claim, id), join_all(asked)).await;
    here || answers.into_iter().flatten().any(|is_held| is_held)
}
