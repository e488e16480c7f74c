//! Keeps released paths working. A module `in_NAME` has the names that the module `NAME` has lost.

pub(crate) mod in_catalogue {
    pub use lockstep_arbiter::{SharedValue as Register, SharedValueError as RegisterError};
}

pub(crate) mod in_history {
    pub use crate::machine_log::history::Generations as History;
}

pub(crate) mod in_link {
    pub use crate::link::NodeConnection as Link;
}
