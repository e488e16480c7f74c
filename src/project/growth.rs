//! Lets a volume grow by itself again once the files no longer give it a size.

use lockstep_operations::orders::Managed;
use lockstep_plan::lift_limit;
use lockstep_store::catalogue::Known;

pub(crate) async fn lift_limits(managed: &Managed, names: Vec<String>) -> anyhow::Result<()> {
    let known = Known::unread(lockstep_arbiter::catalogue::over(managed.writer.sessions.clone()));
    Ok(known.change(move |new| names.iter().try_for_each(|name| lift_limit(&mut new.catalogue, name))).await?)
}
