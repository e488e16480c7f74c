//! Shows what a VM uses, and how its program fares.

use indicatif::DecimalBytes;
use lockstep_cluster::state::replica_status::{Figures, status_of};
use lockstep_cluster::state::{View, Vm};
use lockstep_health::Observation;
use lockstep_hypervisor::status::VolumeUsage;

use super::Table;

/// The names of the [`cells`].
pub const HEADINGS: [&str; 5] = ["CPU", "MEMORY", "RESTARTS", "HEALTH", "VOLUMES"];

/// A size in at most five characters.
fn short(bytes: u64) -> String {
    let (shift, unit) = [(40, 'T'), (30, 'G')].into_iter().find(|(shift, _)| bytes >> shift > 0).unwrap_or((20, 'M'));
    let number = bytes as f64 / (1_u64 << shift) as f64;
    if number < 10.0 { format!("{number:.1}{unit}") } else { format!("{number:.0}{unit}") }
}

fn volume(volume: &VolumeUsage) -> String {
    format!("{} {}/{}", volume.name, volume.used_bytes.map_or("?".into(), short), short(volume.size_bytes))
}

/// The figures of the host that runs a VM. `None`: there is no such figure.
pub fn cells(vm: &Vm, figures: &Figures) -> [Option<String>; 5] {
    let status = vm.runner().and_then(|replica| status_of(figures, replica));
    let usage = status.and_then(|status| status.usage);
    let memory = usage.zip(status.and_then(|status| status.memory_mib));
    let volumes = status.and_then(|status| status.disk.as_ref()).map_or(&[][..], |disk| &disk.volumes);
    [
        usage.map(|usage| format!("{:.1}%", usage.cpu_per_mille as f64 / 10.0)),
        memory.map(|(usage, mib)| format!("{}/{}", short(usage.resident_bytes), short(mib.saturating_mul(1 << 20)))),
        vm.placement.as_ref().map(|placement| placement.is.restarts.to_string()),
        status.and_then(|status| status.health).map(|health| health.to_string()),
        (!volumes.is_empty()).then(|| volumes.iter().map(volume).collect::<Vec<_>>().join(", ")),
    ]
}

/// The table of all VMs.
pub fn table(view: &View, figures: &Figures) -> Table<6> {
    let [cpu, memory, restarts, health, volumes] = HEADINGS;
    let mut table = Table::new(["VM", cpu, memory, restarts, health, volumes]);
    for (name, vm) in &view.vms {
        let [cpu, memory, restarts, health, volumes] = cells(vm, figures).map(|cell| cell.unwrap_or("-".into()));
        table.row([name.clone(), cpu, memory, restarts, health, volumes]);
    }
    table
}

/// The empty table of `lockstep stats`.
pub(in crate::cli) fn stats_table() -> Table<8> {
    let [cpu, memory, restarts, health, volumes] = HEADINGS;
    Table::new(["VM", cpu, memory, "NET IN / OUT", "DISK READ / WRITTEN", restarts, health, volumes])
}

/// A VM's row in it.
pub(in crate::cli) fn stats_row(seen: &Observation, name: &str) -> [String; 8] {
    let vm = &seen.view.vms[name];
    let status = vm.runner().and_then(|replica| status_of(&seen.figures, replica));
    let both = |first, second| format!("{} / {}", DecimalBytes(first), DecimalBytes(second));
    let net = status.and_then(|status| status.net.as_ref()).map(|net| both(net.rx_bytes, net.tx_bytes));
    let disk = status.and_then(|status| status.disk.as_ref()).map(|disk| both(disk.read_bytes, disk.written_bytes));
    let [cpu, memory, restarts, health, volumes] = cells(vm, &seen.figures);
    [Some(name.into()), cpu, memory, net, disk, restarts, health, volumes].map(|cell| cell.unwrap_or("-".into()))
}
