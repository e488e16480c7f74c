//! The schedules by which the cluster takes snapshots. They are not in the specifications, so a change boots nothing.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `calendar` | when the next snapshot is due, and which ones are kept |
//! | `repository` | a restic repository's address and credentials |
//! | `record` | a schedule with its progress, and the rules by which one agent gets each run |
//! | `checks` | when each repository was checked, and what the next check reads |
//! | `change` | checks and stores what a user has written |

pub mod calendar;
mod change;
pub mod checks;
pub mod record;
mod repository;

pub use self::change::{Change, Omitted, check_disk, exists, remove};
pub use self::repository::Repository;
