//! `/sys` but for its block devices: one processor and the network interfaces. Nothing can be configured.

use alloc::format;
use alloc::string::String;
use core::fmt::Display;

use lockstep_inet::Device;

use super::Content::{EmptyDirectory, Fixed, Link, LinkOfInterface, OfCard, OfInterface, Text};
use super::Table;
use crate::net::interfaces::{Interface, QUEUE_LENGTH, index, name};

/// `IFF_RUNNING` and `IFF_LOWER_UP`, which Linux shows as `operstate` and `carrier` instead.
const LINK_FLAGS: u32 = 0x1_0040;

pub const FILES: Table = &[
    ("class/net/*", LinkOfInterface(|it| format!("../../devices/virtual/net/{}", name(it.device)))),
    ("class/power_supply", EmptyDirectory),
    ("devices/system/cpu/cpu0/topology/core_cpus", Fixed("1\n")),
    ("devices/system/cpu/cpu0/topology/core_cpus_list", Fixed("0\n")),
    ("devices/system/cpu/cpu0/topology/core_id", Fixed("0\n")),
    ("devices/system/cpu/cpu0/topology/core_siblings", Fixed("1\n")),
    ("devices/system/cpu/cpu0/topology/core_siblings_list", Fixed("0\n")),
    ("devices/system/cpu/cpu0/topology/physical_package_id", Fixed("0\n")),
    ("devices/system/cpu/cpu0/topology/thread_siblings", Fixed("1\n")),
    ("devices/system/cpu/cpu0/topology/thread_siblings_list", Fixed("0\n")),
    ("devices/system/cpu/isolated", Fixed("\n")),
    ("devices/system/cpu/kernel_max", Fixed("0\n")),
    ("devices/system/cpu/offline", Fixed("\n")),
    ("devices/system/cpu/online", Fixed("0\n")),
    ("devices/system/cpu/possible", Fixed("0\n")),
    ("devices/system/cpu/present", Fixed("0\n")),
    ("devices/virtual/net/*/addr_assign_type", Fixed("0\n")),
    ("devices/virtual/net/*/addr_len", Fixed("6\n")),
    ("devices/virtual/net/*/address", OfInterface(|it| hardware(it.hardware))),
    ("devices/virtual/net/*/broadcast", OfInterface(|it| hardware([if is_card(it) { 0xff } else { 0 }; 6]))),
    ("devices/virtual/net/*/carrier", Fixed("1\n")),
    ("devices/virtual/net/*/carrier_changes", Fixed("0\n")),
    ("devices/virtual/net/*/carrier_down_count", Fixed("0\n")),
    ("devices/virtual/net/*/carrier_up_count", Fixed("0\n")),
    ("devices/virtual/net/*/dev_id", Fixed("0x0\n")),
    ("devices/virtual/net/*/dev_port", Fixed("0\n")),
    ("devices/virtual/net/*/dormant", Fixed("0\n")),
    ("devices/virtual/net/*/duplex", OfCard("unknown\n")),
    ("devices/virtual/net/*/flags", OfInterface(|it| format!("{:#x}\n", it.flags & !LINK_FLAGS))),
    ("devices/virtual/net/*/ifalias", Fixed("")),
    ("devices/virtual/net/*/ifindex", OfInterface(|it| line(index(it.device)))),
    ("devices/virtual/net/*/iflink", OfInterface(|it| line(index(it.device)))),
    ("devices/virtual/net/*/link_mode", Fixed("0\n")),
    ("devices/virtual/net/*/mtu", OfInterface(|it| line(it.mtu))),
    ("devices/virtual/net/*/netdev_group", Fixed("0\n")),
    ("devices/virtual/net/*/operstate", OfInterface(|it| line(if is_card(it) { "up" } else { "unknown" }))),
    ("devices/virtual/net/*/proto_down", Fixed("0\n")),
    ("devices/virtual/net/*/speed", OfCard("-1\n")),
    ("devices/virtual/net/*/statistics/collisions", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/multicast", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_bytes", OfInterface(|it| line(it.counters.received_bytes))),
    ("devices/virtual/net/*/statistics/rx_compressed", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_crc_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_dropped", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_fifo_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_frame_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_length_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_missed_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_nohandler", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_over_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/rx_packets", OfInterface(|it| line(it.counters.received_packets))),
    ("devices/virtual/net/*/statistics/tx_aborted_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/tx_bytes", OfInterface(|it| line(it.counters.sent_bytes))),
    ("devices/virtual/net/*/statistics/tx_carrier_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/tx_compressed", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/tx_dropped", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/tx_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/tx_fifo_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/tx_heartbeat_errors", Fixed("0\n")),
    ("devices/virtual/net/*/statistics/tx_packets", OfInterface(|it| line(it.counters.sent_packets))),
    ("devices/virtual/net/*/statistics/tx_window_errors", Fixed("0\n")),
    ("devices/virtual/net/*/subsystem", Link(|| "../../../../class/net".into())),
    ("devices/virtual/net/*/testing", Fixed("0\n")),
    ("devices/virtual/net/*/tx_queue_len", Text(|| line(QUEUE_LENGTH))),
    ("devices/virtual/net/*/type", OfInterface(|it| line(it.kind))),
    ("devices/virtual/net/*/uevent", OfInterface(uevent)),
    ("fs/cgroup", EmptyDirectory),
    ("kernel/mm", EmptyDirectory),
];

fn line(value: impl Display) -> String {
    format!("{value}\n")
}

fn is_card(interface: &Interface) -> bool {
    interface.device == Device::Card
}

fn hardware(address: [u8; 6]) -> String {
    line(address.map(|byte| format!("{byte:02x}")).join(":"))
}

fn uevent(interface: &Interface) -> String {
    format!("INTERFACE={}\nIFINDEX={}\n", name(interface.device), index(interface.device))
}
