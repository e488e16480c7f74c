//! Tests of storage nodes as real processes: their volumes, and guests that use them as disks.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

mod cut_link;
mod cut_log;
mod early_writes;
mod failed_switch;
mod guest;
mod log_room;
mod logged;
mod machine_log;
mod named;
mod nodes;
mod outage;
mod owners;
mod postgres;
mod priority;
mod references;
mod restored_postgres;
mod s3;
mod sick_disks;
mod small_disk;
mod stale_log;
mod starting;
mod starved;
mod transfer;
mod usage;
mod volume;
mod wiped;
