//! A module `in_NAME` has the names that the module `NAME` has lost.

pub(crate) mod in_events {
    pub use lockstep_cluster::health::json::event_json;
}

pub(crate) mod in_place {
    pub use crate::cli::place::run as place;
}

pub(crate) mod in_protect {
    pub use crate::cli::forget::{ForgetArgs, run as forget};
    pub use crate::cli::protect::run as protect;
    pub use crate::cli::unprotect::{UnprotectArgs, run as unprotect};
}

pub(crate) mod in_proxy {
    pub use crate::testbed::proxy::Carrier as Link;
}

pub(crate) mod in_record {
    pub use crate::cli::released::shared::solo::run_copy;
    pub use crate::cli::run::{RunArgs, run};
}
