//! The label by which an agent says that its host's disk is sick.

use crate::records::Host;

/// The label that an agent gives its host while its disk is sick. Its value is the [`Sickness`].
pub(super) const LABEL: &str = "sick-disk";

/// What is wrong with a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sickness {
    /// The disk has no room.
    Full,
    /// A write does not return.
    Hung,
    /// Writes fail.
    Failing,
}

impl Sickness {
    fn as_str(self) -> &'static str {
        match self {
            Sickness::Full => "full",
            Sickness::Hung => "hung",
            Sickness::Failing => "failing",
        }
    }

    /// The sickness's label, which other releases read.
    pub fn label(self) -> (String, String) {
        (LABEL.into(), self.as_str().into())
    }

    /// The sickness of a host's disk. One that only a later release knows counts as failing.
    pub fn of(host: &Host) -> Option<Self> {
        let value = host.labels.get(LABEL)?;
        Some([Sickness::Full, Sickness::Hung].into_iter().find(|it| it.as_str() == value).unwrap_or(Sickness::Failing))
    }
}

/// Whether a host's disk hangs or fails, which can block a VM that runs there. A full one cannot.
pub(super) fn is_broken(host: &Host) -> bool {
    matches!(Sickness::of(host), Some(Sickness::Hung | Sickness::Failing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_of_release_0_6_are_read_and_written_unchanged() {
        let host = |value: &str| Host { labels: [("sick-disk".into(), value.into())].into(), ..Host::default() };
        for (value, sickness) in [("full", Sickness::Full), ("hung", Sickness::Hung), ("failing", Sickness::Failing)] {
            assert_eq!(sickness.label(), ("sick-disk".into(), value.into()));
            assert_eq!(Sickness::of(&host(value)), Some(sickness));
        }
        assert!(is_broken(&host("later")) && !is_broken(&host("full")) && !is_broken(&Host::default()));
    }
}
