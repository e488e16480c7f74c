//! Tests of pairs and clusters with real processes, in which hosts are killed, stopped, disconnected and moved.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

mod access;
mod agent_changes;
mod agent_cluster;
mod agent_ends;
mod agent_heals;
mod agent_mistakes;
mod agent_operations;
mod arbiter_lost;
mod asked_during_switch;
mod checkpoints;
mod cluster;
mod cluster_matrix;
mod crash_story;
mod demo_net;
mod disk_failover;
mod disk_faults_pair;
mod disk_nbd;
mod exec;
mod failover;
mod fencing;
mod health;
mod host_network;
mod join_any_time;
mod join_during_snapshot;
mod keep_last;
mod keys;
mod killed_in_between;
mod large_transfer;
mod log_copy;
mod matrix;
mod mixed_faults;
mod net_checker;
mod net_endurance;
mod net_failover;
mod net_guest;
mod net_harness;
mod net_partition;
mod net_ports;
mod net_replay;
mod one_lives;
mod output_rule;
mod pair_diverges;
mod planned_switch;
mod postgres;
mod power_failure;
mod preemption;
mod reprotection;
mod safe_mode;
mod top;
mod two_hosts;
mod vm_names;
mod web_page;

/// The program under test.
const LOCKSTEP: &str = env!("CARGO_BIN_EXE_lockstep");
