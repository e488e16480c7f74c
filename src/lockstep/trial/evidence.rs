//! Describes the host for the report of a failed trial: its processor, its KVM, and the machine or hypervisor below.

use std::fs;
use std::path::PathBuf;

/// Files of one line each.
const FACTS: [&str; 4] =
    ["/proc/loadavg", "/sys/class/dmi/id/sys_vendor", "/sys/class/dmi/id/product_name", "/sys/devices/cpu_core/cpus"];
/// Directories of such files.
const SETTINGS: [&str; 5] = [
    "/sys/module/kvm/parameters",
    "/sys/module/kvm_intel/parameters",
    "/sys/module/kvm_amd/parameters",
    "/sys/module/kvm_pvm/parameters",
    "/sys/devices/system/cpu/vulnerabilities",
];

/// The files, by name.
pub(super) fn files() -> Vec<(&'static str, Vec<u8>)> {
    let settings = SETTINGS.iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let mut paths = Vec::from_iter(FACTS.map(PathBuf::from).into_iter().chain(settings));
    paths.sort();
    let line = |path: &PathBuf| Some(format!("{}: {}\n", path.display(), fs::read_to_string(path).ok()?.trim()));
    let host = String::from_iter(paths.iter().filter_map(line));
    let copy = |path| fs::read(path).unwrap_or_default();
    vec![("host.txt", host.into()), ("cpuinfo.txt", copy("/proc/cpuinfo")), ("meminfo.txt", copy("/proc/meminfo"))]
}
