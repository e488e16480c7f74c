//! Makes sure that a member starts on its own data. Their disk may be mounted late, and members that all started
//! without it would form an empty cluster.
//!
//! The data have a random ID, of which there is a copy beside the keys.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use lockstep_transport::enrolment::new_id;
use lockstep_transport::roster::{Kind, Member, write_durably};

use super::local::{DATA, DATA_ID, Membership, data_id_path};

/// Whether this member's data are there. Releases up to 0.5 have given them no ID.
pub(crate) fn are_there() -> bool {
    match fs::read(data_id_path()) {
        Ok(expected) => fs::read(Path::new(DATA).join(DATA_ID)).is_ok_and(|found| found == expected),
        Err(_) if needs_none() => true,
        Err(_) => fs::read_dir(DATA).into_iter().flatten().flatten().any(|entry| entry.file_name() != "lost+found"),
    }
}

/// A witness has no data until it runs an arbiter.
fn needs_none() -> bool {
    let is_idle = |me: &Member| me.kind == Kind::Witness && me.seat.is_none();
    Membership::required().is_ok_and(|me| is_idle(&me.roster.members[&me.name]))
}

/// What a member without them waits for.
pub fn awaited() -> String {
    format!("its data in {DATA}: mount their disk. If that was replaced: lockstep cluster start --new-disk")
}

/// Makes whatever is in [`DATA`] this member's data.
pub(crate) fn adopt() -> io::Result<()> {
    // The data of the arbiter and the agent contain the VMs' secrets.
    DirBuilder::new().recursive(true).mode(0o711).create(DATA)?;
    let id = new_id();
    write_durably(&Path::new(DATA).join(DATA_ID), id.as_bytes(), 0o644)?;
    Path::new(DATA).ancestors().skip(1).take(2).try_for_each(|above| File::open(above)?.sync_all())?;
    write_durably(&data_id_path(), id.as_bytes(), 0o644)
}
