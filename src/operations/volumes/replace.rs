//! Puts complete copies in the place of volumes, in one change of the catalogue.

use lockstep_store::catalogue::Known;

/// Follows the former name of a volume that was replaced.
pub const SET_ASIDE: &str = ".old";

/// The name of a copy until it replaces this volume.
pub fn staged_name(volume: &str) -> String {
    format!("{volume}.restoring")
}

/// Gives volumes new names, all or none. One that has such a name already is kept under another. The machine logs of
/// these `vms` end, because their memory fits only the replaced data. They are not deleted: a VM without an earlier log
/// cannot boot while a host is down.
pub async fn replace(known: &Known, renames: Vec<(Option<String>, String)>, vms: Vec<String>) -> anyhow::Result<()> {
    // If the answer to a change is lost, the next attempt may find its work.
    let before = known.newest();
    let kept = known.change(move |new| {
        let mut kept = Vec::new();
        for (old, name) in &renames {
            if let Some(volume) = new.catalogue.volumes.get(name) {
                if old
                    .as_ref()
                    .and_then(|old| before.catalogue.volumes.get(old))
                    .is_some_and(|it| it.number == volume.number)
                {
                    continue;
                }
                let aside = format!("{name}{SET_ASIDE}{:06x}", volume.number & 0xff_ffff);
                new.catalogue.rename(name, &aside)?;
                kept.push((name.clone(), aside));
            }
            old.iter().try_for_each(|old| new.catalogue.rename(old, name))?;
        }
        new.catalogue.logs.iter_mut().filter(|(vm, _)| vms.contains(vm)).for_each(|(_, log)| log.has_ended = true);
        Ok(kept)
    });
    kept.await?.iter().for_each(|(name, aside)| note!("the former volume `{name}` is kept as `{aside}`"));
    Ok(())
}
