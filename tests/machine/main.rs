//! Tests of the machine and its devices in this process: recording, replay, state transfer and misuse by a guest.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

mod bad_input_log;
mod control_operations;
mod disk {
    pub mod guest;
    pub mod host;
    pub mod pair;
}
mod disk_faults;
mod disk_fenced;
mod disk_held;
mod disk_images;
mod disk_order;
mod disk_replay;
mod disk_stamps;
mod disk_state;
mod disk_takeover;
mod disk_wait;
mod divergence;
mod gdb;
mod log_pcap;
mod net_port;
mod replay_command;
mod replay_equivalence;
mod snapshot_by_replay;
mod snapshot_command;
mod state_fields;
mod state_pages;
mod state_restore;
mod typed_at_any_exit;
mod vcpu_panic;
mod virtio;
mod virtio_blk;
mod virtio_blk_errors;
mod virtio_blk_misuse;
mod virtio_misuse;
mod virtio_net;
