//! Decides which host of a pair keeps the last stretch. A primary leaves that to its backup as soon as the backup has
//! all that the primary has, and does it itself whenever no backup does.

use std::sync::Arc;
use std::time::Duration;

use lockstep_replication::phase::Phase;

use super::control::HostControl;
use crate::control::handler::ControlHandler;
use crate::control::request;
use crate::keeper::Keeper;
use crate::status::Role;

/// Time between two questions to the backup, while this host keeps the stretch and while the backup does.
const ASK_EVERY: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(10)];

/// How long the backup may take to answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// Lets `keeper` rest and resume, for ever.
pub async fn follow(keeper: Arc<Keeper>, control: Arc<HostControl>) {
    let mut summary = control.summary();
    loop {
        let pause = look(&keeper, &control);
        tokio::select! {
            _ = summary.changed() => {}
            () = async { tokio::time::sleep(pause.await).await } => {}
        }
    }
}

/// Returns the time until the next look.
async fn look(keeper: &Keeper, control: &HostControl) -> Duration {
    let own = control.status();
    let Some(address) = own.peer_control.as_ref().filter(|_| own.state == Phase::Protected) else {
        keeper.resume();
        return Duration::MAX;
    };
    // Without an answer, nothing changes. A backup that has failed ends the protection.
    let Ok(peer) = request::status(address, PATIENCE).await else { return ASK_EVERY[0] };
    // An address on loopback may lead to another process here than it does on the backup's host.
    let is_backup = peer.role == Role::Backup && peer.vm == own.vm && peer.generation == own.generation;
    match peer.stretch.filter(|_| is_backup) {
        Some(stretch) => ASK_EVERY[usize::from(keeper.is_covered_by(&stretch) && keeper.rest())],
        None => {
            keeper.resume();
            ASK_EVERY[0]
        }
    }
}
