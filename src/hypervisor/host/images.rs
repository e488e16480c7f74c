//! Opens the root images that are attached to a running guest, before its machine needs them.
//!
//! Opening an image reads all of it. So that happens on another thread, and on both hosts at once. The primary's
//! driver logs the attachment only afterwards.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lockstep_image::roots::RootId;
use lockstep_machine::machine::root_image::{self, RootImage};
use lockstep_machine::machine::snapshot::RootImageId;
use lockstep_replication::phase::Phase;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::control::{HostControl, Reply, Request, Summary};
use crate::console_port::Port;
use crate::console_port::wire::Command;
use crate::control::handler::ControlHandler;

/// How long this host's agent may take to fetch an image, and how often its file is looked for.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long the backup may take to get an image and to open it.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a pair may take to notice that its backup does not answer because it is lost.
const LOSS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an image stays open although no machine has it.
pub(super) const KEPT_OPEN: Duration = Duration::from_secs(60);

/// An image that both hosts have open.
#[derive(Debug)]
pub struct Opened {
    pub(super) image: Arc<RootImage>,
    /// The pair's generation when its backup was asked. A later one may have another backup.
    pub(super) generation: u64,
}

/// Whether a host in this phase runs the guest, and its backup is neither coming nor going.
pub fn is_steady(phase: Phase) -> bool {
    matches!(phase, Phase::Protected | Phase::Unprotected)
}

/// Opens an image, once this host has it.
pub(super) async fn open(id: RootImageId) -> Result<Arc<RootImage>, String> {
    let (since, file) = (Instant::now(), root_image::path_at_agent(id));
    let is_awaited = || !root_image::is_open(id) && file.as_ref().is_some_and(|file| !file.exists());
    while is_awaited() && since.elapsed() < FETCH_TIMEOUT {
        sleep(POLL_INTERVAL).await;
    }
    // A request for an image that is being opened waits for that, instead of reading it too.
    static OPENING: Mutex<()> = Mutex::const_new(());
    let _turn = OPENING.lock().await;
    let found = spawn_blocking(move || root_image::find_here(id)).await.ok().flatten();
    found.ok_or_else(|| format!("it has no intact copy of the root image {}", RootId::from(id)))
}

/// Carries out [`Command::OpenImage`].
pub(super) async fn open_ahead(control: Arc<HostControl>, id: RootImageId, reply: Reply) {
    match open(id).await {
        Ok(image) => {
            control.keep_open(vec![image]);
            reply.accept("the image is open".into());
        }
        Err(why) => reply.refuse(why),
    }
}

/// Carries out [`Command::AttachImage`], as far as that needs no driver.
pub(super) async fn attach(control: Arc<HostControl>, id: RootImageId, reply: Reply) {
    match open_on_both(&control, id).await {
        Ok(opened) => control.ask(Request::Attach(opened, reply)),
        Err(why) => reply.refuse(why),
    }
}

async fn open_on_both(control: &HostControl, id: RootImageId) -> Result<Opened, String> {
    let mut summary = control.summary();
    // A backup that is joining has opened only the images that the guest had when it came.
    let _ = timeout(FETCH_TIMEOUT, summary.wait_for(|it: &Summary| is_steady(it.state))).await;
    let status = control.status();
    let backup = status.peer.as_ref().zip(status.peer_control.as_ref()).filter(|_| status.state == Phase::Protected);
    let on_backup = async {
        let Some((host, address)) = backup else { return Ok(()) };
        let mut is_replaced = async || _ = summary.wait_for(|it| it.generation != status.generation).await;
        let answer = tokio::select! {
            answer = Port::of(&status.vm, address).command(Command::OpenImage(id), BACKUP_TIMEOUT) => answer,
            () = is_replaced() => return Err("the standby has changed".into()),
        };
        match answer {
            Ok(answer) if answer.accepted => Ok(()),
            Ok(answer) => Err(format!("the standby on {host}: {}", answer.text)),
            Err(error) => {
                let _ = timeout(LOSS_TIMEOUT, is_replaced()).await;
                Err(format!("the standby on {host}: {error}"))
            }
        }
    };
    let here = async { open(id).await.map_err(|why| format!("the primary on {}: {why}", status.host)) };
    let (image, ()) = tokio::try_join!(here, on_backup)?;
    Ok(Opened { image, generation: status.generation })
}
