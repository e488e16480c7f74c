//! What a [feed](super::Feed) reports each time that it has waited for edits.

/// What follows an edit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reaction {
    /// The service restarts.
    Restart,
    /// The service gets a new image.
    Rebuild,
}

/// What has happened in one round.
#[derive(Debug, Default)]
pub struct Round {
    /// The files that the service has got, as the user would write them.
    pub carried: Vec<String>,
    /// Those that the last round has not had.
    pub warnings: Vec<String>,
    /// What the edits ask for.
    pub reaction: Option<Reaction>,
    /// Whether the user has edited files since the last round.
    pub has_edits: bool,
    /// Whether the service has started without edits that it had got before.
    pub was_stale: bool,
    /// Why the session has ended.
    pub failure: Option<anyhow::Error>,
}
