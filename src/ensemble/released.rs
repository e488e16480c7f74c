//! Keeps released paths working. A module `in_NAME` has the names that the module `NAME` has lost.

#[cfg(feature = "server")]
pub(crate) mod in_entry {
    pub use crate::log::entry::{from_bincode as read_cold, to_bincode as cold};
}

#[cfg(feature = "server")]
pub(crate) mod in_election {
    pub use crate::raft::election::campaign as stand;
}

#[cfg(feature = "server")]
pub(crate) mod in_link {
    pub use crate::peer::link::PeerConnection as Link;
}
