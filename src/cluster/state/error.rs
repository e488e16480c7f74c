//! Why a request to the ensemble has failed.

use lockstep_arbiter::ArbiterError;
use lockstep_spec::document::RecordError;
use zookeeper_client as zk;

/// Whether an error is about one server or session, so that another one may answer.
pub fn is_transient(error: &zk::Error) -> bool {
    use zk::Error::{ClientClosed, ConnectionLoss, Custom, SessionExpired, Timeout};
    // The client reports a silent server as a custom error.
    matches!(error, ConnectionLoss | Timeout | SessionExpired | ClientClosed | Custom(_))
}

/// Why the state of a cluster cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// This kind of arbiter stores no cluster state.
    #[error("{arbiter} has no list of hosts and VMs: use an ensemble, --arbiter zk://HOST,…")]
    NoRegistry {
        /// The arbiter.
        arbiter: String,
    },
    /// The ensemble cannot be opened, or no server of it can be used.
    #[error(transparent)]
    Arbiter(#[from] ArbiterError),
    /// A server has answered with an error.
    #[error("{location}: {path} cannot be read")]
    Read {
        /// The ensemble.
        location: String,
        /// The node.
        path: String,
        /// The error.
        #[source]
        source: zk::Error,
    },
    /// A node holds no record that this program understands.
    #[error("{location}: {path}")]
    Record {
        /// The ensemble.
        location: String,
        /// The node.
        path: String,
        /// What is wrong with it.
        #[source]
        source: RecordError,
    },
    /// A server has answered a write with an error.
    #[error("{location}: {path} cannot be written")]
    Write {
        /// The ensemble.
        location: String,
        /// The node.
        path: String,
        /// The error.
        #[source]
        source: zk::Error,
    },
}
