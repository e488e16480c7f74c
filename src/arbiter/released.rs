//! Keeps released paths working. A module `in_NAME` has the names that the module `NAME` has lost.

pub(crate) mod in_zookeeper {
    pub use crate::zookeeper::ServerSession as Link;
}
