//! `/sys`: one processor, and no devices that programs could configure.

use super::Content::{EmptyDirectory, Fixed};
use super::Table;

pub const FILES: Table = &[
    ("block", EmptyDirectory),
    ("class", EmptyDirectory),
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
    ("fs/cgroup", EmptyDirectory),
    ("kernel/mm", EmptyDirectory),
];
