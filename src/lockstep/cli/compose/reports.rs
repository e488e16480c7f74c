//! What `lockstep compose top`, `images` and `version` print. The columns and the JSON are Docker's.

use std::collections::BTreeSet;

use indicatif::{DecimalBytes, HumanDuration};
use lockstep_project::processes::Process;
use lockstep_project::used_images::UsedImage;

use crate::cli::tables::Table;

const UNKNOWN: &str = "N/A";

pub(super) fn processes(all: Vec<Process>) -> String {
    let mut table = Table::new(["SERVICE", "#", "UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"]);
    for process in all {
        let (start, Process { service, id, parent, user, age, used, terminal, command }) = (process.start(), process);
        let (percent, seconds) = (100 * used.as_millis() / age.as_millis().max(1), used.as_secs());
        let time = format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
        let [id, parent, percent] = [id.into(), parent.into(), percent.min(99)].map(|number| number.to_string());
        table.row([service, "1".into(), user, id, parent, percent, start, terminal, time, command]);
    }
    if table.is_empty() { String::new() } else { table.to_string() }
}

/// A digest without its function.
fn hash(image: &UsedImage) -> Option<&str> {
    Some(image.id.as_ref()?.split_once(':')?.1)
}

fn age(time: &str) -> Option<String> {
    Some(format!("{} ago", HumanDuration(humantime::parse_rfc3339_weak(time).ok()?.elapsed().ok()?)))
}

pub(super) fn images(all: &[UsedImage], quiet: bool, format: Option<&str>) -> anyhow::Result<String> {
    for UsedImage { container_name, .. } in all.iter().filter(|image| image.id.is_none()) {
        note!("`{container_name}` shares a VM, so only a computer that has its image can tell the digest");
    }
    if quiet {
        return Ok(BTreeSet::from_iter(all.iter().filter_map(hash))
            .into_iter()
            .flat_map(|hash| [hash, "\n"])
            .collect());
    } else if format == Some("json") {
        return Ok(serde_json::to_string(all)? + "\n");
    }
    let mut table = Table::new(["CONTAINER", "REPOSITORY", "TAG", "PLATFORM", "IMAGE ID", "SIZE", "CREATED"]);
    for image @ UsedImage { container_name, repository, tag, platform, size, created, .. } in all {
        let tag = if tag.is_empty() { "<none>" } else { tag };
        let size = size.map_or(UNKNOWN.into(), |bytes| DecimalBytes(bytes).to_string().replace(' ', ""));
        let (id, created) = (hash(image).and_then(|hash| hash.get(..12)), created.as_deref().and_then(age));
        let cells = [
            container_name,
            repository,
            tag,
            platform,
            id.unwrap_or(UNKNOWN),
            &size,
            created.as_deref().unwrap_or(UNKNOWN),
        ];
        table.row(cells.map(String::from));
    }
    Ok(table.to_string())
}

pub(super) fn version(short: bool, format: Option<&str>) -> String {
    let version = lockstep_transport::program_version();
    match format {
        _ if short => format!("{version}\n"),
        Some("json") => format!("{}\n", serde_json::json!({ "version": version })),
        _ => format!("lockstep compose version {version}\n"),
    }
}
