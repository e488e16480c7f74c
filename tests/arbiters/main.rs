//! Tests of arbiters: register files, Debian's ZooKeeper and etcd, and lockstep's own servers.
#![allow(clippy::disallowed_methods, reason = "tests use the host's clock")]

mod arbiter_chaos;
mod arbiter_files;
mod arbiter_pairs;
mod arbiter_quorum;
mod arbiter_register;
mod damaged_files;
mod etcd_keys;
mod full_disk;
mod kinds;
mod lost_answers;
mod lost_session;
mod server_limits;
mod slow_server;
mod zookeeper;
mod zookeeper_differential;
mod zookeeper_script;
mod zookeeper_words;
