//! The columns of `docker ps`: a VM's image, its ports, and its uptime or its end.

use lockstep_admin::lookup::Listing;
use lockstep_health::summary::Summary;

use super::Table;

/// A time in its two largest units.
fn age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d{}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// These columns for some VMs, to be put [beside](Table::beside) others.
pub fn columns<'a>(vms: impl IntoIterator<Item = (&'a Listing, &'a str)>) -> Table<3> {
    let mut table = Table::new(["IMAGE", "PORTS", "STATUS"]).dispensing_with(&["IMAGE"]);
    for (listing, name) in vms {
        let Summary { image, ports, uptime_ms, ended } = listing.summary(name);
        let status = uptime_ms.map(|ms| format!("up {}", age(ms / 1000))).or(ended);
        table.row([image, (!ports.is_empty()).then(|| ports.join(",")), status].map(|it| it.unwrap_or("-".into())));
    }
    table
}

/// The table of VMs that have no other host.
pub fn table(vms: &[(&Listing, &str)]) -> Table<5> {
    let mut table = Table::new(["VM", "STATE"]);
    for &(listing, name) in vms {
        table.row([name.into(), listing.health.vms[name].state.to_string()]);
    }
    table.beside(columns(vms.iter().copied()))
}
