//! `x-lockstep`, of the project and of a service.

use crate::Protection;
use crate::field::Field;
use crate::relations::Names;

/// The settings in `owner`, over those of `protection`.
pub(crate) fn read(owner: &Field<'_>, mut protection: Protection, names: &Names<'_>) -> Protection {
    let Some(field) = owner.section("x-lockstep") else { return protection };
    let backups = field.get("backups").and_then(|field| field.choice(&[("0", 0), ("1", 1)]));
    let log_quorum = field.get("log_quorum").and_then(|field| field.parse("`W/N`, such as `2/3`, or `none`", quorum));
    protection.backups = backups.or(protection.backups);
    protection.log_quorum = log_quorum.or(protection.log_quorum);
    protection.timeout = field.get("timeout").and_then(|field| field.duration()).or(protection.timeout);
    protection.cpu = field.string("cpu").or(protection.cpu);
    protection.verify_outputs =
        field.get("verify_outputs").and_then(|field| field.boolean()).or(protection.verify_outputs);
    protection.vm = field.get("vm").and_then(|field| field.name()).or(protection.vm);
    for item in field.list("avoid") {
        let name = item.text().filter(|name| names.is_enabled(name, &item) == Some(true));
        protection.avoid.extend(name.map(str::to_owned));
    }
    protection.avoid.sort();
    protection.avoid.dedup();
    for (label, value) in field.pairs("require") {
        match value {
            Some(value) => _ = protection.require.insert(label, value),
            None => field.refuse(format!("the label `{label}` in `require` needs a value")),
        }
    }
    protection
}

fn quorum(text: &str) -> Option<String> {
    if text == "none" {
        return Some(text.into());
    }
    let (written, nodes) = text.split_once('/')?;
    (1..=nodes.parse::<u32>().ok()?).contains(&written.parse().ok()?).then(|| text.to_owned())
}
