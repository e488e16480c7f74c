//! Reaches the private cluster in which Compose runs this user's services.

use lockstep_arbiter::uri::ArbiterUri;

/// The arbiter of Compose on this machine arbiter, which then runs until this process ends. `None`: this user has never
/// had one, or it is idle and not `may_start`.
#[cfg(feature = "full")]
pub(super) async fn arbiter(may_start: bool) -> anyhow::Result<Option<ArbiterUri>> {
    use lockstep_operations::lone;

    static HELD: std::sync::OnceLock<(ArbiterUri, lone::InUse)> = std::sync::OnceLock::new();
    if HELD.get().is_none()
        && let Some(held) = lone::reach(may_start).await?
    {
        HELD.get_or_init(|| held);
    }
    Ok(HELD.get().map(|(arbiter, _)| arbiter.clone()))
}

/// The arbiter of Compose on this machine, which is started even if this user has never had one.
#[cfg(feature = "full")]
pub(super) async fn start() -> anyhow::Result<Option<ArbiterUri>> {
    let _in_use = lockstep_operations::lone::open().await?;
    arbiter(true).await
}

/// This build has no Compose.
#[cfg(not(feature = "full"))]
pub(super) async fn start() -> anyhow::Result<Option<ArbiterUri>> {
    Ok(None)
}

/// This build has no Compose.
#[cfg(not(feature = "full"))]
pub(super) async fn arbiter(_may_start: bool) -> anyhow::Result<Option<ArbiterUri>> {
    Ok(None)
}
