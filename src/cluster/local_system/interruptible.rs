//! Long work of a command that a signal may end.

use anyhow::bail;
use lockstep_hypervisor::process::signalled;

/// Fails at a signal, so that the caller can clean up.
pub async fn until_signal<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::select! {
        _ = signalled() => bail!("interrupted"),
        result = work => result,
    }
}

/// Like `until_signal`, for a command that can be repeated. What it has ordered goes on.
pub async fn resumable<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::select! {
        biased;
        _ = signalled() => bail!("interrupted: the same command goes on from here"),
        result = work => result,
    }
}

/// Unlike a blocking task, the work does not keep an interrupted command from ending.
pub async fn on_a_thread<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (done, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || done.send(work()).ok())?;
    result.await?
}
