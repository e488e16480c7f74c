//! Lets the ZooKeeper client reach a server by TLS. The client can connect by itself only; with its own TLS, it would
//! not check the server's role, and bring a second implementation of all algorithms. So it connects to this process,
//! which passes the data on, and takes over the [pings]. That connection is plain text, so it is a Unix socket
//! (`src/patches/async-net`): others can read the loopback device.

use std::io;

use lockstep_os::task;
use lockstep_transport::Stream;
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::{CONNECT_PATIENCE, pings};

/// The answer to a client whose session has expired. All is zero but the lengths of the frame and of the password.
const EXPIRED: [u8; 41] = {
    let mut frame = [0; 41];
    (frame[3], frame[23]) = (37, 16);
    frame
};

/// Returns an address for one connection of this process, which then leads to the other end of `server`.
pub async fn open(server: Stream) -> io::Result<String> {
    #[allow(clippy::disallowed_methods, reason = "nothing of the protocol depends on it")]
    let name = format!("lockstep-arbiter-{:016x}", getrandom::u64()?);
    let listener = UnixListener::bind(format!("\0{name}"))?;
    task::spawn(async move {
        let mut client = accept_own(&listener).await?;
        if pings::carry(&mut client, server).await.is_ok() {
            return Ok(());
        }
        // The client would try to connect again for as long as it believes its session to last.
        let _ = client.shutdown().await;
        let mut again = accept_own(&listener).await?;
        drop(listener);
        again.write_all(&EXPIRED).await?;
        timeout(CONNECT_PATIENCE, tokio::io::copy(&mut again, &mut tokio::io::sink())).await?.map(drop)
    });
    Ok(format!("@{name}"))
}

/// Accepts one connection of this process. Other users of this host must not use this process's keys.
async fn accept_own(listener: &UnixListener) -> io::Result<UnixStream> {
    loop {
        let (client, _) = timeout(CONNECT_PATIENCE, listener.accept()).await??;
        if client.peer_cred()?.pid() == Some(std::process::id().cast_signed()) {
            return Ok(client);
        }
    }
}
